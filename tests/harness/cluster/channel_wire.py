"""Broadcasters of some nodes and the subscriber of one client, with simulated sockets that a test can disconnect.

The simulated sockets behave as XPUB and SUB: a node is notified of the first subscription to a topic and of the end of
the last; a new connection subscribes to all topics again, sorted; a message goes to the subscribers of its prefixes.
"""

from dataclasses import replace
from random import Random

from gimmal.client.pubsub.inbox import Inbox
from gimmal.client.pubsub.subscriber import Action, Subscriber, SubscriptionState
from gimmal.cluster.table import Table
from gimmal.hashing import SLOTS, key_slot
from gimmal.node.pubsub.broadcaster import Broadcaster
from gimmal.wire import topics
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import TO_SUBSCRIBERS, Message
from tests.harness.cluster.tables import static_nodes, static_table

SLOTS_PER_PARTITION = SLOTS // 4


def partition_of(channel: bytes) -> int:
    """Return the partition of a channel in a table of four partitions."""
    return key_slot(channel) // SLOTS_PER_PARTITION


def table_of(*names: str, version: int = 1) -> Table:
    """Return a table of these nodes with four partitions, each with a replica on every node."""
    table = static_table(b"c" * 16, static_nodes(*names), partitions=4)
    rows = tuple(row._replace(replicas=names) for row in table.partitions)
    return replace(table, partitions=rows, version=version)


class Node:
    """A node with a lease, and the topics of the client if it is connected."""

    def __init__(self, table: Table, name: str, incarnation: int) -> None:
        self.name = name
        self.table = table
        self.incarnation = incarnation - 1
        self.start_again()
        self.is_leased = True
        self.topics: dict[bytes, int] | None = None  # number of subscriptions; None: not connected

    def start_again(self) -> None:
        """Start a new incarnation without the state of the one before."""
        self.incarnation += 1
        self.broadcaster = Broadcaster(topics.first_series(self.name))
        self.broadcaster.slots_per_partition = SLOTS_PER_PARTITION

    def header(self) -> tuple[bytes, int, int, int]:
        return self.table.cluster, self.incarnation, 0, self.table.version

    def publish(self, channel: bytes, *payloads: bytes) -> int:
        return self.broadcaster.publish(partition_of(channel), channel, payloads)

    def turn(self, now: float) -> list[tuple[bytes, Message]]:
        self.broadcaster.tick(now, is_leased=self.is_leased)
        return self.broadcaster.drain(self.header)


class Wire:
    """Nodes by pub/sub address, and one client. `now` is the time on all of them."""

    def __init__(self, table: Table) -> None:
        self.now = 100.0
        self.nodes = {row.networks[0][1].pubsub: Node(table, row.name, row.incarnation) for row in table.nodes}
        self.subscriber = Subscriber(table, table.nodes[0].networks[0][0], Random(1), self.now)
        self.wanted: dict[str, dict[bytes, int]] = {}  # subscriptions of the client's sockets
        self.loses = False
        self._cut: set[str] = set()

    def node(self, name: str) -> Node:
        return next(node for address, node in self.nodes.items() if address.startswith(f"{name}:"))

    def listen(
        self, channel: bytes, most: int = 1_000, *, kind: bytes = topics.CHANNEL
    ) -> tuple[SubscriptionState, Inbox]:
        inbox = Inbox(channel.decode(), most, "drop_oldest")
        listener = self.subscriber.listen(topics.topic_of(kind, channel), inbox, self.now)
        self.settle()
        return listener, inbox

    def settle(self) -> None:
        """Deliver messages until none is in flight."""
        while self._execute_actions() | self._deliver():
            pass

    def wait(self, seconds: float, step_s: float = 0.1) -> None:
        """Advance the time."""
        until = self.now + seconds
        while self.now < until:
            self.now += step_s
            self.subscriber.tick(self.now)
            self.settle()

    def disconnect(self, name: str) -> None:
        """Break the connection to a node and prevent new ones. The node is notified at once."""
        self._cut.add(name)
        self._end_connection(self.node(name))

    def _end_connection(self, node: Node) -> None:
        for topic in node.topics or ():
            node.broadcaster.on_event(b"\0" + topic)
        node.topics = None

    def connect(self, name: str) -> None:
        """Restore the connection to a node if it is broken."""
        if name not in self._cut:
            return
        self._cut.discard(name)
        address = next(address for address in self.nodes if address.startswith(f"{name}:"))
        self.nodes[address].topics = {}
        for topic in sorted(self.wanted[address]):
            self._subscribe(address, topic)
        self.settle()

    def _execute_actions(self) -> bool:
        actions = self.subscriber.take_actions()
        for action, address, topic in actions:
            if action is Action.CONNECT:
                assert address not in self.wanted, f"{address} is connected already"
                self.wanted[address] = {}
                self.nodes[address].topics = None if address.partition(":")[0] in self._cut else {}
            elif action is Action.DISCONNECT:
                del self.wanted[address]
                self._end_connection(self.nodes[address])
            elif action is Action.SUBSCRIBE:
                assert topic not in self.wanted[address], "subscribed twice; a SUB socket counts subscriptions"
                self.wanted[address][topic] = 1
                if self.nodes[address].topics is not None:
                    self._subscribe(address, topic)
            else:
                del self.wanted[address][topic]
                node = self.nodes[address]
                if node.topics is not None:
                    del node.topics[topic]
                    assert node.broadcaster.on_event(b"\0" + topic)
        return bool(actions)

    def _subscribe(self, address: str, topic: bytes) -> None:
        node = self.nodes[address]
        assert node.topics is not None
        node.topics[topic] = 1
        assert node.broadcaster.on_event(b"\1" + topic), "the broadcaster refuses the subscription"

    def _deliver(self) -> bool:
        has_sent = False
        for address, node in self.nodes.items():
            for topic, message in node.turn(self.now):
                has_sent = True
                if not self.loses and node.topics and any(map(topic.startswith, node.topics)):
                    self.subscriber.receive(address, topic, decode(encode(message), TO_SUBSCRIBERS), self.now)
        return has_sent
