"""Broadcasters of some nodes and the subscriber of one client, with simulated sockets that a test can disconnect.

The simulated sockets behave as XPUB and XSUB: a new connection subscribes to all topics again, sorted; a node is
notified of the topics of a connection that closes; a message goes to the subscribers of its prefixes.
"""

from collections import Counter
from dataclasses import replace
from random import Random

from gimmal.client.pubsub.inbox import Inbox
from gimmal.client.pubsub.subscriber import Action, Subscriber, SubscriptionState
from gimmal.cluster.table import Table
from gimmal.hashing import SLOTS, key_slot
from gimmal.node.pubsub.broadcaster import Broadcaster
from gimmal.node.pubsub.routes import NO_CONNECTION, Routes
from gimmal.wire import topics
from gimmal.wire.codec import encode
from gimmal.wire.messages import Message
from tests.harness.cluster.tables import static_nodes, static_table

SLOTS_PER_PARTITION = SLOTS // 4
_DESCRIPTOR = 7


def partition_of(channel: bytes) -> int:
    """Return the partition of a channel in a table of four partitions."""
    return key_slot(channel) // SLOTS_PER_PARTITION


def table_of(*names: str, version: int = 1) -> Table:
    """Return a table of these nodes with four partitions, each with a replica on every node."""
    table = static_table(b"c" * 16, static_nodes(*names), partitions=4)
    rows = tuple(row._replace(replicas=names) for row in table.partitions)
    return replace(table, partitions=rows, version=version)


def send_on_xsub(subscribed: Counter[bytes], frame: bytes) -> bool:
    """Count the subscriptions of a socket as an XSUB does, and return whether it passes a frame on."""
    kind, topic = frame[:1], frame[1:]
    if kind == topics.SUBSCRIBED:
        subscribed[topic] += 1
    elif kind == topics.UNSUBSCRIBED:
        assert topic in subscribed
        subscribed[topic] -= 1
        if subscribed[topic]:
            return False
        del subscribed[topic]
    return True


class Node:
    """A node with a lease, and the topics of the client if it is connected."""

    def __init__(self, table: Table, name: str, incarnation: int) -> None:
        self.name = name
        self.table = table
        self.incarnation = incarnation - 1
        self.start_again()
        self.is_leased = True
        self.topics: dict[bytes, None] | None = None  # None: not connected

    def start_again(self) -> None:
        """Start a new incarnation without the state of the one before."""
        self.incarnation += 1
        self.broadcaster = Broadcaster(topics.first_series(self.name))
        self.broadcaster.slots_per_partition = SLOTS_PER_PARTITION
        self.routes = Routes(self.name, self.header)

    def header(self) -> tuple[bytes, int, int, int]:
        return self.table.cluster, self.incarnation, 0, self.table.version

    def publish(self, channel: bytes, *payloads: bytes) -> int:
        return self.broadcaster.publish(partition_of(channel), channel, payloads)

    def turn(self, now: float) -> list[tuple[bytes, Message]]:
        self.broadcaster.tick(now, is_leased=self.is_leased)
        return self.broadcaster.drain(self.header)

    def report_receivers(self) -> None:
        while events := self.routes.take_events():
            for event in events:
                self.broadcaster.on_event(event)


class Wire:
    """Nodes by pub/sub address, and one client. `now` is the time on all of them."""

    def __init__(self, table: Table) -> None:
        self.now = 100.0
        self.nodes = {row.networks[0][1].pubsub: Node(table, row.name, row.incarnation) for row in table.nodes}
        self.subscriber = Subscriber(table, table.nodes[0].networks[0][0], Random(1), self.now)
        self.wanted: dict[str, Counter[bytes]] = {}  # subscriptions of the client's sockets
        self.sent: Counter[str] = Counter()  # frames that the client has given to each socket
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
            node.routes.on_direct(topics.UNSUBSCRIBED + topic, NO_CONNECTION)
        node.report_receivers()
        node.topics = None

    def connect(self, name: str) -> None:
        """Restore the connection to a node if it is broken."""
        if name not in self._cut:
            return
        self._cut.discard(name)
        address = next(address for address in self.nodes if address.startswith(f"{name}:"))
        self.nodes[address].topics = {}
        for topic in sorted(self.wanted[address]):
            self._send(self.nodes[address], topics.SUBSCRIBED + topic)
        self.settle()

    def _execute_actions(self) -> bool:
        actions = self.subscriber.take_actions()
        for action, link, frames in actions:
            address, node = link.address, self.nodes[link.address]
            if action is Action.CONNECT:
                assert address not in self.wanted, f"{address} is connected already"
                self.wanted[address] = Counter()
                node.topics = None if node.name in self._cut else {}
            elif action is Action.DISCONNECT:
                del self.wanted[address]
                self._end_connection(node)
            self.sent[address] += len(frames)
            for frame in frames:
                if send_on_xsub(self.wanted[address], frame):
                    self._send(node, frame)
        return bool(actions)

    def _send(self, node: Node, frame: bytes) -> None:
        if node.topics is None:
            return
        if frame[:1] == topics.SUBSCRIBED:
            node.topics[frame[1:]] = None
        elif frame[:1] == topics.UNSUBSCRIBED:
            del node.topics[frame[1:]]
        assert node.routes.on_direct(frame, _DESCRIPTOR), "the frame is malformed"

    def _deliver(self) -> bool:
        has_sent = False
        for address, node in self.nodes.items():
            node.report_receivers()
            node.routes.publish(node.turn(self.now))
            replies, deliveries = node.routes.take_replies(), list(node.routes.take_deliveries())
            has_sent |= bool(replies or deliveries)
            for topic, message, links in replies if self.loses else replies + deliveries:
                for first in [link.name + topic for link in links]:
                    if first.startswith(tuple(node.topics or ())):
                        received = self.subscriber.links[address].decode([first, encode(message)])
                        self.subscriber.receive(address, *received, self.now)
        return has_sent
