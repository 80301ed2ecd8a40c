"""Subscriptions: receives published messages over PUB/SUB sockets, in order, and reports missed ones as gaps.

`receiver` reads a message from the socket of a node. The `sequence_check` of its topic checks its number, and puts it
into the `Inbox` of each subscription. The user takes it from a `Subscription` or an `AsyncSubscription`.

A client subscribes at every node with a replica of the channel's partition, since each may be the next leader and then
publishes at once. It subscribes to patterns at every node. `subscriber` decides that, and has a `Link` to each node.
"""
