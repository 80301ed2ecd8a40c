"""Checks that a history is linearizable: each operation takes effect at one instant between its start and its end.

Each key is checked separately. All keys must be absent before their first recorded operation. The cost can double with
each concurrent operation on a key. A search that exceeds `max_steps` leaves its key undecided, which is not a pass.

`search` defines correct results of one key, prepares its events, and looks for a valid order.

Sources: M. Herlihy and J. Wing, "Linearizability: A Correctness Condition for Concurrent Objects", ACM TOPLAS 12
(1990). A. Horn and D. Kroening, "Faster Linearizability Checking via P-Compositionality", FORTE 2015.
"""

import math
from collections.abc import Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from gimmal.testing import ConsistencyViolation
from tests.checkers.history import History, Row
from tests.checkers.search import BUSY, START, Configuration, Search, Timeline, Undecided

STEPS_MAX: Final = 1_000_000
_WINDOW_MAX: Final = 12
_EARLIER_MAX: Final = 3
_OPEN_SHOWN_MAX: Final = 8
_VIOLATIONS_SHOWN_MAX: Final = 3


@dataclass(frozen=True)
class KeyViolation:
    """A key whose history is not linearizable: no order of its operations explains all results up to that of `culprit`.

    - `window`: the operations that show it: those since the key was last idle, or only those concurrent with `culprit`
      if that would be too many.
    - `possible`: the values that the key could have before the window (None: absent); empty if unknown.
    - `earlier`: the last operations before the window.
    - `unknown`: writes with an unknown outcome that began before the end of the window.
    """

    key: Hashable
    culprit: Row
    window: tuple[Row, ...]
    possible: tuple[Hashable, ...]
    earlier: tuple[Row, ...]
    unknown: tuple[Row, ...]

    def __str__(self) -> str:
        lines = [f"key {self.key!r}: no order of its operations explains this result: {_line(self.culprit).strip()}"]
        if self.earlier:
            lines += ["  last operations before:", *map(_line, self.earlier)]
        if self.possible:
            values = ("no value" if value is None else repr(value) for value in self.possible)
            lines.append(f"  then the key had {' or '.join(values)}; operations since:")
        else:
            lines.append("  the value of the key at this point is unknown; operations since:")
        lines += map(_line, self.window)
        if self.unknown:
            lines += ["  writes with an unknown outcome:", *map(_line, self.unknown[-_OPEN_SHOWN_MAX:])]
            if len(self.unknown) > _OPEN_SHOWN_MAX:
                lines.append(f"    ... and {len(self.unknown) - _OPEN_SHOWN_MAX} earlier ones")
        return "\n".join(lines)


@dataclass(frozen=True)
class Linearizability:
    """The result of `check_linearizability`: all is well if there are no violations and no undecided keys."""

    operations: int
    keys: int
    violations: tuple[KeyViolation, ...]
    undecided: tuple[Hashable, ...]

    def raise_if_wrong(self) -> None:
        """Return if every key's history is linearizable.

        Raises:
            ConsistencyViolation: the history of a key is not linearizable; the message shows why.
            Undecided: the search for a key reached `max_steps`.
        """
        if self.violations:
            shown = "\n".join(map(str, self.violations[:_VIOLATIONS_SHOWN_MAX]))
            count = f"{len(self.violations)} of {self.keys} keys are not linearizable"
            raise ConsistencyViolation(f"{count} ({self.operations} operations)\n{shown}")
        if self.undecided:
            keys = ", ".join(map(repr, self.undecided[:_OPEN_SHOWN_MAX]))
            raise Undecided(
                f"the check of {len(self.undecided)} of {self.keys} keys reached max_steps: {keys}. Raise max_steps, "
                "or run fewer concurrent operations per key"
            )


def check_linearizability(history: History, *, max_steps: int = STEPS_MAX) -> Linearizability:
    """Check whether the history of every key is linearizable.

    `max_steps` limits the search for each key, in configurations beyond one per event. One million take 5 to 20 seconds
    and about 300 MB.

    Linearizable means that each operation took effect at one instant between its start and its end. An operation with
    an unknown outcome can take effect at any later time, or never. Each key must be absent before its first operation.
    The checker knows neither expiry nor eviction. Its steps rise with the concurrent and open operations on a key.
    """
    violations = []
    undecided = []
    by_key = history.by_key()
    for key, tokens in by_key.items():
        timeline = Timeline(history, tokens)
        try:
            failure = _first_failure(timeline, max_steps)
            if failure is not None:
                violations.append(_explain(history, key, timeline, failure, max_steps))
        except Undecided:
            undecided.append(key)
    return Linearizability(len(history), len(by_key), tuple(violations), tuple(undecided))


class _Failure(NamedTuple):
    """The first event that no order explains, and a configuration from which the search can continue."""

    at: int
    settled: Configuration


def _first_failure(timeline: Timeline, max_steps: int) -> _Failure | None:
    """Return the first event up to which no valid order exists, or None."""
    unwritten_read = timeline.first_unwritten_read()
    end = len(timeline.events) if unwritten_read is None else unwritten_read
    search = Search(timeline, max_steps, end)
    try:
        if search.succeeds():
            return None if unwritten_read is None else _Failure(unwritten_read, search.settled)
    except Undecided:
        if unwritten_read is None:
            raise
        return _Failure(unwritten_read, search.settled)
    # The search looks ahead, so it may fail earlier than the first event that shows the violation: find that one.
    passed, failed, stride = search.furthest, end, 1
    with suppress(Undecided):  # the window is then longer than necessary
        while failed - passed > 1:
            until = min(passed + stride, (passed + failed) // 2)
            if Search(timeline, max_steps, until, search.settled).succeeds():
                passed = until
                stride *= 2
            else:
                failed = until
    return _Failure(failed - 1, search.settled)


def _explain(history: History, key: Hashable, timeline: Timeline, failure: _Failure, max_steps: int) -> KeyViolation:
    """Describe a failure."""
    failed_at, settled = failure
    culprit = ~timeline.events[failed_at]
    begun_at = timeline.events.index(culprit, 0, failed_at)
    start = begun_at
    while start and timeline.rest_at[start - 1] == BUSY:
        start -= 1
    if failed_at - start > 2 * _WINDOW_MAX:
        start = begun_at
    before, during = timeline.events[:start], timeline.events[start : failed_at + 1]
    known = [number for number in range(len(timeline.tokens)) if not timeline.is_open[number]]
    ended = {~event for event in before if event < 0}
    begun = {event for event in (*before, *during) if event >= 0}
    earlier = [~event for event in before if event < 0][-_EARLIER_MAX:]
    unknown = [number for number in range(len(timeline.tokens)) if timeline.is_open[number] and number in begun]
    try:
        states = Search(timeline, max_steps, start, settled if settled[0] <= start else START).last_states()
    except Undecided:
        states = []

    def rows(numbers: Iterable[int]) -> tuple[Row, ...]:
        return tuple(history.row(timeline.tokens[number]) for number in numbers)

    return KeyViolation(
        key,
        history.row(timeline.tokens[culprit]),
        rows(number for number in known if number in begun and number not in ended),
        tuple(dict.fromkeys(value for value, _ in states)),
        rows(earlier),
        rows(unknown),
    )


def _line(row: Row) -> str:
    until = f"{row.ended_at:.6f}" if row.ended_at < math.inf else "open"
    result = f" -> {row.result!r}" if row.ended_at < math.inf else ""
    return f"    {row.begun_at:.6f} to {until}  {row.client}: {row.operation}{result}"
