"""Test checkers that find lost or duplicate writes: they compare a counter or a set with the confirmed operations.

Their cost grows linearly, so they can check any number of concurrent operations. Use `leave_open` for
operations whose outcome is unknown. Ledgers are thread-safe.
"""

from array import array
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from threading import Lock
from typing import Final

from gimmal.errors import InvalidArgument
from gimmal.testing.checkers.violation import ConsistencyViolation

_SHOWN_MAX: Final = 8


@dataclass(frozen=True)
class CounterResult:
    """The result of `CounterLedger.check`.

    - `least`, `most`: the lowest and the highest value that `final` may have, given the recorded increments.
    - `lost`: by how much `final` is too low. `phantoms`: by how much it is too high.
    - `duplicates`: returned totals that show that two calls were counted as the same increment.
    - `impossible`: returned totals that the counter cannot have had.
    - `backwards`: pairs of totals where the second increment began after the first had returned, but did not return a
      higher total.
    """

    final: int
    least: int
    most: int
    lost: int
    phantoms: int
    duplicates: tuple[int, ...]
    impossible: tuple[int, ...]
    backwards: tuple[tuple[int, int], ...]

    def raise_if_wrong(self) -> None:
        """Fail the test if the check has found a violation.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            f"the counter is {self.final}; the recorded increments allow {self.least} to {self.most}",
            {
                "lost increments": self.lost,
                "increments that were never requested": self.phantoms,
                "returned totals that include the same increment twice": self.duplicates,
                "returned totals that the counter cannot have had": self.impossible,
                "later increments that returned no higher total": self.backwards,
            },
        )


class CounterLedger:
    """Checks that a counter has every confirmed increment, and none twice.

    Record each increment, and call `check` with the final value. The counter begins at `start`, and each increment is
    at least 1. All times are seconds from the same monotonic clock.

    Example:
        ```python
        import time

        from gimmal.testing import CounterLedger

        ledger, begun_at = CounterLedger(), time.monotonic()
        ledger.acknowledge(db.incr("hits"), begun_at, time.monotonic())
        ledger.check(db.get("hits")).raise_if_wrong()
        ```
    """

    def __init__(self, start: int = 0) -> None:
        self._lock = Lock()
        self._start = start
        self._totals = array("q")
        self._amounts = array("q")
        self._begun_at = array("d")
        self._ended_at = array("d")
        self._open = 0

    def acknowledge(self, total: int, begun_at: float, ended_at: float, amount: int = 1) -> None:
        """Record an increment that returned the new total.

        Raises:
            InvalidArgument: the amount is less than 1.
        """
        _check_amount(amount)
        with self._lock:
            self._totals.append(total)
            self._amounts.append(amount)
            self._begun_at.append(begun_at)
            self._ended_at.append(ended_at)

    def leave_open(self, amount: int = 1) -> None:
        """Record an increment whose outcome is unknown.

        Raises:
            InvalidArgument: the amount is less than 1.
        """
        _check_amount(amount)
        with self._lock:
            self._open += amount

    def check(self, final: int) -> CounterResult:
        """Compare the records with the final value. Call it when no increment can still be applied."""
        least = self._start + sum(self._amounts)
        most = least + self._open
        taken = self._start
        duplicates: list[int] = []
        impossible: list[int] = []
        for total, amount in sorted(zip(self._totals, self._amounts, strict=True)):
            if total - amount < self._start or total > max(final, least):
                impossible.append(total)
            elif total - amount < taken:
                duplicates.append(total)
            taken = max(taken, total)
        return CounterResult(
            final,
            least,
            most,
            lost=max(0, least - final),
            phantoms=max(0, final - most),
            duplicates=tuple(dict.fromkeys(duplicates)),
            impossible=tuple(dict.fromkeys(impossible)),
            backwards=self._backwards(),
        )

    def _backwards(self) -> tuple[tuple[int, int], ...]:
        """Compare each total with the highest one that was returned before its increment began."""
        count = len(self._totals)
        by_end = sorted(range(count), key=self._ended_at.__getitem__)
        by_begin = sorted(range(count), key=self._begun_at.__getitem__)
        found: list[tuple[int, int]] = []
        highest: int | None = None
        position = 0
        for number in by_begin:
            while position < count and self._ended_at[by_end[position]] < self._begun_at[number]:
                total = self._totals[by_end[position]]
                highest = total if highest is None else max(highest, total)
                position += 1
            if highest is not None and self._totals[number] <= highest:
                found.append((highest, self._totals[number]))
        return tuple(found)


@dataclass(frozen=True)
class SetResult:
    """The result of `SetLedger.check`.

    - `elements`: number of elements in the store.
    - `lost`: confirmed elements that are missing.
    - `phantoms`: elements that were never written.
    - `undead`: elements that exist although every attempt to write them was refused.
    - `duplicates`: elements that exist more than once.
    """

    elements: int
    lost: tuple[Hashable, ...]
    phantoms: tuple[Hashable, ...]
    undead: tuple[Hashable, ...]
    duplicates: tuple[Hashable, ...]

    def raise_if_wrong(self) -> None:
        """Fail the test if the check has found a violation.

        Raises:
            ConsistencyViolation: the message lists the violations.
        """
        raise_for(
            f"the set has {self.elements} elements",
            {
                "confirmed but missing": self.lost,
                "present but never written": self.phantoms,
                "present although refused": self.undead,
                "present more than once": self.duplicates,
            },
        )


class SetLedger:
    """Checks that nothing is lost or invented among elements that are written once, such as keys set with `nx`.

    The elements must never be removed. If you record several attempts to write one, a confirmed attempt counts
    before one with an unknown outcome, and that before a refused one.

    Example:
        ```python
        from gimmal.testing import SetLedger

        ledger = SetLedger()
        db.set("order:7", "paid", nx=True)
        ledger.acknowledge("order:7")
        ledger.check(db.scan("order:")).raise_if_wrong()
        ```
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._acknowledged: dict[Hashable, None] = {}
        self._open: set[Hashable] = set()
        self._refused: set[Hashable] = set()

    def acknowledge(self, element: Hashable) -> None:
        """Record that an element was written."""
        with self._lock:
            self._acknowledged[element] = None

    def leave_open(self, element: Hashable) -> None:
        """Record that it is unknown whether an element was written."""
        with self._lock:
            self._open.add(element)

    def refuse(self, element: Hashable) -> None:
        """Record that an element was certainly not written."""
        with self._lock:
            self._refused.add(element)

    def check(self, elements: Iterable[Hashable]) -> SetResult:
        """Compare the records with the elements in the store at the end."""
        counts = Counter(elements)
        unasked = [element for element in counts if element not in self._acknowledged and element not in self._open]
        return SetResult(
            counts.total(),
            tuple(element for element in self._acknowledged if element not in counts),
            tuple(element for element in unasked if element not in self._refused),
            tuple(element for element in unasked if element in self._refused),
            tuple(element for element, count in counts.items() if count > 1),
        )


def _check_amount(amount: int) -> None:
    if amount < 1:
        raise InvalidArgument(f"a counter ledger records increments by 1 or more, not by {amount}")


def raise_for(summary: str, findings: Mapping[str, int | tuple[object, ...]]) -> None:
    """Raise a `ConsistencyViolation` that lists all findings, if there are any."""
    lines = [f"  {what}: {_shown(found)}" for what, found in findings.items() if found]
    if lines:
        raise ConsistencyViolation("\n".join([summary, *lines]))


def _shown(found: int | tuple[object, ...]) -> str:
    if isinstance(found, int):
        return str(found)
    more = f", and {len(found) - _SHOWN_MAX} more" if len(found) > _SHOWN_MAX else ""
    return f"{len(found)}: " + ", ".join(map(repr, found[:_SHOWN_MAX])) + more
