"""Measures the time without acknowledged writes, by partition and by kind of fault.

The times are only reported, not checked, because they depend on the load of the machine.
"""

from collections.abc import Sequence
from threading import Lock
from typing import Final, NamedTuple

from tests.integration.faults.plan import ALL_KINDS, Kind
from tests.integration.faults.stalls import FaultInterval, Placement, unexplained_s

_REPORTED_FROM_S: Final = 0.5
_AFTERMATH_S: Final = 2.0
STALL_S: Final = 3.5
_SHOWN_MAX: Final = 8


class Gap(NamedTuple):
    """The time between two acknowledged writes to a partition."""

    partition: int
    began_at: float
    ended_at: float

    @property
    def lasted_s(self) -> float:
        return self.ended_at - self.began_at


class Gaps:
    """The gaps of all partitions, with one writer each. `what` describes the measured event, for other uses.

    Times are by `time.monotonic`.
    """

    def __init__(self, what: str = "an acknowledged write of a partition", kinds: tuple[Kind, ...] = ALL_KINDS) -> None:
        self._what = what
        self._kinds = kinds
        self._lock = Lock()
        self._acknowledged_at: dict[int, float] = {}
        self._found: list[Gap] = []

    def acknowledge(self, partition: int, now: float) -> None:
        """Record an acknowledged write."""
        with self._lock:
            before = self._acknowledged_at.get(partition)
            self._acknowledged_at[partition] = now
            if before is not None and now - before >= _REPORTED_FROM_S:
                self._found.append(Gap(partition, before, now))

    def silent_since(self, at: float, partitions: int) -> list[int]:
        """Return the partitions without an acknowledged write after a time."""
        with self._lock:
            return [number for number in range(partitions) if self._acknowledged_at.get(number, at) <= at]

    def text(self, intervals: list[FaultInterval], started_at: float) -> str:
        """Return the longest gap for each kind of fault, and the longest gaps of all with their faults."""
        with self._lock:
            gaps = sorted(self._found, key=lambda gap: -gap.lasted_s)
        lines = [f"longest time without {self._what} (alone: without other faults nearby)"]
        for kind in self._kinds:
            times_s = [self.longest_s(kind, intervals, is_alone=is_alone) for is_alone in (True, False)]
            longest = [f"{longest_s:5.2f} s" if longest_s else "   none" for longest_s in times_s]
            lines.append(f"  {kind:<28} {longest[0]} alone, {longest[1]} with others")
        lines.append("longest of all")
        described: set[str] = set()
        for gap in gaps:
            line = _describe(gap, intervals, started_at)
            names = line.partition(": ")[2]
            if names not in described and len(described) < _SHOWN_MAX:
                described.add(names)
                lines.append(line)
        return "\n".join(lines)

    def longest_s(self, kind: Kind, intervals: list[FaultInterval], *, is_alone: bool) -> float:
        """Return the length of the longest gap near a fault of a kind, alone or not; 0 if there is none."""
        longest = self._longest(kind, intervals, is_alone=is_alone)
        return longest.lasted_s if longest is not None else 0.0

    def longest_alone(self, kind: Kind, intervals: list[FaultInterval], started_at: float) -> str:
        """Describe the longest gap near a fault of a kind without other faults nearby."""
        longest = self._longest(kind, intervals, is_alone=True)
        return _describe(longest, intervals, started_at).strip() if longest is not None else "none"

    def _longest(self, kind: Kind, intervals: list[FaultInterval], *, is_alone: bool) -> Gap | None:
        with self._lock:
            found = [(gap, _near(gap, intervals)) for gap in self._found]
        gaps = [
            gap
            for gap, near in found
            if any(interval.kind is kind for interval in near) and (len(near) == 1 or not is_alone)
        ]
        return max(gaps, key=lambda gap: gap.lasted_s, default=None)

    def stalls(self, intervals: list[FaultInterval], placements: Sequence[Placement], started_at: float) -> str:
        """Describe the gaps in which most nodes were connected and no fault explains the wait.

        Replicas move during a run, so a gap is judged by the last of the `placements` before it.
        """
        if not placements:
            return "the gaps cannot be judged, because the placement of replicas was never seen"
        names = sorted({name for one in placements for holders in one.replicas for name in holders})

        def replicas_at(gap: Gap) -> Sequence[str]:
            earlier = (one for one in reversed(placements) if one.seen_at <= gap.began_at)
            return next(earlier, placements[0]).replicas[gap.partition]

        with self._lock:
            found = [
                (unexplained_s(gap.began_at, gap.ended_at, intervals, names, replicas_at(gap)), gap)
                for gap in self._found
                if gap.lasted_s > STALL_S
            ]
        found = sorted((waited_s, gap) for waited_s, gap in found if waited_s > STALL_S)
        lines = [f"{len(found)} gaps of more than {STALL_S:g} s without a fault that explains them"]
        lines += [
            f"  {waited_s:.2f} s of {_describe(gap, intervals, started_at).strip()}; on {' '.join(replicas_at(gap))}"
            for waited_s, gap in reversed(found[-_SHOWN_MAX:])
        ]
        return "\n".join(lines)


def _describe(gap: Gap, intervals: list[FaultInterval], started_at: float) -> str:
    names = ", ".join(
        f"{interval} ({interval.began_at - gap.began_at:+.1f} to {interval.ended_at - gap.began_at:+.1f} s)"
        for interval in _near(gap, intervals)
    )
    return f"  {gap.lasted_s:5.2f} s from {gap.began_at - started_at:.1f} s on, partition {gap.partition}: {names}"


def _near(gap: Gap, intervals: list[FaultInterval]) -> list[FaultInterval]:
    return [
        interval
        for interval in intervals
        if interval.began_at <= gap.ended_at and interval.ended_at + _AFTERMATH_S >= gap.began_at
    ]
