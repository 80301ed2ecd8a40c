"""Invariants of cluster tables and of node identities, checked all the time.

- A version identifies one table on all nodes. Incarnations, epochs and row versions never decrease between versions.
  This is transitive, so only neighbouring versions are compared.
- On each process the table version never decreases, and the cluster never changes.
- One incarnation per name: no two processes have the same (name, incarnation), in a table or by their own state.
- One leader per partition and epoch.
- One bootstrap creates one cluster. Only a node in memory that bootstraps alone may create another one later.
- Only an operator reduces the voters to one.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from gimmal.cluster.table import ALIVE, NodeRow, PartitionRow, Table
from tests.sim.cluster.host import HOME, SECOND
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable

    from tests.sim.cluster.host import Host
    from tests.sim.cluster.subject import Identity

NO_SECOND_CLUSTER: Final = "nodes with disks form no second cluster"


class TableHistory:
    """All observed tables of one cluster."""

    def __init__(self) -> None:
        self.newest: Table | None = None
        self.versions: list[int] = []
        self.table_by_version: dict[int, Table] = {}
        self.uuid_by_incarnation: dict[tuple[str, int], bytes] = {}
        self.leader_by_epoch: dict[tuple[int, int], str | None] = {}


class TableChecks:
    """Checks the tables of all clusters, by cluster id."""

    def __init__(self, counts: "Counter[str]") -> None:
        self._counts = counts
        self._histories: dict[bytes, TableHistory] = {}
        self.cluster_by_group: dict[str, bytes] = {}
        self.on_newest: Callable[[Table, Table], None] = lambda earlier, later: None
        self._with_members: dict[bytes, None] = {}  # clusters with a registered node

    def history(self, cluster: bytes) -> TableHistory:
        history = self._histories.get(cluster)
        if history is None:
            history = self._histories[cluster] = TableHistory()
        return history

    def newest(self, group: str) -> Table | None:
        """Return the newest table of the cluster that a group of machines has formed."""
        cluster = self.cluster_by_group.get(group)
        return self.history(cluster).newest if cluster else None

    def newest_of(self, cluster: bytes) -> Table | None:
        """Return the newest table of a cluster."""
        history = self._histories.get(cluster)
        return history.newest if history is not None else None

    def has_members(self, group: str) -> bool:
        """Return whether a node was registered in the cluster of a group of machines."""
        return self.cluster_by_group.get(group) in self._with_members

    def on_created(self, host: "Host", table: Table) -> None:
        """Check the first table of a cluster, in the turn in which a process has created it."""
        names = [row.name for row in table.nodes if row.stores_replicas]
        if names and host.group == HOME and self.has_members(HOME):
            raise Violation(NO_SECOND_CLUSTER, f"{host.name} has created {table.cluster.hex()} with {', '.join(names)}")

    # -- identities -------------------------------------------------------------------------------------------

    def on_identity(self, host: "Host", identity: "Identity") -> None:
        """Check the identity that a process has taken."""
        before, host.identity = host.identity, identity
        if before.incarnation and identity.cluster != before.cluster:
            raise Violation(
                "registered nodes keep their cluster", f"{host.name} has left cluster {before.cluster.hex()}"
            )
        if host.group.startswith(SECOND) and host.group != SECOND + identity.cluster.hex():
            host.group = HOME  # it was never registered there
        if not identity.cluster:
            return
        ours = self.cluster_by_group.get(host.group, b"")
        # A bootstrap without a leader may be followed by another one. It outlives a lone first node if the others
        # have a majority: there are three voters, or that node is no longer one of them.
        first = self.newest_of(ours)
        outlives = (
            first is not None and _has_majority_without(first, host.name) and self._is_second(host, identity.cluster)
        )
        if ours not in self._with_members and not outlives:
            self.cluster_by_group[host.group] = ours = identity.cluster
        if identity.incarnation:
            self._with_members[identity.cluster] = None
        if ours != identity.cluster and host.group == HOME and self._is_second(host, identity.cluster):
            self._counts["second_clusters_entered"] += 1
            host.group = SECOND + identity.cluster.hex()
            self.cluster_by_group[host.group] = ours = identity.cluster
        if ours != identity.cluster:
            raise Violation(
                "one cluster per bootstrap",
                f"{host.name} belongs to cluster {identity.cluster.hex()}, other nodes to {ours.hex()}",
            )
        if identity.incarnation:
            self._check_unique(self.history(identity.cluster), (host.name, identity.incarnation), host.uuid, "uses it")

    def _is_second(self, host: "Host", cluster: bytes) -> bool:
        """Return whether a node that bootstraps alone has created this cluster."""
        return host.settings.expect == 1 or SECOND + cluster.hex() in self.cluster_by_group

    def _check_unique(self, history: TableHistory, node_incarnation: tuple[str, int], uuid: bytes, how: str) -> None:
        earlier = history.uuid_by_incarnation.setdefault(node_incarnation, uuid)
        if earlier != uuid:
            name, incarnation = node_incarnation
            raise Violation(
                "one incarnation per name",
                f"{name} {incarnation} was process {earlier.hex()[:8]}, and now {uuid.hex()[:8]} {how}",
            )

    # -- tables -----------------------------------------------------------------------------------------------

    def on_table(self, host: "Host", table: Table | None) -> None:
        """Check the new table of a process."""
        before, host.table = host.table, table
        if table is None:
            if before is not None and host.identity.cluster:  # an unregistered node may join another cluster
                raise Violation("table version is monotonic", f"{host.name} lost its table of version {before.version}")
            return
        if before is not None and (before.cluster != table.cluster or table.version < before.version):
            raise Violation(
                "table version is monotonic",
                f"{host.name} went from version {before.version} of cluster {before.cluster.hex()} to "
                f"{table.version} of {table.cluster.hex()}",
            )
        history = self.history(table.cluster)
        known = history.table_by_version.get(table.version)
        if known is None:
            self._insert(history, table)
        elif known is not table and known != table:
            raise Violation(
                "one version, one table", f"version {table.version} at {host.name}: {_difference(known, table)}"
            )

    def _insert(self, history: TableHistory, table: Table) -> None:
        place = bisect_left(history.versions, table.version)
        if place:
            earlier = history.table_by_version[history.versions[place - 1]]
            check_order(earlier, table)
            if place == len(history.versions):
                self._count_changes(earlier, table)
                _check_voters(history, earlier, table)
                self.on_newest(earlier, table)
        if place < len(history.versions):
            check_order(table, history.table_by_version[history.versions[place]])
        else:
            history.newest = table
        history.versions.insert(place, table.version)
        history.table_by_version[table.version] = table
        self._counts["table_changes"] += 1
        for row in table.nodes:
            self._check_unique(history, (row.name, row.incarnation), row.uuid, "is registered")
        for number, partition in enumerate(table.partitions):
            leader = history.leader_by_epoch.setdefault((number, partition.epoch), partition.leader)
            if leader != partition.leader:
                raise Violation(
                    "one leader per epoch",
                    f"partition {number} in epoch {partition.epoch} is led by {leader} and by {partition.leader}",
                )

    def _count_changes(self, earlier: Table, later: Table) -> None:
        counts = self._counts
        for row in later.nodes:
            before = earlier.node(row.name)
            if before is None:
                counts["joins"] += 1
            elif before.incarnation != row.incarnation:
                counts["registrations"] += 1
            elif before.status != row.status:
                counts["unfences" if row.status == ALIVE else "fences"] += 1
        if earlier.voters != later.voters:
            counts["voter_changes"] += 1
        if any(old.in_sync != new.in_sync for old, new in zip(earlier.partitions, later.partitions, strict=True)):
            counts["in_sync_changes"] += 1


def _check_voters(history: TableHistory, earlier: Table, later: Table) -> None:
    """Check that only an operator reduces the voters to one."""
    if not len(later.voters) == 1 < len(earlier.voters):
        return
    tables = [*history.table_by_version.values(), later]
    is_drained = any(not row.assigned_weight for table in tables for row in table.nodes)
    if not is_drained and any(len(table.voters) >= 3 for table in tables):
        raise Violation("a failure leaves three voters", f"version {later.version}: {later.voters} of {earlier.voters}")


def check_order(earlier: Table, later: Table) -> None:
    """Check that no incarnation, epoch or version is lower in the later of two tables of one cluster."""
    where = f"from version {earlier.version} to {later.version}"
    for row in earlier.nodes:
        after = later.node(row.name)
        if after is not None:
            _check_node(row, after, where)
        elif later.removed_at <= earlier.version:
            raise Violation("removed rows are counted", f"{where} the row of {row.name} was removed")
    if len(earlier.partitions) != len(later.partitions):
        raise Violation("partitions are never removed", f"{where} the number of partitions changed")
    for number, (old, new) in enumerate(zip(earlier.partitions, later.partitions, strict=True)):
        if old is not new:
            _check_partition(number, old, new, where)


def _check_node(old: NodeRow, new: NodeRow, where: str) -> None:
    if new.incarnation < old.incarnation:
        raise Violation(
            "incarnations are monotonic", f"{where} {old.name} went from {old.incarnation} to {new.incarnation}"
        )
    if new.incarnation == old.incarnation and new.uuid != old.uuid:
        raise Violation(
            "one incarnation per name", f"{where} incarnation {new.incarnation} of {old.name} has another process"
        )


def _check_partition(number: int, old: PartitionRow, new: PartitionRow, where: str) -> None:
    if new.epoch < old.epoch or new.version < old.version or new.reset_epoch < old.reset_epoch:
        raise Violation("epochs and versions are monotonic", f"{where} partition {number}: {old} became {new}")
    if new.epoch == old.epoch and new.leader != old.leader:
        raise Violation("one leader per epoch", f"{where} partition {number}: {old} became {new}")
    if new.version == old.version and new._replace(changed_at=old.changed_at) != old:
        raise Violation("one version, one row", f"{where} partition {number}: {old} became {new}")


def _difference(one: Table, other: Table) -> str:
    for name in ("cluster", "voters", "nodes", "partitions"):
        mine, theirs = getattr(one, name), getattr(other, name)
        if mine != theirs:
            return f"{name} differ: {mine} and {theirs}"
    return "unknown difference"


def _has_majority_without(table: Table, name: str) -> bool:
    others = [row for row in table.nodes if row.name != name and row.voter in table.voters]
    return 2 * len(others) > len(table.voters)
