"""Decides whether a node has room for a replica, by the sizes of the partitions.

Partitions can differ widely in size, because a queue lives in one. So from feature level 2 on, each node reports its
limits, and the kept data of the partitions that it leads. Cache does not count, because a node can evict it.

A node is charged for each replica from the moment at which it is assigned until it is removed. So moves that are
under way cannot claim the same room twice.
"""

from collections import Counter
from collections.abc import Collection
from typing import Final

from gimmal.cluster.table import Table
from gimmal.wire.peer_messages import SIZE_REPORT_LEVEL, SizeReport

_FULL_PERCENT: Final = 90
_FULL_IF_NEEDED_PERCENT: Final = 95
"""How far a move may fill a node. A backlog alone can take 90 %, and a repair or a drain must be able to move it."""

_UNEVEN_FACTOR: Final = 4


class Sizes:
    """The latest reports, as (keys, bytes): `limits` by node, in which 0 is no limit, and `kept` by partition."""

    def __init__(self) -> None:
        self.limits: dict[str, tuple[int, int]] = {}
        self.kept: dict[int, tuple[int, int]] = {}

    @property
    def are_uneven(self) -> bool:
        """Whether a partition has so many more bytes than the mean that the number of replicas says little."""
        sizes = [size_bytes for _, size_bytes in self.kept.values()]
        return max(sizes, default=0) * len(sizes) > _UNEVEN_FACTOR * sum(sizes)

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
        if self._table.level < SIZE_REPORT_LEVEL:
            return ""
        if name not in self._sizes.limits:
            return f"{name} has not reported its limits yet"
        max_entries, max_bytes = self._sizes.limits[name]
        if (max_entries or max_bytes) and (name in self._unknown or self._is_awaited(partition)):
            return f"the size of partition {self._unknown.get(name, partition)} is not known yet"
        entries, size_bytes = self._sizes.kept.get(partition, (0, 0))
        percent = _FULL_IF_NEEDED_PERCENT if is_needed else _FULL_PERCENT
        for setting, limit, used, added in (
            ("max_memory", max_bytes, self._bytes[name], size_bytes),
            ("max_entries", max_entries, self._entries[name], entries),
        ):
            if limit and (added or not is_needed) and 100 * (used + added) > percent * limit:
                return (
                    f"{name} is too full for partition {partition}, with which it would use "
                    f"{100 * (used + added) / limit:.0f} % of {setting}; remove data, or raise that limit"
                )
        return ""

    def _is_awaited(self, partition: int) -> bool:
        """Return whether a size is unknown, and has a leader to report it."""
        return partition not in self._sizes.kept and self._table.partitions[partition].leader is not None
