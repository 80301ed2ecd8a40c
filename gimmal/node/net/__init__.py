"""The sockets of a node: connections, their limits, authentication and authorization.

`docs/internals/decisions.md#the-network` gives the reasons for their design.
"""
