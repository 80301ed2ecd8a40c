"""Limits what subscribers take of a node: waiting messages, subscriptions and patterns, and the memory of topics."""

from collections import Counter
from collections.abc import Hashable, Iterable
from typing import Final

from gimmal.node.clients import Usage
from gimmal.wire import limits, topics

CHECK_AFTER_BYTES: Final = 4 * 1024 * 1024
"""Published bytes after which the subscribers are checked. Their queues cannot grow by more in this time."""

GRACE_S: Final = 1.0
"""A subscriber that has been slow for a shorter time is not disconnected: it may only be behind after a burst."""


class SubscriberBacklog:
    """The slow subscribers, named by any number. `each_bytes` is the limit of the queue of one of them.

    ZeroMQ limits the queue of each subscriber, but not all queues together. If they may take more than twice the limit
    of one, the subscribers that have been slow for longest are disconnected. ZeroMQ does not report the length of a
    queue, so everything that was published while a subscriber was slow counts for it.
    """

    def __init__(self, each_bytes: int) -> None:
        self._each_bytes = each_bytes
        self._slow: dict[int, tuple[int, float]] = {}  # bytes that may wait, and since when; the slowest first

    @property
    def size_bytes(self) -> int:
        """The most that the queues of slow subscribers take."""
        return sum(size_bytes for size_bytes, _ in self._slow.values())

    def check(self, slow: Iterable[int], published_bytes: int, now_s: float) -> list[int]:
        """Process which subscribers are slow now, and the bytes published since the last check.

        Returns the subscribers to disconnect.
        """
        still = {one: self._slow.get(one, (0, now_s)) for one in slow}
        self._slow = {
            one: (min(self._each_bytes, size_bytes + published_bytes), since_s)
            for one, (size_bytes, since_s) in sorted(still.items(), key=lambda item: item[1][1])
        }
        ended: list[int] = []
        excess_bytes = self.size_bytes - 2 * self._each_bytes
        for one, (size_bytes, since_s) in list(self._slow.items()):
            if excess_bytes <= 0 or now_s - since_s < GRACE_S:
                break
            excess_bytes -= size_bytes
            del self._slow[one]
            ended.append(one)
        return ended


class SubscriptionQuota:
    """The receivers (`gimmal.wire.topics`) of connections, by descriptor, and of clients, by name.

    A receiver belongs to a `peer` of the client socket. All connections of the XPUB are the empty peer, because it
    reports the end of a receiver without the connection.

    A client must not use up the subscriptions and patterns of others. A connection has a limit of patterns. With keys,
    all connections of one client together have half of the node's limits.
    """

    def __init__(self) -> None:
        self._holders: dict[tuple[bytes, bytes], tuple[int, str]] = {}  # by peer and receiver
        self._receivers: Counter[str] = Counter()  # by name
        self._patterns: dict[Hashable, Counter[bytes]] = {}  # receivers by descriptor or name, then by topic

    def add(self, receiver: bytes, descriptor: int, name: str, peer: bytes = b"") -> str:
        """Count a receiver, or return why it is refused. Without a `name`, only the limit of a connection applies."""
        topic = topics.topic_received(receiver)
        is_pattern = topic[:1] == topics.PATTERN
        if (peer, receiver) in self._holders or not (name or is_pattern):
            return ""
        if is_pattern and self._is_full(descriptor, topic, limits.PATTERNS_PER_CONNECTION_MAX):
            return f"this connection has reached {limits.PATTERNS_PER_CONNECTION_MAX} patterns"
        if name and is_pattern and self._is_full(name, topic, limits.PATTERNS_MAX // 2):
            return f"client {name!r} has reached {limits.PATTERNS_MAX // 2} patterns"
        if name and self._receivers[name] >= limits.RECEIVERS_MAX // 2:
            return f"client {name!r} has reached {limits.RECEIVERS_MAX // 2} subscriptions"
        self._holders[peer, receiver] = descriptor, name
        self._receivers[name] += 1
        for holder in (descriptor, name) if is_pattern else ():
            self._patterns.setdefault(holder, Counter())[topic] += 1
        return ""

    def _is_full(self, holder: Hashable, topic: bytes, patterns_max: int) -> bool:
        patterns = self._patterns.get(holder, ())
        return len(patterns) >= patterns_max and topic not in patterns

    def remove(self, receiver: bytes, peer: bytes = b"") -> None:
        """Stop counting a receiver, if it counts."""
        holders = self._holders.pop((peer, receiver), None)
        if holders is None:
            return
        _, name = holders
        self._receivers[name] -= 1
        topic = topics.topic_received(receiver)
        for holder in holders if topic[:1] == topics.PATTERN else ():
            patterns = self._patterns[holder]
            patterns[topic] -= 1
            if not patterns[topic]:
                del patterns[topic]
            if not patterns:
                del self._patterns[holder]

    def on_event(self, event: bytes, descriptor: int, name: str) -> str:
        """Count a subscription event of the XPUB, or return why it is refused."""
        if event[:2] == b"\1" + topics.RECEIVER:
            return self.add(event[1:], descriptor, name)
        if event[:1] == b"\0":
            self.remove(event[1:])
        return ""


_BYTES_PER_BYTE: Final = 50
_NO_CONNECTION: Final = -1


class TopicMemory:
    """The topics of all connections, which are named by their descriptors.

    libzmq stores a topic before the node sees it, also one that the node refuses or does not know. Each byte that no
    other topic shares takes about 50 bytes.
    """

    def __init__(self) -> None:
        self.usage = Usage(limits.TOPICS_BYTES_MAX, limits.TOPICS_TOTAL_BYTES_MAX, limits.TOPICS_SHARE_BYTES)
        self._owners: dict[bytes, int] = {}

    def on_event(self, event: bytes, descriptor: int) -> bool:
        """Process a subscription event of a connection; return whether the connection exceeds its limit."""
        topic, peer = event[1:], descriptor
        if event[:1] == b"\1":
            if topic not in self._owners:
                self._owners[topic] = peer
                self.usage.add(peer, _BYTES_PER_BYTE * len(topic))
        elif topic in self._owners:
            peer = self._owners.pop(topic)
            self.usage.subtract(peer, _BYTES_PER_BYTE * len(topic))
        return descriptor != _NO_CONNECTION and self.usage.is_exceeded_by(descriptor)
