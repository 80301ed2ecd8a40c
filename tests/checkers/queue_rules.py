"""Ledgers for the rules of a queue: its limits, a schedule, and its retention.

`QueueLedger` checks the deliveries of the same queue. These ledgers use only what clients observe, so each violation
that they report is real. They are thread-safe.
"""

import heapq
import math
from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from itertools import pairwise
from threading import Lock
from typing import Final

from gimmal.testing.checkers.ledgers import raise_for

_BURST_S: Final = 0.05
"""In any t seconds, a queue delivers at most `rate * (t + _BURST_S) + 1` messages to a group."""


@dataclass(frozen=True)
class LimitResult:
    """The result of `LimitLedger.check`. Times are those of the records.

    - `too_fast`: times of deliveries that exceed the rate, however early or late within its call each one was granted.
    - `too_many`: times at which consumers held more than `max_in_flight` messages. `most_held` is the highest number.
    """

    delivered: int
    most_held: int
    too_fast: tuple[float, ...]
    too_many: tuple[float, ...]

    def raise_if_wrong(self) -> None:
        """Return if no violation was found.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            f"{self.delivered} deliveries, up to {self.most_held} at a time",
            {"deliveries above the rate, at": self.too_fast, "more than max_in_flight, at": self.too_many},
        )


class LimitLedger:
    """Checks `rate` and `max_in_flight` for one consumer group. 0 is no limit.

    Times are seconds of one clock, such as `time.monotonic`. `clock_error` is how far the clocks of two nodes differ.

    Example:
        ```python
        import time

        from gimmal.testing import LimitLedger

        ledger, calls = LimitLedger(rate=100), db.queue("calls", rate=100)
        for _ in calls.produce_many(range(10)):
            requested_at = time.monotonic()
            calls.ack(calls.consume())
            ledger.delivered(requested_at, time.monotonic())
        ledger.check().raise_if_wrong()
        ```
    """

    def __init__(self, *, rate: float = 0.0, max_in_flight: int = 0, clock_error: float = 0.0) -> None:
        self._rate = rate
        self._max_in_flight = max_in_flight
        self._clock_error = clock_error
        self._lock = Lock()
        self._deliveries: list[tuple[float, float]] = []
        self._changes: list[tuple[float, int]] = []

    def delivered(self, requested_at: float, received_at: float) -> None:
        """Record a message, with the start and the end of the `consume` that returned it."""
        with self._lock:
            self._deliveries.append((requested_at, received_at))

    def held(self, since: float, until: float) -> None:
        """Record a time in which a consumer certainly had the lease of a message.

        A successful `extend` proves that until its start. An `ack` does not: it may succeed after the lease has ended.
        """
        with self._lock:
            self._changes += [(since, 1), (until, -1)]

    def check(self) -> LimitResult:
        """Check the records."""
        with self._lock:
            count = most = 0
            too_many = []
            for at, change in sorted(self._changes):
                count += change
                most = max(most, count)
                if change > 0 and count > self._max_in_flight > 0:
                    too_many.append(at)
            return LimitResult(len(self._deliveries), most, self._too_fast() if self._rate else (), tuple(too_many))

    def _too_fast(self) -> tuple[float, ...]:
        """Give each delivery 1 / rate seconds after its request, the earliest reply first. Return those that end late.

        None ends late if and only if no period contains more calls than the rate permits.
        """
        each_s = 1 / self._rate
        late_s = each_s + _BURST_S + self._clock_error + 1e-6
        found = []
        waiting: list[tuple[float, float]] = []  # (time of the reply, seconds that it still needs)
        now = -math.inf
        for requested_at, received_at in [*sorted(self._deliveries), (math.inf, math.inf)]:
            while waiting and now < requested_at:
                due_at, needs_s = heapq.heappop(waiting)
                if now + needs_s > due_at + late_s:
                    found.append(due_at)
                elif now + needs_s > requested_at:
                    heapq.heappush(waiting, (due_at, now + needs_s - requested_at))
                    break
                else:
                    now += needs_s
            now = requested_at
            heapq.heappush(waiting, (received_at, each_s))
        return tuple(found)


@dataclass(frozen=True)
class ScheduleResult:
    """The result of `ScheduleLedger.check`. Times are in Unix seconds.

    - `twice`: times with several messages. `unscheduled`: times of messages that are no multiples of `every`.
    - `missing`: times without a message, although the queue was available.
    - `skipped`: the number of all times without a message, between the first and the last. This is no violation.
    """

    fired: int
    skipped: int
    twice: tuple[float, ...]
    unscheduled: tuple[float, ...]
    missing: tuple[float, ...]

    def raise_if_wrong(self) -> None:
        """Return if no violation was found.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            f"{self.fired} times fired, {self.skipped} were skipped",
            {
                "times with several messages": self.twice,
                "messages at times that are not scheduled": self.unscheduled,
                "times without a message, although the queue was available": self.missing,
            },
        )


class ScheduleLedger:
    """Checks a schedule that fires `every` so many seconds. Times are in Unix seconds.

    Example:
        ```python
        from gimmal.testing import ScheduleLedger

        ledger = ScheduleLedger(every=60)
        ledger.fired("0-1", created_at=600.0)  # the id and the time of each consumed message
        ledger.fired("0-2", created_at=720.0)
        ledger.available(since=600.0, until=720.0)
        assert ledger.check().missing == (660.0,)
        ```
    """

    def __init__(self, every: float) -> None:
        self._every_ms = round(every * 1000)
        self._lock = Lock()
        self._ids_by_ms: dict[int, set[str]] = {}
        self._expected_ms: set[int] = set()

    def fired(self, message_id: str, created_at: float) -> None:
        """Record a message of the schedule. Recording the same message again has no effect."""
        with self._lock:
            self._ids_by_ms.setdefault(round(created_at * 1000), set()).add(message_id)

    def available(self, since: float, until: float) -> None:
        """Record a period without faults: each of its times must have a message."""
        first_ms = math.ceil(since * 1000 / self._every_ms) * self._every_ms
        with self._lock:
            self._expected_ms.update(range(first_ms, math.floor(until * 1000) + 1, self._every_ms))

    def check(self) -> ScheduleResult:
        """Check the records, after all messages of the schedule were consumed."""
        with self._lock:
            times_ms = sorted(self._ids_by_ms)
            return ScheduleResult(
                fired=len(times_ms),
                skipped=sum(max(0, (later - earlier) // self._every_ms - 1) for earlier, later in pairwise(times_ms)),
                twice=tuple(ms / 1000 for ms in times_ms if len(self._ids_by_ms[ms]) > 1),
                unscheduled=tuple(ms / 1000 for ms in times_ms if ms % self._every_ms),
                missing=tuple(ms / 1000 for ms in sorted(self._expected_ms.difference(times_ms))),
            )


@dataclass(frozen=True)
class RetentionResult:
    """The result of `RetentionLedger.check`. Messages are given by their payloads.

    - `changed`: another message has the same id.
    - `skipped`: a replay lacks it. `out_of_order`: a replay has it twice, or after a later one.
    - `dropped`: not retained, although it is among the last `retention_length`. `surplus`: retained, but older.
    """

    messages: int
    replays: int
    replayed: int
    changed: tuple[Hashable, ...]
    skipped: tuple[Hashable, ...]
    out_of_order: tuple[Hashable, ...]
    dropped: tuple[Hashable, ...]
    surplus: tuple[Hashable, ...]

    def raise_if_wrong(self) -> None:
        """Return if no violation was found.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            f"{self.messages} messages, {self.replays} replays with {self.replayed} messages",
            {
                "with the id of another message": self.changed,
                "missing in a replay": self.skipped,
                "replayed twice or out of order": self.out_of_order,
                "not retained": self.dropped,
                "retained beyond retention_length": self.surplus,
            },
        )


class RetentionLedger:
    """Checks the retained messages of a queue with one shard, whose `retention` is longer than the test.

    Messages are pairs of payload and id. A `retention_length` of 0 is no limit.

    Example:
        ```python
        from gimmal.testing import RetentionLedger

        ledger, events = RetentionLedger(), db.queue("events", retention=3600)
        for event in ("created", "paid"):
            ledger.produced(event, events.produce(event))
        ledger.check([(message.payload, message.id) for message in events.read()]).raise_if_wrong()
        ```
    """

    def __init__(self, retention_length: int = 0) -> None:
        self._length = retention_length
        self._lock = Lock()
        self._elements: dict[int, Hashable] = {}  # by number, of all messages that were produced or seen
        self._changed: dict[Hashable, None] = {}
        self._replays: list[tuple[list[int], int, int]] = []

    def _learn(self, element: Hashable, message_id: str) -> int:
        number = _number_of(message_id)
        if self._elements.setdefault(number, element) != element:
            self._changed[element] = None
        return number

    def produced(self, element: Hashable, message_id: str) -> None:
        """Record that `produce` returned an id. Messages with an unknown outcome need no record."""
        with self._lock:
            self._learn(element, message_id)

    def replayed(self, messages: Iterable[tuple[Hashable, str]], first_id: str, last_id: str) -> None:
        """Record what `read` returned, or a group with `since` received, without redeliveries.

        It must have all messages from the id `first_id` to the id `last_id`.
        """
        with self._lock:
            numbers = [self._learn(*message) for message in messages]
            self._replays.append((numbers, _number_of(first_id), _number_of(last_id)))

    def check(self, retained: Iterable[tuple[Hashable, str]]) -> RetentionResult:
        """Check the records when no operation is in progress. `retained` are all messages that `read` returns then."""
        with self._lock:
            kept = {self._learn(*message) for message in retained}
            log = sorted(self._elements)
            skipped: set[int] = set()
            out_of_order: set[int] = set()
            for numbers, first, last in self._replays:
                skipped |= set(log[bisect_left(log, first) : bisect_right(log, last)]).difference(numbers)
                out_of_order |= {later for earlier, later in pairwise(numbers) if later <= earlier}
            newest = set(log[-self._length :])

            def elements(numbers: set[int]) -> tuple[Hashable, ...]:
                return tuple(self._elements[number] for number in sorted(numbers))

            return RetentionResult(
                messages=len(log),
                replays=len(self._replays),
                replayed=sum(len(numbers) for numbers, _, _ in self._replays),
                changed=tuple(self._changed),
                skipped=elements(skipped),
                out_of_order=elements(out_of_order),
                dropped=elements(newest - kept),
                surplus=elements(kept - newest),
            )


def _number_of(message_id: str) -> int:
    return int(message_id.split("-")[1])
