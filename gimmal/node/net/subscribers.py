"""Limits the memory that pub/sub subscribers occupy on a node, with unsent messages and with subscribed topics."""

from collections.abc import Iterable
from typing import Final

from gimmal.node.clients import Usage
from gimmal.node.pubsub.routes import NO_CONNECTION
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


_BYTES_PER_BYTE: Final = 50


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
        if event[:1] == topics.SUBSCRIBED:
            if topic not in self._owners:
                self._owners[topic] = peer
                self.usage.add(peer, _BYTES_PER_BYTE * len(topic))
        elif event[:1] == topics.UNSUBSCRIBED and topic in self._owners:
            peer = self._owners.pop(topic)
            self.usage.subtract(peer, _BYTES_PER_BYTE * len(topic))
        return descriptor != NO_CONNECTION and self.usage.is_exceeded_by(descriptor)
