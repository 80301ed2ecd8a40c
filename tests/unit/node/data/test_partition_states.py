"""The changes of a newer table for the replicas of one node, with the incarnations of other nodes."""

from dataclasses import replace
from typing import Any

import pytest

from gimmal.cluster.table import FENCED, PartitionRow, Table
from gimmal.node.data.partition_states import partition_state, partition_states
from gimmal.replication.leader_state import PartitionState
from gimmal.types import Incarnation
from tests.harness.cluster.tables import static_nodes, static_table, with_node

N1, N2, N3, N4 = (Incarnation(f"n{number}", number) for number in (1, 2, 3, 4))
CLUSTER = bytes(16)


def table_of(*rows: PartitionRow) -> Table:
    table = static_table(CLUSTER, static_nodes("n1", "n2", "n3", "n4"), len(rows))
    return replace(table, partitions=rows)


ON_THREE = PartitionRow("n1", 5, 3, ("n1", "n2", "n3"), (N1, N2), eligible=(), changed_at=1)
ELSEWHERE = PartitionRow("n2", 5, 3, ("n2", "n3", "n4"), (N2, N3), changed_at=1)
TABLE = table_of(ON_THREE, ELSEWHERE)


def state(version: int, *in_sync: Incarnation) -> PartitionState:
    """Return the state of partition 0."""
    return PartitionState(5, version, N1, (N1, N2, N3), in_sync, 2, is_under_replicated=len(in_sync) < 3)


def changed(table: Table, partition: int, **fields: Any) -> Table:
    version = table.version + 1
    rows = list(table.partitions)
    rows[partition] = rows[partition]._replace(version=rows[partition].version + 1, changed_at=version, **fields)
    return replace(table, version=version, partitions=tuple(rows))


def test_the_first_table_returns_all_replicas_of_a_node() -> None:
    assert list(partition_states(TABLE, N1, None)) == [(0, state(3, N1, N2))]
    assert [number for number, _ in partition_states(TABLE, N2, None)] == [0, 1]
    assert [number for number, _ in partition_states(TABLE, Incarnation("n9", 9), None)] == []


def test_a_later_table_returns_changed_replicas() -> None:
    assert list(partition_states(TABLE, N1, TABLE)) == []
    later = changed(TABLE, 0, in_sync=(N1, N2, N3))
    assert list(partition_states(later, N1, TABLE)) == [(0, state(4, N1, N2, N3))]
    assert list(partition_states(later, N4, TABLE)) == []
    assert [number for number, _ in partition_states(changed(later, 1), N2, TABLE)] == [0, 1], (
        "over two versions at once"
    )


def test_an_unassigned_replica_is_returned_once() -> None:
    moved = changed(TABLE, 0, replicas=("n2", "n3", "n4"))
    assert list(partition_states(moved, N1, TABLE)) == [(0, None)]
    assert list(partition_states(changed(moved, 0), N1, moved)) == []


@pytest.mark.parametrize("field", ["replicas", "adding"])
@pytest.mark.parametrize("change", [{"status": FENCED}, {"incarnation": 9}])
def test_a_change_of_a_node_changes_all_rows_that_name_it(field: str, change: dict[str, Any]) -> None:
    holders = {"replicas": ("n1", "n2", "n3", "n4")} if field == "replicas" else {"adding": ("n4",)}
    before = changed(TABLE, 0, **holders)
    ((number, view),) = partition_states(with_node(before, "n4", **change), N1, before)
    assert view is not None
    assert (number, view.version) == (0, 4)
    assert view.assigned == (N1, N2, N3, *((Incarnation("n4", 9),) if "incarnation" in change else ()))


def test_a_change_of_another_node_changes_nothing() -> None:
    assert list(partition_states(with_node(TABLE, "n4", status=FENCED), N1, TABLE)) == []


def test_a_fenced_node_holds_no_replica_although_the_row_names_it() -> None:
    fenced = with_node(TABLE, "n3", status=FENCED)
    ((_, view),) = partition_states(fenced, N1, TABLE)
    assert view is not None
    assert view.assigned == (N1, N2)


def test_a_new_replica_is_held_and_does_not_count_towards_the_minimum() -> None:
    ((_, view),) = partition_states(changed(TABLE, 0, adding=("n4",)), N4, TABLE)
    assert view is not None
    assert (view.assigned, view.min_in_sync) == ((N1, N2, N3, N4), 2)


@pytest.mark.parametrize(("count", "least"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_the_minimum_is_more_than_half_of_the_replicas(count: int, least: int) -> None:
    names = ("n1", "n2", "n3", "n4", "n5")[:count]
    ((_, view),) = partition_states(table_of(ON_THREE._replace(replicas=names)), N1, None)
    assert view is not None
    assert view.min_in_sync == least


def test_the_leader_is_the_incarnation_that_is_in_sync() -> None:
    reborn = with_node(TABLE, "n1", incarnation=9)
    ((_, view),) = partition_states(reborn, N3, TABLE)
    assert view is not None
    assert view.leader == N1, "the row names the incarnation, and the next one does not lead"
    assert view.assigned[0] == Incarnation("n1", 9)
    ((_, view),) = partition_states(changed(TABLE, 0, leader=None), N3, TABLE)
    assert view is not None
    assert view.leader is None


def test_a_leader_that_is_replaced_leads_until_another_one_does() -> None:
    ((_, view),) = partition_states(changed(TABLE, 0, adding=("n4",), removing=("n1",)), N1, TABLE)
    assert view is not None
    assert (view.leader, view.assigned) == (N1, (N1, N2, N3, N4))


def test_a_move_to_two_replicas_needs_both_even_if_one_is_slow() -> None:
    row = PartitionRow("a", 1, 1, ("a", "b"), ())
    assert partition_state(row, {}).awaited == ()
    assert partition_state(row._replace(adding=("c",), removing=("a",)), {}).awaited == ("b", "c")
