"""Exactly-once write sessions: one `WriteSession` for each partition that a client writes to.

A partition applies a write once, however often it arrives, if all attempts have the same session and the same number.
The client also sends the *low watermark*: the lowest number without a reply, and the higher ones that it has given up.
The partition forgets the replies below it. The other side is `gimmal.store.sessions`.

Writes wait here until their session is open, or while as many writes are in flight as the partition keeps replies for.
If a session has expired, writes that were in flight under it are *stale*: they are never sent under the next session
unless a refusal proves that they were not applied.

Invariants: a number enters `numbers` in rising order and before it is first sent; `is_open` is true if and only if
there is a session and no write waits.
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

_OPENINGS_FROM: Final = 2**62
"""Operations that open sessions have numbers from here on. The numbers of calls never reach it."""


class WriteSession:
    """The writes of one client to one partition. `pending` contains all numbers that have no reply yet.

    `numbers` starts at the low watermark and may contain finished numbers: they are dropped from its front by the next
    `admit`, so a reply costs nothing here. `opening` is the number of the operation that opens the session (0: none).
    It is late, or retried, at `retry_at`; infinity if no write waits for it. `refusal` is its last refusal.
    `abandoned` has the numbers that have ended without a reply and may still arrive at the partition.
    """

    __slots__ = (
        "_pending",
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
        self._pending = pending
        self.partition = partition
        self.id = 0
        self.is_open = False
        self.numbers: list[int] = []
        self.waiting: list[int] = []  # rising: an admitted write must not wait for one that is not
        self.stale: set[int] = set()
        self.abandoned: list[int] = []
        self.opening = 0
        self.is_opening_sent = False  # whether its last attempt is queued or in flight, and so not refused
        self.retry_at = math.inf
        self.attempts = 0
        self.refusal: tuple[type[GimmalError], str] | None = None

    def admit(self, number: int) -> LowWatermark:
        """Add a number above all others; return the low watermark to send with it, or 0 if the session is full."""
        numbers, pending = self.numbers, self._pending
        while numbers and numbers[0] not in pending:
            del numbers[0]
        if len(numbers) >= limits.SESSION_REPLIES_MAX:
            return 0
        numbers.append(number)
        return self._with_abandoned(numbers[0]) if self.abandoned else numbers[0]

    def low_watermark_for(self, number: int) -> LowWatermark:
        """Return the low watermark for a number that has no reply, admitted or not; 0 if the session is full."""
        numbers = self.numbers
        if numbers and number <= numbers[-1]:
            at = bisect_left(numbers, number)
            if numbers[at] != number:  # an interrupt prevented `admit`; the partition checks whether it is too old
                insort(numbers, number)
            return self._with_abandoned(self.oldest())
        return self.admit(number)

    def oldest(self) -> int:
        """Return the lowest admitted number that has no reply; 0 if there is none."""
        return next((number for number in self.numbers if number in self._pending), 0)

    def abandon(self, number: int) -> None:
        """Note that an operation has ended without a reply, if it was ever admitted."""
        at = bisect_left(self.numbers, number)
        if at < len(self.numbers) and self.numbers[at] == number:
            self.abandoned.append(number)

    def _with_abandoned(self, low_watermark: int) -> LowWatermark:
        self.abandoned = [number for number in self.abandoned if number > low_watermark]
        return (low_watermark, *self.abandoned) if self.abandoned else low_watermark

    def hold(self, number: int) -> None:
        """Queue a write until the session has an id and room."""
        self.is_open = False
        if not self.waiting or number > self.waiting[-1]:
            self.waiting.append(number)
        elif not self.holds(number):
            insort(self.waiting, number)

    def holds(self, number: int) -> bool:
        """Return whether the write is queued."""
        at = bisect_left(self.waiting, number)
        return at < len(self.waiting) and self.waiting[at] == number

    def release(self) -> list[tuple[int, LowWatermark]]:
        """Remove the writes that can be sent now from the queue, and return them as (number, low watermark)."""
        found: list[tuple[int, LowWatermark]] = []
        if not self.id:
            return found
        count = 0
        for number in self.waiting:
            if number in self._pending:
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
        return self.is_open and not any(number in self._pending for number in self.numbers)

    def has_waiting(self) -> bool:
        """Drop finished writes from the queue; return whether any are left."""
        self.waiting = [number for number in self.waiting if number in self._pending]
        return bool(self.waiting)


class WriteSessions:
    """The write sessions of one client. Times are monotonic seconds.

    `openings` maps the number of an opening operation to its session; `retry_at` is the earliest time at which one of
    them is due. `held` has the sessions that may have queued writes, by partition.
    """

    def __init__(self, pending: Container[int], rng: "Random") -> None:
        self.by_partition: dict[int, WriteSession] = {}
        self.openings: dict[int, WriteSession] = {}
        self.held: dict[int, WriteSession] = {}
        # The writes that were refused for overload while an older one of their session had no reply.
        self.refused_behind: dict[WriteSession, set[int]] = {}
        self.retry_at = math.inf
        self._next_opening = _OPENINGS_FROM
        self._pending = pending
        self._rng = rng

    def add(self, partition: int) -> WriteSession:
        """Return the first session of a partition, which is not open yet."""
        session = self.by_partition[partition] = WriteSession(partition, self._pending)
        return session

    def hold(self, partition: int, number: int) -> WriteSession:
        """Queue a write in the session of its partition, and return the session."""
        session = self.by_partition.get(partition) or self.add(partition)
        session.hold(number)
        self.held[partition] = session
        return session

    def is_stale(self, partition: int, number: int) -> bool:
        """Return whether a write was sent under an expired session, with an unknown outcome."""
        session = self.by_partition.get(partition)
        return session is not None and number in session.stale

    def abandon(self, partition: int, number: int) -> None:
        """Note that a write has ended without a reply."""
        session = self.by_partition.get(partition)
        if session is not None:
            session.abandon(number)

    # -- sessions -----------------------------------------------------------------------------------------------

    def request_opening(self, session: WriteSession, now: float) -> int:
        """Return the number of the operation that opens a session, and wait for its reply.

        Two attempts may open two sessions. The first reply counts; the other session expires unused.
        """
        if not session.opening:
            session.opening = self._next_opening
            self._next_opening += 1
            self.openings[session.opening] = session
        session.is_opening_sent = True
        self.await_opening(session, now)
        return session.opening

    def await_opening(self, session: WriteSession, now: float) -> None:
        """Schedule the time at which the reply to an opening is late."""
        self._schedule(session, now + backoff_s(session.attempts, LATE_AFTER_S, SESSION_LATE_AFTER_MAX_S))

    def on_opening_refused(self, session: WriteSession, kind: type[GimmalError], text: str, now: float) -> None:
        """Schedule the next attempt after a refusal."""
        session.refusal, session.is_opening_sent = (kind, text), False
        self._schedule(session, now + STANDARD_BACKOFF.pause_s(session.attempts, self._rng))

    def _schedule(self, session: WriteSession, at: float) -> None:
        session.attempts += 1
        session.retry_at = at
        self.retry_at = min(self.retry_at, at)

    def take_due(self, now: float) -> list[WriteSession]:
        """Return the sessions whose opening is late or to be retried; openings that no write waits for are paused."""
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
        """Do not open the session until a write waits for it again."""
        session.retry_at, session.attempts = math.inf, 0

    def on_opened(self, number: int, session_id: object) -> bool:
        """Take the id of a new session; return False if the reply is not a valid id."""
        if type(session_id) is not int or session_id <= 0:
            return False
        session = self.openings.pop(number)
        session.id = session_id
        self._end_opening(session)
        session.refusal = None
        session.is_open = not session.waiting
        return True

    def on_opening_failed(self, session: WriteSession) -> None:
        """End the opening of a session. The next write starts another one."""
        del self.openings[session.opening]
        self._end_opening(session)

    def _end_opening(self, session: WriteSession) -> None:
        session.opening = 0
        self.pause(session)

    def on_expired(self, session: WriteSession, in_flight: Iterable[int]) -> None:
        """Mark a session as expired, and the writes in flight under it as stale."""
        session.id = 0
        session.is_open = False
        session.abandoned = []
        session.stale.update(in_flight)

    def release(self) -> Iterator[tuple[WriteSession, int, LowWatermark]]:
        """Yield (session, number, low watermark) of all queued writes that can be sent now."""
        for partition, session in list(self.held.items()):
            for number, low_watermark in session.release():
                yield session, number, low_watermark
            if not session.waiting:
                del self.held[partition]

    def forget_finished(self, queued: Container[int]) -> set[int]:
        """Drop finished writes; return those `queued` openings that no write waits for."""
        for session in self.by_partition.values():
            if session.stale:
                session.stale = {number for number in session.stale if number in self._pending}
        for session, refused in list(self.refused_behind.items()):
            refused.difference_update([number for number in refused if number not in self._pending])
            if not refused:
                del self.refused_behind[session]
        in_vain: set[int] = set()
        for session in [*self.held.values(), *self.openings.values()]:
            if not session.has_waiting() and session.opening in queued:
                in_vain.add(session.opening)
                self.pause(session)
        return in_vain
