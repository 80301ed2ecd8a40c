"""The capacity check of rebalancing: whether a node has the memory for another replica, by the sizes of partitions.

Partitions can differ widely in size, because a queue lives in one. So each node reports its limits, and the kept
data of the partitions that it leads. Cache does not count, because a node can evict it.

A node is charged for each replica from the moment at which it is assigned until it is removed. So moves that are
in progress cannot claim the same room twice.
"""

from collections import Counter
from collections.abc import Collection
from math import inf
from typing import Final

from gimmal.cluster.table import Table
from gimmal.wire.peer_messages import SizeReport

_FULL_PERCENT: Final = 90
_FULL_IF_NEEDED_PERCENT: Final = 95
_FULLEST_PERCENT: Final = 115
"""How far a move may fill a node: see the table in `gimmal.node.data.memory`. Among partitions of similar size, repairs
and drains stop at 90 % too, because producers would be refused on all nodes otherwise."""

_UNEVEN_FACTOR: Final = 4


class Sizes:
    """The latest reports, as (keys, bytes): `limits` by node, in which 0 is no limit, and `kept` by partition."""

    def __init__(self) -> None:
        self.limits: dict[str, tuple[int, int]] = {}
        self.kept: dict[int, tuple[int, int]] = {}

    @property
    def are_uneven(self) -> bool:
        """Whether a partition has many more bytes than the mean, as with a backlog."""
        sizes = [size_bytes for _, size_bytes in self.kept.values()]
        return max(sizes, default=0) * len(sizes) > _UNEVEN_FACTOR * sum(sizes)

    def is_limited(self, name: str) -> bool:
        """Return whether a node has reported a limit."""
        return any(self.limits.get(name, ()))

    def on_report(self, name: str, report: SizeReport, table: Table) -> None:
        """Record the report of a node. It counts only for the partitions that the node still leads."""
        self.limits[name] = report.max_entries, report.max_memory_bytes
        for partition, entries, size_bytes in report.partitions:
            if partition < len(table.partitions) and table.partitions[partition].leader == name:
                self.kept[partition] = entries, size_bytes


class Room:
    """The room of all nodes with the replicas of one table, and with those that are added by `take`."""

    def __init__(self, sizes: Sizes, table: Table) -> None:
        self._sizes = sizes
        self._table = table
        self._needed_percent = _FULL_IF_NEEDED_PERCENT if sizes.are_uneven else _FULL_PERCENT
        self._entries: Counter[str] = Counter()
        self._bytes: Counter[str] = Counter()
        self._unknown: dict[str, int] = {}  # by node: one of its partitions whose size is still to be reported
        if any(map(any, sizes.limits.values())):
            for partition, row in enumerate(table.partitions):
                self.take(partition, row.assigned)

    def take(self, partition: int, names: Collection[str]) -> None:
        """Charge nodes for a replica each."""
        entries, size_bytes = self._sizes.kept.get(partition, (0, 0))
        for name in names:
            self._entries[name] += entries
            self._bytes[name] += size_bytes
            if self._is_awaited(partition):
                self._unknown[name] = partition

    def obstacle(self, partition: int, name: str, *, is_needed: bool) -> str:
        """Return why a node cannot get a replica now; else an empty text. A repair or a drain `is_needed`."""
        if name not in self._sizes.limits:
            return f"{name} has not reported its limits yet"
        if self._sizes.is_limited(name) and (name in self._unknown or self._is_awaited(partition)):
            return f"the size of partition {self._unknown.get(name, partition)} is not known yet"
        return self.shortage(partition, name, is_needed=is_needed)

    def shortage(self, partition: int, name: str, *, is_needed: bool) -> str:
        """Return the `obstacle` if a node is known to be too full for a replica; else an empty text."""
        before, after = self._percents(name), self._percents(name, *self._sizes.kept.get(partition, (0, 0)))
        holders = [self._percents(member.name) for member in self._table.partitions[partition].in_sync]
        for setting, percent in after.items():
            fullest = min(_FULLEST_PERCENT, max([holder[setting] for holder in holders], default=0.0))
            if percent > (max(self._needed_percent, fullest, before[setting]) if is_needed else _FULL_PERCENT):
                return (
                    f"{name} is too full for partition {partition}, with which it would use "
                    f"{percent:.0f} % of {setting}; remove data, or raise that limit"
                )
        return ""

    def emptiest(self, partition: int, names: Collection[str]) -> str:
        """Return the emptiest of some nodes that can get a needed replica now; empty if none can."""
        fitting = [name for name in names if not self.obstacle(partition, name, is_needed=True)]
        return min(fitting, key=lambda name: (max(self._percents(name).values()), name), default="")

    def _percents(self, name: str, entries: int = 0, size_bytes: int = 0) -> dict[str, float]:
        """Return how much of each limit a node would use with this much more data, by the name of the setting."""
        max_entries, max_bytes = self._sizes.limits.get(name, (0, 0))
        return {
            "max_memory": 100 * (self._bytes[name] + size_bytes) / (max_bytes or inf),
            "max_entries": 100 * (self._entries[name] + entries) / (max_entries or inf),
        }

    def _is_awaited(self, partition: int) -> bool:
        """Return whether a size is unknown, and has a leader to report it."""
        return partition not in self._sizes.kept and self._table.partitions[partition].leader is not None
