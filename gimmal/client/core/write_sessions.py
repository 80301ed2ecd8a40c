"""Exactly-once write sessions: one `WriteSession` for each partition that a client writes to.

A partition applies a write only once, however often it arrives, if all attempts have the same session and the same
operation number. With each write, the client also sends the *low watermark*, which is the number of its oldest
unanswered write. The partition then forgets the replies to all lower numbers, because the client will not send these
writes again. The client may also have given up writes whose numbers are above the low watermark. It sends these numbers
together with the low watermark, so that the partition refuses these writes if they still arrive.
`gimmal.store.sessions` is the partition's side.

A write is *deferred* while its session is not open yet, or is full. A partition stores only a limited number of replies
for each session (`SESSION_REPLIES_MAX`). The session is full when it has that many writes, counted from its oldest
unanswered write. Later writes count even if they have their replies. The request that opens a session is called its
*opening*.

If a session expires, the writes that were in flight in it become *stale*. A stale write may have been applied, and the
next session would not recognise it as a duplicate. So the client resends a stale write only if a refusal proves that
the write was not applied.

Invariants of a `WriteSession`:

- Operation numbers are added to `numbers` in ascending order, each before its write is first sent.
- `is_open` is true if and only if the session has an id and no write is deferred.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Container, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from gimmal.client.parameters import LATE_AFTER_S, SESSION_LATE_AFTER_MAX_S
from gimmal.errors import GimmalError
from gimmal.timing.backoff import STANDARD_BACKOFF, backoff_s
from gimmal.types import LowWatermark
from gimmal.wire import limits

if TYPE_CHECKING:
    from random import Random

_FIRST_OPENING_NUMBER: Final = 2**62
"""The first operation number for requests that open a session. Ordinary operations never get such high numbers."""


class WriteSession:
    """The write session of one client in one partition. `pending` has the client's unanswered operation numbers.

    - `numbers`: the operation numbers of the writes that were added to the session (*admitted*), in ascending order.
      Only these writes may be sent. A reply does not change this list. Instead, the next `admit` removes finished
      writes from its front.
    - `waiting`: the numbers of the deferred writes.
    - `abandoned`: the numbers of writes that were given up without a reply, and may still reach the partition.
    - `opening`: the operation number of the request that opens the session, or 0.
    - `retry_at`: when to repeat the opening request, or to ask the node about it; infinity if no write is waiting for
      the session to open.
    - `refusal`: the error class and the text with which a node has last refused the opening request.
    """

    __slots__ = (
        "_unanswered_numbers",
        "abandoned",
        "attempts",
        "id",
        "is_open",
        "is_opening_sent",
        "numbers",
        "opening",
        "partition",
        "refusal",
        "retry_at",
        "stale",
        "waiting",
    )

    def __init__(self, partition: int, pending: Container[int]) -> None:
        self._unanswered_numbers = pending
        self.partition = partition
        self.id = 0
        self.is_open = False
        self.numbers: list[int] = []
        self.waiting: list[int] = []  # ascending, so that a full session cannot block a write that it has admitted
        self.stale: set[int] = set()
        self.abandoned: list[int] = []
        self.opening = 0
        self.is_opening_sent = False  # whether the latest opening is queued or in flight, rather than refused
        self.retry_at = math.inf
        self.attempts = 0
        self.refusal: tuple[type[GimmalError], str] | None = None

    def admit(self, number: int) -> LowWatermark:
        """Add a new write to the session. Return the low watermark to send with it, or 0 if the session is full.

        `number` must be higher than all numbers that were added before.
        """
        numbers, pending = self.numbers, self._unanswered_numbers
        while numbers and numbers[0] not in pending:
            del numbers[0]
        if len(numbers) >= limits.SESSION_REPLIES_MAX:
            return 0
        numbers.append(number)
        return self._low_watermark_with_abandoned(numbers[0]) if self.abandoned else numbers[0]

    def low_watermark_for(self, number: int) -> LowWatermark:
        """Return the low watermark to send with an unanswered write, and add the write to the session if necessary.

        Returns 0 if the write cannot be added because the session is full.
        """
        numbers = self.numbers
        if numbers and number <= numbers[-1]:
            at = bisect_left(numbers, number)
            if numbers[at] != number:  # an interrupt prevented `admit`; the partition checks whether it is too old
                insort(numbers, number)
            return self._low_watermark_with_abandoned(self.oldest())
        return self.admit(number)

    def oldest(self) -> int:
        """Return the number of the session's oldest unanswered write, or 0. Deferred writes do not count."""
        return next((number for number in self.numbers if number in self._unanswered_numbers), 0)

    def abandon(self, number: int) -> None:
        """Record that the client has given up a write without a reply.

        Nothing is recorded if the write was never added to `numbers`, because such a write was never sent in this
        session.
        """
        at = bisect_left(self.numbers, number)
        if at < len(self.numbers) and self.numbers[at] == number:
            self.abandoned.append(number)

    def _low_watermark_with_abandoned(self, low_watermark: int) -> LowWatermark:
        self.abandoned = [number for number in self.abandoned if number > low_watermark]
        return (low_watermark, *self.abandoned) if self.abandoned else low_watermark

    def defer(self, number: int) -> None:
        """Defer a write until the session is open and has room for it."""
        self.is_open = False
        if not self.waiting or number > self.waiting[-1]:
            self.waiting.append(number)
        elif not self.is_deferred(number):
            insort(self.waiting, number)

    def is_deferred(self, number: int) -> bool:
        """Return whether a write is waiting for the session to open, or to have room for it."""
        at = bisect_left(self.waiting, number)
        return at < len(self.waiting) and self.waiting[at] == number

    def release(self) -> list[tuple[int, LowWatermark]]:
        """Add as many deferred writes to the session as it has room for, and return them as (number, low watermark)."""
        found: list[tuple[int, LowWatermark]] = []
        if not self.id:
            return found
        count = 0
        for number in self.waiting:
            if number in self._unanswered_numbers:
                low_watermark = self.low_watermark_for(number)
                if not low_watermark:
                    break
                found.append((number, low_watermark))
            count += 1
        del self.waiting[:count]
        self.is_open = not self.waiting
        return found

    def is_idle(self) -> bool:
        """Return whether the session is open, and none of its writes is in progress."""
        return self.is_open and not any(number in self._unanswered_numbers for number in self.numbers)

    def has_waiting(self) -> bool:
        """Forget the deferred writes that have failed or were given up, and return whether any others are left."""
        self.waiting = [number for number in self.waiting if number in self._unanswered_numbers]
        return bool(self.waiting)


class WriteSessions:
    """All write sessions of one client. Times are monotonic seconds.

    - `openings`: the sessions that are being opened, by the operation number of the opening request.
    - `retry_at`: the earliest `retry_at` of these sessions.
    - `with_deferred_writes`: the sessions that may have deferred writes, by partition.
    """

    def __init__(self, pending: Container[int], rng: "Random") -> None:
        self.by_partition: dict[int, WriteSession] = {}
        self.openings: dict[int, WriteSession] = {}
        self.with_deferred_writes: dict[int, WriteSession] = {}
        # The writes that were refused for overload while an older write of their session was unanswered.
        self.refused_out_of_order: dict[WriteSession, set[int]] = {}
        self.retry_at = math.inf
        self._next_opening_number = _FIRST_OPENING_NUMBER
        self._unanswered_numbers = pending
        self._rng = rng

    def add(self, partition: int) -> WriteSession:
        """Create and return the `WriteSession` of a partition. The session is not open yet."""
        session = self.by_partition[partition] = WriteSession(partition, self._unanswered_numbers)
        return session

    def defer(self, partition: int, number: int) -> WriteSession:
        """Defer a write in the session of its partition, and return that session.

        The session is created if necessary.
        """
        session = self.by_partition.get(partition) or self.add(partition)
        session.defer(number)
        self.with_deferred_writes[partition] = session
        return session

    def is_stale(self, partition: int, number: int) -> bool:
        """Return whether a write was in flight when its session expired, so that its outcome is unknown."""
        session = self.by_partition.get(partition)
        return session is not None and number in session.stale

    def abandon(self, partition: int, number: int) -> None:
        """Record in the session of a partition that a write was given up without a reply."""
        session = self.by_partition.get(partition)
        if session is not None:
            session.abandon(number)

    # -- sessions -----------------------------------------------------------------------------------------------

    def request_opening(self, session: WriteSession, now: float) -> int:
        """Return the operation number for a request that opens a session, and start the timer for its reply.

        If the request is sent twice, the partition may open two sessions. The client uses the id in the first reply,
        and the other session expires unused.
        """
        if not session.opening:
            session.opening = self._next_opening_number
            self._next_opening_number += 1
            self.openings[session.opening] = session
        session.is_opening_sent = True
        self.await_opening(session, now)
        return session.opening

    def await_opening(self, session: WriteSession, now: float) -> None:
        """Start the timer after which the reply to a request to open a session counts as late."""
        self._schedule_retry(session, now + backoff_s(session.attempts, LATE_AFTER_S, SESSION_LATE_AFTER_MAX_S))

    def on_opening_refused(self, session: WriteSession, kind: type[GimmalError], text: str, now: float) -> None:
        """Record that a request to open a session was refused, and schedule the next attempt with backoff."""
        session.refusal, session.is_opening_sent = (kind, text), False
        self._schedule_retry(session, now + STANDARD_BACKOFF.pause_s(session.attempts, self._rng))

    def _schedule_retry(self, session: WriteSession, at: float) -> None:
        session.attempts += 1
        session.retry_at = at
        self.retry_at = min(self.retry_at, at)

    def take_due(self, now: float) -> list[WriteSession]:
        """Return the sessions whose opening request has to be retried now, because their `retry_at` has passed.

        Either the reply to the request is overdue, or the request was refused and the pause after the refusal has
        ended. If no write is waiting for a session any more, this method leaves the session out, and stops its retries.
        """
        due: list[WriteSession] = []
        retry_at = math.inf
        for session in self.openings.values():
            if session.retry_at > now:
                retry_at = min(retry_at, session.retry_at)
            elif session.has_waiting():
                due.append(session)
            else:
                self.pause(session)
        self.retry_at = retry_at
        return due

    def pause(self, session: WriteSession) -> None:
        """Stop retrying to open a session, until a write needs that session again."""
        session.retry_at, session.attempts = math.inf, 0

    def on_opened(self, number: int, session_id: object) -> bool:
        """Store the id from the reply to a request to open a session. Return False if it is not a valid id."""
        if type(session_id) is not int or session_id <= 0:
            return False
        session = self.openings.pop(number)
        session.id = session_id
        self._reset_opening_state(session)
        session.refusal = None
        session.is_open = not session.waiting
        return True

    def on_opening_failed(self, session: WriteSession) -> None:
        """Give up opening a session after a final refusal. The next write to the partition tries again."""
        del self.openings[session.opening]
        self._reset_opening_state(session)

    def _reset_opening_state(self, session: WriteSession) -> None:
        session.opening = 0
        self.pause(session)

    def on_expired(self, session: WriteSession, in_flight: Iterable[int]) -> None:
        """Mark a session as expired. The writes that are in flight become stale, because their outcome is unknown."""
        session.id = 0
        session.is_open = False
        session.abandoned = []
        session.stale.update(in_flight)

    def release(self) -> Iterator[tuple[WriteSession, int, LowWatermark]]:
        """Yield (session, number, low watermark) for each deferred write that can be sent now."""
        for partition, session in list(self.with_deferred_writes.items()):
            for number, low_watermark in session.release():
                yield session, number, low_watermark
            if not session.waiting:
                del self.with_deferred_writes[partition]

    def forget_finished(self, queued: Container[int]) -> set[int]:
        """Remove finished writes from all sessions. Return the numbers of opening requests that are no longer needed.

        `queued` has the operation numbers in the send queues. A request to open a session is no longer needed if it is
        still queued, and no write is waiting for that session.
        """
        for session in self.by_partition.values():
            if session.stale:
                session.stale = {number for number in session.stale if number in self._unanswered_numbers}
        for session, refused in list(self.refused_out_of_order.items()):
            refused.difference_update([number for number in refused if number not in self._unanswered_numbers])
            if not refused:
                del self.refused_out_of_order[session]
        unneeded: set[int] = set()
        for session in [*self.with_deferred_writes.values(), *self.openings.values()]:
            if not session.has_waiting() and session.opening in queued:
                unneeded.add(session.opening)
                self.pause(session)
        return unneeded
