"""Finds gaps in writes that no fault explains: most nodes were connected, and yet a partition accepted no writes.

A cluster needs some time to react to a fault. So a gap is divided at the start and end of each fault. A part counts if
three of five nodes run and are connected, and two of the partition's three replicas are among them. The longest such
part is reported. It may still have a reason, which the logs show: the loss of two of three voters, or more often a
restarted node that is still reading its log. A crash counts only until the new process starts.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise, product
from typing import Final, NamedTuple

from tests.integration.faults.plan import Kind

_MAJORITY: Final = 3
_COPIES: Final = 2


class FaultInterval(NamedTuple):
    """An injected fault, with its times by `time.monotonic`."""

    kind: Kind
    nodes: tuple[str, ...]
    began_at: float
    ended_at: float

    def __str__(self) -> str:
        return f"{self.kind} {' '.join(self.nodes)}"


class Placement(NamedTuple):
    """The replicas of each partition, and when they were seen."""

    seen_at: float
    replicas: Sequence[Sequence[str]]


def unexplained_s(
    began_at: float, ended_at: float, intervals: Sequence[FaultInterval], names: Sequence[str], replicas: Sequence[str]
) -> float:
    """Return the longest part of a gap without a change of faults in which the partition could accept writes."""
    moments = {began_at, ended_at}
    for interval in intervals:
        moments |= {at for at in (interval.began_at, interval.ended_at) if began_at < at < ended_at}
    longest = 0.0
    for start, end in pairwise(sorted(moments)):
        active = [interval for interval in intervals if interval.began_at <= start and interval.ended_at >= end]
        if any(
            len(group) >= _MAJORITY and len(group & set(replicas)) >= _COPIES for group in _connected(active, names)
        ):
            longest = max(longest, end - start)
    return longest


def _connected(active: Sequence[FaultInterval], names: Sequence[str]) -> Iterator[set[str]]:
    """Yield groups of nodes that run and are connected at full speed."""
    well = set(names)
    sides: list[tuple[set[str], set[str]]] = []
    for interval in active:
        if interval.kind in (Kind.CUT, Kind.CUT_ONE_WAY):
            sides.append((set(interval.nodes), set(names) - set(interval.nodes)))
        else:
            well -= set(interval.nodes)
    for choice in product(*sides):
        yield well.intersection(*choice)
