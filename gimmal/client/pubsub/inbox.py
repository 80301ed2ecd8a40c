"""The bounded buffer of a pub/sub subscription: keeps messages in order until the application takes them.

A `Gap` takes the place of dropped messages.

Also checks the arguments of `publish` and `subscribe`.
"""

import logging
import math
import threading
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import accumulate, islice, repeat
from operator import itemgetter
from typing import Any, Final, Generic, Literal, NamedTuple, TypeAlias

from gimmal.client.calls.arguments import check_function, name_bytes, name_text
from gimmal.client.calls.commands import Key
from gimmal.client.calls.numbers import integer
from gimmal.client.core.reader_lag import Lag, lag_of_reader
from gimmal.client.values.encoding import Values, unreadable
from gimmal.client.values.typed import Value_co
from gimmal.errors import InvalidArgument
from gimmal.wire import limits, topics
from gimmal.wire.quoting import quoted


class ChannelMessage(NamedTuple, Generic[Value_co]):
    """A published message. `channel` is bytes if its name is not UTF-8."""

    channel: str | bytes
    payload: Value_co


class Gap(NamedTuple):
    """Tells a subscriber that it has missed messages at this point.

    `channel` is the channel or pattern of the subscription. `missed` is the number of messages, or None if that is
    unknown, for example because the channel's leader has failed. With None, it is possible that nothing was missed.
    """

    channel: str | bytes
    missed: int | None


logger = logging.getLogger("gimmal.client")

Overflow: TypeAlias = Literal["drop_oldest", "drop_newest"]

PENDING_MAX: Final = 10_000_000
_PENDING_DEFAULT: Final = 250_000
"""The objects of so many messages take about 30 MiB besides their payloads."""
_BATCH_DEFAULT: Final = 100

PENDING_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes of the unread payloads of one subscription."""

_PACE_BYTES_PER_S: Final = 1024 * 1024
"""A node does not wait for a client that is slower, so a pause for such a reader would slow no publisher down."""
_PACE_MESSAGE_BYTES: Final = 512  # what each message counts besides its payload
_PACE_SLACK_S: Final = 2.0

_STRETCH_MAX: Final = 5.0
"""Half of these limits hold a default backlog and what the next leader sends meanwhile, unless messages are tiny."""
_STRETCH_STEP: Final = 0.125
_READ_PER_SHRINK: Final = 8
"""A stretched inbox still receives at 7/8 of its reader's rate, or the next node would take it for stopped."""

_BATCHES: Final = 100
_BATCH_BYTES: Final = PENDING_BYTES_MAX // _BATCHES
_payload_of: Final = itemgetter(1)


class Inbox:
    """The events of a subscription to `name`: messages, up to `max_pending` and `PENDING_BYTES_MAX`, and gaps.

    One thread adds events, other threads take them. `wake` is called after each change. `on_half_full` is called when
    more than half of the room is used, and again only after the inbox has been empty. Messages are taken in batches,
    which needs the lock once for each batch. A message in the batch still counts, but is not dropped any more.

    Without a `max_pending`, it is *lossless* for a reader that keeps reading: the client pauses for it as long as
    `was_read`, and `on_half_full` is called again whenever it was. It can `stretch` its limits, to take the
    backlog of a node that cannot wait.
    """

    def __init__(self, name: str | bytes, max_pending: int | None, overflow: Overflow) -> None:
        self._is_lossless = max_pending is None
        max_pending = _PENDING_DEFAULT if max_pending is None else integer("max_pending", max_pending, 1, PENDING_MAX)
        if overflow not in ("drop_oldest", "drop_newest"):
            raise InvalidArgument(f"overflow must be 'drop_oldest' or 'drop_newest', not {overflow!r}")
        self.name = name
        self.wake: Callable[[], None] = lambda: None
        self.on_half_full: Callable[[Inbox], None] = lambda inbox: None
        self.is_over = False  # no more events are added
        self.reports_failovers = True
        self._max_pending = max_pending
        self._drops_newest = overflow == "drop_newest"
        self._lock = threading.Lock()
        self._events: deque[Any] = deque()
        self._gaps = 0  # among the events
        self._batch: deque[Any] = deque()
        self._batch_size = _BATCH_DEFAULT if self._is_lossless else max(1, max_pending // _BATCHES)
        self._batched_count = 0  # messages that were ever moved to the batch
        self._seen_read_count = 0
        self._unpaced_bytes = 0  # moved to the batch since `keeps_pace`
        self._in_pace_until = math.inf
        self._events_bytes = 0
        self._batch_bytes = 0  # when it was filled
        self.lag = Lag()  # behind from when it is half full until it has been empty
        self._stretch = 1.0  # multiplies both limits
        self._has_overflowed = False  # since messages were last moved to the batch

    @property
    def is_half_full(self) -> bool:
        """Whether more than half of the room is used."""
        return 2 * self._share_of(self._pending, self._pending_bytes) > self._stretch

    def _share_of(self, count: int, size_bytes: int) -> float:
        """Return how much of the room messages take, without any stretch."""
        return max(count / self._max_pending, size_bytes / PENDING_BYTES_MAX)

    def stretch(self) -> None:
        """Raise the limits of a half full lossless inbox by a step, up to a maximum. They return while it is read.

        An inbox that has overflowed gets no more room until it is read again: its reader has stopped.
        """
        if self._is_lossless and self.is_half_full and not self._has_overflowed:
            with self._lock:
                self._stretch = min(_STRETCH_MAX, self._stretch + _STRETCH_STEP)

    @property
    def _pending(self) -> int:
        """The number of messages."""
        return len(self._batch) + len(self._events) - self._gaps

    @property
    def _pending_bytes(self) -> int:
        return self._events_bytes + (self._batch_bytes if self._batch else 0)

    def was_read(self) -> bool:
        """Return whether a lossless inbox has given out a message since the last call."""
        before, self._seen_read_count = self._seen_read_count, self._batched_count - len(self._batch)
        return self._is_lossless and self._seen_read_count != before

    def keeps_pace(self, now: float) -> bool:
        """Return whether the reader has been fast enough lately that other subscriptions may wait for it."""
        with self._lock:
            read_bytes, self._unpaced_bytes = self._unpaced_bytes, 0
        until = self._in_pace_until + read_bytes / _PACE_BYTES_PER_S
        self._in_pace_until = min(max(until, now - _PACE_SLACK_S), now + _PACE_SLACK_S)
        return now < until

    def __bool__(self) -> bool:
        return bool(self._batch or self._events)

    def put(self, channel: bytes, payloads: tuple[bytes, ...]) -> None:
        """Add messages. If there is no room, drop the oldest or the newest, and add a gap in their place."""
        size_bytes, missed = sum(map(len, payloads)), 0
        with self._lock:
            if not self:
                self.lag.is_behind, self._in_pace_until, self._stretch = False, math.inf, 1.0
            if not self._has_room(len(payloads), size_bytes):
                self._has_overflowed = True
                if self._drops_newest:
                    count = self._count_fitting(payloads)
                    payloads, missed = payloads[:count], len(payloads) - count
                else:
                    payloads = self._drop_oldest(payloads, size_bytes)
                size_bytes = sum(map(len, payloads))
            self._events.extend(zip(repeat(name_text(channel)), payloads))
            self._events_bytes += size_bytes
            if missed:
                self._put_gap(missed)
        if self.is_half_full and (self.was_read() or not self.lag.is_behind):
            self.lag.is_behind = True
            self.on_half_full(self)
        self.wake()

    def begin(self) -> None:
        """Drop all events so far: they are older than the subscription."""
        with self._lock:
            self._events.clear()
            self._batch.clear()
            self._gaps = self._events_bytes = 0

    def end(self) -> None:
        """Accept no more events. Those in the inbox can still be taken."""
        self.is_over, self.lag.is_behind = True, False
        self.wake()

    def put_gap(self, missed: int | None) -> None:
        """Add a gap of `missed` messages; None if their number is unknown."""
        with self._lock:
            self._put_gap(missed)
        self.wake()

    def put_failover(self) -> None:
        """Add the gap of an ordinary failover, unless the subscriber prefers not to know."""
        if self.reports_failovers:
            self.put_gap(None)

    def take(self) -> Any:
        """Remove and return the next event: (channel, payload), a `Gap`, or None if there is none.

        A signal handler may raise an exception after each call, so no call separates steps that belong together.
        """
        events = self._events
        while True:
            try:
                return self._batch.popleft()
            except IndexError:
                with self._lock:
                    if self._batch:
                        continue  # filled by another thread
                    if not events:
                        self.lag.is_behind = False
                        return None
                    if self._gaps and type(events[0]) is Gap:
                        self._gaps -= 1
                        return events.popleft()
                    count = 1 if self._gaps else min(self._batch_size, len(events))
                    count = min(count, 1 + len(events) * _BATCH_BYTES // max(1, self._events_bytes))
                    self._batch_bytes = sum(map(len, map(_payload_of, islice(events, count))))
                    moved = map(deque.popleft, repeat(events, count))
                    self._events_bytes -= self._batch_bytes
                    self._batched_count += count
                    self._unpaced_bytes += self._batch_bytes + _PACE_MESSAGE_BYTES * count
                    self._has_overflowed = False
                    self._batch.extend(moved)
                    if self._stretch > 1:
                        read = self._share_of(count, self._batch_bytes)
                        self._stretch = max(1.0, self._stretch - 2 * read / _READ_PER_SHRINK)
                    if self._is_lossless and not lag_of_reader.get().is_behind:
                        lag_of_reader.set(self.lag)

    def _put_gap(self, missed: int | None) -> None:
        events = self._events
        if events and type(events[-1]) is Gap:
            missed = _add_missed(events.pop().missed, missed)
        else:
            self._gaps += 1
        events.append(Gap(self.name, missed))

    def _has_room(self, count: int, size_bytes: int) -> bool:
        return self._share_of(self._pending + count, self._pending_bytes + size_bytes) <= self._stretch

    def _count_fitting(self, payloads: Iterable[bytes]) -> int:
        """Return for how many of the first payloads there is room."""
        room_bytes = self._stretch * PENDING_BYTES_MAX - self._pending_bytes
        room = max(0, int(self._stretch * self._max_pending) - self._pending)
        return min(bisect_right(list(accumulate(map(len, payloads))), room_bytes), room)

    def _drop_oldest(self, payloads: tuple[bytes, ...], size_bytes: int) -> tuple[bytes, ...]:
        """Drop the oldest messages until new payloads fit. Return these, or the last ones if they are too many."""
        events = self._events
        missed: int | None = 0
        while events and (type(events[0]) is Gap or not self._has_room(len(payloads), size_bytes)):
            event = events.popleft()
            if type(event) is Gap:
                missed = _add_missed(missed, event.missed)
                self._gaps -= 1
            else:
                missed = _add_missed(missed, 1)
                self._events_bytes -= len(_payload_of(event))
        skipped = len(payloads) - self._count_fitting(reversed(payloads))
        missed = _add_missed(missed, skipped)
        if missed != 0:  # a reader needs no lock for its batch, and may just have made the room
            events.appendleft(Gap(self.name, missed))
            self._gaps += 1
        return payloads[skipped:]


def _add_missed(missed: int | None, more: int | None) -> int | None:
    return None if missed is None or more is None else missed + more


_make_message: Callable[[tuple[Any, Any]], ChannelMessage] = partial(tuple.__new__, ChannelMessage)
"""As `ChannelMessage(...)`, but without a Python function: it is called for every message."""


def log_gap(gap: Gap) -> None:
    """Warn of a gap that a subscription with a callback cannot report otherwise."""
    logger.warning(
        "subscription to %r: missed %s messages. Channels do not wait for a slow reader, nor through a failure: "
        "to miss nothing, use a queue, or rpush to a list and follow it",
        gap.channel,
        gap.missed or "some",
    )


def channel_bytes(channel: Key) -> bytes:
    """Return the bytes of a channel name."""
    return name_bytes("a channel name", channel, max_bytes=limits.CHANNEL_BYTES_MAX)


def inbox_for(channel: Key, max_pending: int | None, overflow: Overflow, *, pattern: bool) -> tuple[bytes, Inbox]:
    """Return the topic of a channel or pattern, and an inbox for its messages."""
    name = channel_bytes(channel)
    topic = topics.topic_of(topics.PATTERN if pattern else topics.CHANNEL, name)
    return topic, Inbox(name_text(name), max_pending, overflow)


def check_callbacks(callback: Callable[..., Any] | None, on_gap: Callable[..., Any] | None, *, awaits: bool) -> None:
    """Raise TypeError for callbacks that cannot be called, or do nothing when called."""
    for name, given in (("callback", callback), ("on_gap", on_gap)):
        if given is not None:
            check_function(name, given, awaits=awaits)


def take_event(inbox: Inbox, values: Values) -> ChannelMessage | Gap | None:
    """Remove and return the next event of an inbox; None if there is none.

    A message that cannot be decoded is logged and becomes a `Gap`: no publisher can end the loop of a subscriber.
    """
    event = inbox.take()
    if event is None or type(event) is Gap:
        return event
    channel, data = event
    try:
        return _make_message((channel, values.decode(data)))
    except Exception as error:  # noqa: BLE001 - a user's serializer may raise anything
        logger.warning("message dropped: %s", unreadable(f"a message of channel {quoted(channel)}", error))
        return Gap(inbox.name, 1)
