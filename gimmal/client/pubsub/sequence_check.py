"""Detects lost pub/sub messages by their sequence numbers, and reports them to the subscriber as gaps. No I/O.

Messages of a node are numbered, so a missing number is a gap of known size. Each partition has a leader epoch: from the
first message of a higher epoch on, those of lower ones are dropped. After a leadership transfer, the new leader
announces the last number of the previous one. If messages of the previous leader are still in flight, those of the new
leader wait for them. Otherwise the last number is unknown, and so is the size of the gap.

Such a gap is an *ordinary failover* if nothing shows a loss: the previous leader was heard until recently, and no
message of the new one is missing. Only the last messages of the failed node can then be lost.

Protocol: `docs/internals/channels.md`.
"""

import math
from collections import deque
from typing import Final, Protocol, TypeAlias

from gimmal.wire import limits
from gimmal.wire.messages import Publication

NodeId: TypeAlias = int
"""The number by which a node marks its series."""

LONG_BREAK_S: Final = 60.0
"""A leader repeats its last number every 10 to 40 s. So this silence is longer than that of a failover."""

EARLY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The client stops reading from a new leader when so many bytes of its messages wait for the previous leader."""

_MESSAGE_BYTES: Final = 128  # what a waiting message counts besides its payload

_PARTS_MAX: Final = limits.VALUE_BYTES_MAX // limits.PUBLICATION_BYTES_MAX + 1


class MessageSink(Protocol):
    """Receives the messages and gaps of a sequence check: an `Inbox`."""

    def begin(self) -> None:
        """Drop all messages so far: the subscription begins now."""

    def put(self, channel: bytes, payloads: tuple[bytes, ...]) -> None:
        """Add messages."""

    def put_gap(self, missed: int | None) -> None:
        """Add a gap of `missed` messages; None if their number is unknown."""

    def put_failover(self) -> None:
        """Add the gap of an ordinary failover, whose size is unknown."""

    def stretch(self) -> None:
        """Make room, because messages arrive that could not wait at their node."""

    def end(self) -> None:
        """End the subscription."""


class SequenceTracker:
    """The position in the messages of one node: `series`, `next` number, and the parts of a long message."""

    __slots__ = ("advanced_at", "has_skipped", "heard_at", "next", "parts", "series")

    def __init__(self, series: tuple[int, int], first: int) -> None:
        self.series = series
        self.next = first
        self.heard_at = 0.0
        self.advanced_at = -math.inf
        self.has_skipped = first > 1  # messages just before `next` were not received
        self.parts: list[bytes] = []


def size_of(publication: Publication) -> int:
    """Return what a publication counts while it waits for a previous leader."""
    sizes = [_MESSAGE_BYTES + len(payload) for _, _, _, payloads in publication.groups for payload in payloads]
    return sum(sizes) or _MESSAGE_BYTES


class _Early:
    """The publications of a new leader that wait for messages of the previous one."""

    __slots__ = ("announced", "publications", "size_bytes")

    def __init__(self) -> None:
        self.publications: deque[Publication] = deque()
        self.announced: set[tuple[int, int]] = set()  # the (partition, epoch) of their transfers
        self.size_bytes = 0


class SequenceCheck:
    """One topic, and the `inboxes` of its subscriptions."""

    def __init__(self) -> None:
        self.inboxes: dict[MessageSink, None] = {}
        self._trackers: dict[NodeId, SequenceTracker] = {}  # by node
        # By partition: the highest epoch that was seen, and its leader. Both have the same keys, and
        # every node has a tracker.
        self._epochs: dict[int, int] = {}
        self._leaders: dict[int, NodeId] = {}
        self._early: dict[NodeId, _Early] = {}
        self._now = 0.0  # when the last publication has arrived

    @property
    def is_waiting(self) -> bool:
        """Whether messages of a new leader wait for those of the previous one."""
        return bool(self._early)

    def early_bytes(self, node: NodeId) -> int:
        """Return the size of the publications of a new leader that wait."""
        return self._early[node].size_bytes if node in self._early else 0

    def awaits(self, node: NodeId, *, newer_than: int = -1) -> bool:
        """Return whether messages of a new leader wait for those of this node.

        Only leaders count that have announced themselves with a table whose version is `newer_than` this one.
        """
        return any(
            self._leaders.get(partition) == node and self._outstanding(early.publications[0], partition)
            for early in self._early.values()
            if early.publications[0].table_version > newer_than
            for partition, *_ in early.publications[0].last_sent
        )

    def advanced_at(self, node: NodeId) -> float:
        """Return when a node last sent a message or a part of one, and not only an announcement."""
        return self._trackers[node].advanced_at if node in self._trackers else -math.inf

    def receive(self, node: NodeId, publication: Publication, now: float) -> None:
        """Check a publication of a node, and put its messages and gaps into the inboxes."""
        self._now = now
        if node in self._early or self._is_early(node, publication):
            early = self._early.setdefault(node, _Early())
            early.publications.append(publication)
            early.size_bytes += size_of(publication)
            if publication.last_sent:
                early.announced.update((partition, epoch) for partition, epoch, _, _ in publication.groups)
            return
        self._accept(node, publication)
        while self._early and any(map(self._release, list(self._early))):
            pass  # one new leader may wait for the messages of another

    def _release(self, node: NodeId) -> bool:
        """Accept the publications of a new leader that need not wait any longer. Return whether there were any."""
        early = self._early[node]
        publications, count = early.publications, len(early.publications)
        while publications and not self._is_early(node, publications[0]):
            early.size_bytes -= size_of(publications[0])
            self._accept(node, publications.popleft())
            self._stretch()
        if not publications:
            del self._early[node]
        return len(publications) < count

    def stop_waiting(self) -> None:
        """Continue with the new leaders. Messages of previous ones that have not arrived become gaps."""
        early, self._early = self._early, {}
        for node, waiting in early.items():
            for publication in waiting.publications:
                self._accept(node, publication)
                self._stretch()

    def _stretch(self) -> None:
        """Make room for messages that have waited. In a pause for them, their node would give the client up."""
        for inbox in self.inboxes:
            inbox.stretch()

    def on_new_cluster(self) -> None:
        """Start again in another cluster, whose nodes count from the beginning."""
        self._trackers, self._epochs, self._leaders, self._early = {}, {}, {}, {}
        self._put_gap(None)

    def _accept(self, node: NodeId, publication: Publication) -> None:
        series, first, groups = (publication.source, publication.series), publication.first, publication.groups
        tracker = self._trackers.get(node)
        if tracker is None:
            is_rest = publication.part > 0  # of a message from before this subscription
            tracker = self._trackers[node] = SequenceTracker(series, first + is_rest)
        elif tracker.series != series or first > tracker.next:
            if node in self._leaders.values():  # else the gap was reported when this leader was replaced
                self._put_gap(first - tracker.next if tracker.series == series else None)
            tracker = self._trackers[node] = SequenceTracker(series, first)
        elif first < tracker.next:
            return
        tracker.heard_at = self._now
        if groups and groups[0][3]:
            tracker.advanced_at = self._now
        if publication.parts > 1:
            payload = _join(tracker, publication)
            if payload is None:
                return
            partition, epoch, channel, _ = groups[0]
            groups = ((partition, epoch, channel, (payload,)),)
        for partition, epoch, channel, payloads in groups:
            tracker.next += len(payloads)
            known = self._epochs.get(partition, 0)
            if epoch > known:
                if known:
                    self._on_new_epoch(publication, partition, node, is_next=epoch == known + 1)
                self._epochs[partition], self._leaders[partition] = epoch, node
            if epoch >= known and payloads:
                for inbox in self.inboxes:
                    inbox.put(channel, payloads)
        tracker.has_skipped = False

    def _on_new_epoch(self, publication: Publication, partition: int, node: NodeId, *, is_next: bool) -> None:
        """Report what is missing before an epoch."""
        missed = self._missed_before(publication, partition, node) if is_next else None
        is_recent = self._now < self._trackers[self._leaders[partition]].heard_at + LONG_BREAK_S
        is_transfer = any(number == partition for number, *_ in publication.last_sent)
        shows_loss = self._trackers[node].has_skipped or (
            is_transfer and self._outstanding(publication, partition) != 0
        )
        if missed is None and is_recent and not shows_loss:
            for inbox in self.inboxes:
                inbox.put_failover()
        else:
            self._put_gap(missed)

    def _is_early(self, node: NodeId, publication: Publication) -> bool:
        """Return whether the previous leader of a partition has messages that are in flight, or wait themselves."""
        if not publication.last_sent:
            return False
        for partition, epoch, _, _ in publication.groups:
            known = self._epochs.get(partition, epoch)
            if epoch == known + 1 and self._leaders[partition] != node and self._outstanding(publication, partition):
                return True
            if epoch > known + 1 and any(
                (partition, epoch - 1) in early.announced for other, early in self._early.items() if other != node
            ):
                return True
        return False

    def _outstanding(self, publication: Publication, partition: int) -> int | None:
        """Return how many messages of the previous leader have not arrived; None if the new one does not know."""
        tracker = self._trackers[self._leaders[partition]]
        for number, *series, last in publication.last_sent:
            if number == partition and tracker.series == tuple(series):
                return max(0, last + 1 - tracker.next)
        return None

    def _missed_before(self, publication: Publication, partition: int, node: NodeId) -> int | None:
        """Return how many messages are missing before the first announcement of an epoch; None if unknown."""
        if self._leaders[partition] == node:
            return 0  # its numbers continue, or `_accept` has reported the gap before its new series
        outstanding = self._outstanding(publication, partition)
        if outstanding is not None:
            _, _, channel, _ = publication.groups[0]
            if channel:
                return outstanding + publication.first - 1
        return None if outstanding else outstanding  # the missing messages of a pattern may be of any partition

    def _put_gap(self, missed: int | None) -> None:
        if missed != 0:
            for inbox in self.inboxes:
                inbox.put_gap(missed)


def _join(tracker: SequenceTracker, publication: Publication) -> bytes | None:
    """Add a part of a long payload; return the payload after the last part."""
    part, parts, groups = publication.part, publication.parts, publication.groups
    if not (part < parts <= _PARTS_MAX and len(groups) == 1):
        return None
    _, _, _, payloads = groups[0]
    if len(payloads) != 1:
        return None
    if part == 0:
        tracker.parts = []
    if part != len(tracker.parts):
        return None  # a part is lost, so the message is: the next number reveals it
    tracker.parts.append(payloads[0])
    if part + 1 < parts:
        return None
    payload, tracker.parts = b"".join(tracker.parts), []
    return payload
