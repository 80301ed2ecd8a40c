"""Mutants of reassignments: each necessary rule for moving the replicas of a partition, disabled."""

from collections.abc import Callable, Iterator
from typing import Any, Final

from gimmal.cluster.meta import rows
from gimmal.cluster.meta.rows import min_in_sync
from gimmal.cluster.table import PartitionRow, Table
from gimmal.replication import replica_manager
from gimmal.replication.replica_manager import AbandonedProposals, ReplicaManager
from gimmal.types import Incarnation, Instant
from tests.harness.replicas import replica_group_with_meta
from tests.sim.mutants.mutant import Mutant
from tests.sim.replication import node, row_checks


def _completes_with(is_enough: Callable[[PartitionRow, int], bool]) -> Callable[[Any], Any]:
    """End a reassignment with other conditions on the number of in-sync replicas that stay."""

    def may_complete(row: PartitionRow) -> bool:
        in_sync = [member.name for member in row.in_sync]
        stay = sum(name in in_sync for name in row.target)
        return row.leader in row.target and all(name in in_sync for name in row.adding) and is_enough(row, stay)

    return lambda _: may_complete


def _least_of_target(row: PartitionRow, count: int) -> bool:
    return count >= min_in_sync(row._replace(replicas=row.target))


def _whoever_leads(original: Any) -> Any:
    """End a reassignment although it removes the leader, without a leadership transfer."""
    return lambda row: original(row._replace(leader=next(iter(row.target), None)))


def _without_departed(original: Any) -> Any:
    return lambda row, names, departed: original(row, names, frozenset())


def _not_settled(original: Any) -> Any:
    """Keep the ELR of before: the ISR may have its minimal size only because fewer replicas are assigned now."""

    def completed(row: PartitionRow) -> PartitionRow:
        changed: PartitionRow = original(row)
        if changed is row:
            return row
        return changed._replace(eligible=tuple(member for member in row.eligible if member.name in changed.replicas))

    return completed


def _dropped_early(original: Any) -> Any:
    """Take a replica for unassigned as soon as the row lists it in `removing`."""

    def partition_states(table: Table, me: Incarnation, before: Table | None) -> Iterator[tuple[int, Any]]:
        for partition, state in original(table, me, before):
            is_removed = me.name in table.partitions[partition].removing
            if not is_removed:
                yield partition, state
            elif before is not None and me.name in before.partitions[partition].assigned:
                yield partition, None

    return partition_states


def _kept(_: Any) -> Any:
    """Keep a replica that leads, like one that follows."""

    def unassign(manager: ReplicaManager, partition: int, now: Instant) -> list[AbandonedProposals]:
        manager._may_have_work = True
        manager.unassigned[partition] = now.seconds + replica_manager.DELETE_AFTER_S
        return []

    return unassign


REASSIGNMENTS: Final = (
    Mutant(
        "reassignment completed without a quorum",
        ((rows, "_may_complete", _completes_with(lambda row, count: count > 0)),),
        "replication_move_quorum",
    ),
    Mutant(
        "reassignment completed with fewer in-sync replicas",
        ((rows, "_may_complete", _completes_with(_least_of_target)),),
        "replication_move_fewer",
    ),
    Mutant(
        "reassignment removes the leader",
        ((rows, "_may_complete", _whoever_leads),),
        "replication_move",
    ),
    Mutant(
        "replica returns in the same epoch",
        ((rows, "reassigned", _without_departed), (row_checks, "check_returning", lambda _: lambda *_: None)),
        "replication_move_return",
    ),
    Mutant("ELR kept after a reassignment", ((rows, "completed", _not_settled),), "replication_move_settled"),
    Mutant(
        "replica deleted before it is replaced",
        ((node, "partition_states", _dropped_early), (replica_group_with_meta, "partition_states", _dropped_early)),
        "replication_move",
    ),
    Mutant(
        "needed replica dropped",
        ((rows, "_may_drop", lambda _: lambda *_: True),),
        "replication_move_needed",
        is_rare=True,
    ),
    Mutant(
        "removed leader keeps its replica", ((ReplicaManager, "unassign", _kept),), "replication_move", is_rare=True
    ),
)
