"""Limits the memory that pub/sub subscribers occupy on a node, with unsent messages and with subscribed topics."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from gimmal.node.clients import Usage
from gimmal.node.pubsub.routes import NO_CONNECTION
from gimmal.wire import limits, topics

_CHECK_AFTER_BYTES: Final = 4 * 1024 * 1024
_CHECK_AFTER_BYTES_PER_LINK: Final = 8 * 1024
_RECHECK_EVERY_S: Final = 0.1

GRACE_S: Final = 1.0
"""For this long, a slow subscriber may only be behind after a burst. `SubscriberBacklog` says when that spares it."""

_BURST_BYTES_MIN: Final = 64 * 1024 * 1024
"""A burst may take this much even if the limit is lower, because it also counts what the subscribers have read."""


class Sent(NamedTuple):
    """The memory that some messages would take if no subscriber read them: in one queue at most, and in all queues."""

    one_queue_bytes: int
    all_queues_bytes: int

    def plus(self, other: "Sent") -> "Sent":
        return Sent(self.one_queue_bytes + other.one_queue_bytes, self.all_queues_bytes + other.all_queues_bytes)


def check_interval_bytes(link_count: int) -> int:
    """Return by how much the queues may grow between two checks. A check takes a system call for each link."""
    return _CHECK_AFTER_BYTES + link_count * _CHECK_AFTER_BYTES_PER_LINK


class _Slow(NamedTuple):
    """Since when a subscriber has been slow, and what the node has sent to any subscriber in that time."""

    since_s: float
    sent: Sent


class SubscriberBacklog:
    """The slow subscribers, named by any number. `each_bytes` is the limit of the queue of one of them.

    ZeroMQ limits the queue of each subscriber, but not all queues together. If they may take more than twice the limit
    of one, the subscribers that have been slow for longest are disconnected. ZeroMQ does not report the length of a
    queue, so everything that was published while a subscriber was slow counts for it.

    That overestimates a burst to many subscribers, because their queues share long messages. So a subscriber is spared
    for `GRACE_S`, but only while everything that was sent since it became slow fits into the limit for all queues.
    Without that condition, the memory would depend on how much a publisher can send in `GRACE_S`.
    """

    def __init__(self, each_bytes: int) -> None:
        self._each_bytes = each_bytes
        self._total_bytes_max = 2 * each_bytes
        self._burst_bytes_max = max(self._total_bytes_max, _BURST_BYTES_MIN)
        self._slow: dict[int, _Slow] = {}  # the subscriber that has been slow for longest is first
        self._recheck_at_s = 0.0

    @property
    def size_bytes(self) -> int:
        """The most that the queues of slow subscribers take."""
        return sum(self._queue_bytes(slow) for slow in self._slow.values())

    def check(self, slow: Iterable[int], sent: Sent, now_s: float) -> list[int]:
        """Process which subscribers are slow now, and what was sent since the last check.

        Returns the subscribers to disconnect.
        """
        still = {subscriber: self._slow.get(subscriber, _Slow(now_s, Sent(0, 0))) for subscriber in slow}
        self._slow = {
            subscriber: _Slow(before.since_s, before.sent.plus(sent))
            for subscriber, before in sorted(still.items(), key=lambda item: item[1].since_s)
        }
        ended: list[int] = []
        excess_bytes = self.size_bytes - self._total_bytes_max
        for subscriber, slowest in list(self._slow.items()):
            if excess_bytes <= 0 or self._is_spared(slowest, now_s):
                break
            excess_bytes -= self._queue_bytes(slowest)
            del self._slow[subscriber]
            ended.append(subscriber)
        return ended

    def forget_caught_up(self, is_slow: Callable[[int], bool], now_s: float) -> None:
        """Forget the subscribers that are no longer slow. Call this before the node sends more messages.

        `check` runs just after much was sent, when even a healthy subscriber is behind. Without this method, a
        subscriber that catches up after each burst would count as slow from the first burst on.
        """
        if self._slow and now_s >= self._recheck_at_s:
            self._recheck_at_s = now_s + _RECHECK_EVERY_S  # `is_slow` takes a system call
            self._slow = {subscriber: slow for subscriber, slow in self._slow.items() if is_slow(subscriber)}

    def _queue_bytes(self, slow: _Slow) -> int:
        return min(self._each_bytes, slow.sent.one_queue_bytes)

    def _is_spared(self, slow: _Slow, now_s: float) -> bool:
        return now_s - slow.since_s < GRACE_S and slow.sent.all_queues_bytes <= self._burst_bytes_max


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
