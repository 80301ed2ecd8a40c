"""Tells replication what the cluster table means for this node: converts its partitions' rows to `PartitionState`."""

from collections.abc import Iterable, Iterator

from gimmal.cluster.table import ALIVE, PartitionRow, Table
from gimmal.replication.leader_state import PartitionState
from gimmal.types import Incarnation


def partition_states(
    table: Table, me: Incarnation, before: Table | None
) -> Iterator[tuple[int, PartitionState | None]]:
    """Yield (partition, state) for the partitions of the node `me` that differ between `before` and `table`.

    `before` is the previous cluster table. If it is None, all partitions of the node are yielded. The state is None if
    the partition is not assigned to the node any more. A partition counts as changed if its own row has changed, or the
    row of a node that is assigned to it.
    """
    since = before.version if before is not None else 0
    alive = _alive_incarnations(table)
    changed = frozenset(row.name for row in table.nodes if row.changed_at > since)
    for number, row in enumerate(table.partitions):
        if row.changed_at <= since and (not changed or changed.isdisjoint(row.assigned)):
            continue
        if me.name in row.assigned:
            yield number, partition_state(row, alive, table.first_number)
        elif before is not None and me.name in before.partitions[number].assigned:
            yield number, None


def unassigned_states(table: Table, me: Incarnation, partitions: Iterable[int]) -> Iterator[tuple[int, PartitionState]]:
    """Yield (partition, state) for each of `partitions` that the table does not assign to the node `me`."""
    alive = _alive_incarnations(table)
    for number in partitions:
        if number < len(table.partitions) and me.name not in table.partitions[number].assigned:
            yield number, partition_state(table.partitions[number], alive, table.first_number)


def _alive_incarnations(table: Table) -> dict[str, Incarnation]:
    return {row.name: Incarnation(row.name, row.incarnation) for row in table.nodes if row.status == ALIVE}


def partition_state(row: PartitionRow, alive: dict[str, Incarnation], first_number: int = 0) -> PartitionState:
    """Convert a partition's table row to a `PartitionState`.

    `alive` has the nodes that are not fenced, by name. `first_number` is `Table.first_number`: the versions and ids
    that the partition creates begin above this number.
    """
    assigned = tuple(alive[name] for name in row.assigned if name in alive)
    leader = next((member for member in row.in_sync if member.name == row.leader), None)
    needs_whole_target = len(row.removing) > len(row.adding) or (row.is_moving and len(row.target) <= 2)
    return PartitionState(
        epoch=row.epoch,
        version=row.version,
        leader=leader,
        assigned=assigned,
        in_sync=row.in_sync,
        min_in_sync=len(row.replicas) // 2 + 1,
        reset_epoch=row.reset_epoch,
        survivor=row.survivor,
        is_under_replicated=len(row.in_sync) < len(row.replicas),
        first_number=first_number,
        awaited=row.target if needs_whole_target else row.adding,
    )
