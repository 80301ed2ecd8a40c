"""Moves of partitions that differ in size."""

import pytest

from gimmal.cluster.meta import commands
from gimmal.cluster.meta.room import Room
from tests.unit.cluster.meta.rebalanced_cluster import RebalancedCluster


def limited(names: str, limits: tuple[int, int] = (0, 1_000)) -> RebalancedCluster:
    cluster = RebalancedCluster(names, 16)
    cluster.limits, cluster.kept = limits, dict.fromkeys(range(16), 0)
    cluster.wait(2)
    return cluster


def waits_for(cluster: RebalancedCluster) -> str:
    return str(cluster.rebalancer.status()["moves_wait_for"])


@pytest.mark.parametrize(("limits", "setting"), [((0, 1_000), "max_memory"), ((1_000, 0), "max_entries")])
def test_moves_in_progress_count_against_the_room_of_a_new_node(limits: tuple[int, int], setting: str) -> None:
    cluster = limited("abc", limits)
    cluster.kept, cluster.slow = dict.fromkeys(range(16), 310), "d"
    cluster.join("d")
    cluster.wait(10)
    assert cluster.held()["d"] == 2
    assert f"93 % of {setting}" in waits_for(cluster)


@pytest.mark.parametrize("is_repair", [True, False], ids=["repair", "drain"])
def test_only_the_partition_that_does_not_fit_waits(is_repair: bool) -> None:
    cluster = limited("abcd")
    rows = cluster.table.partitions
    moved, held = (next(number for number, row in enumerate(rows) if name not in row.replicas) for name in "ad")
    cluster.kept |= {moved: 600, held: 600}
    cluster.wait(1)
    if is_repair:
        cluster.fence("d")
        cluster.skip(60)
    else:
        cluster.do(*commands.set_weight_command("d", 0, accepts_fewer_replicas=True))
    cluster.wait(10)
    assert cluster.held()["a"] == 15
    assert waits_for(cluster).startswith(f"a is too full for partition {moved}, with which it would use 120 %")
    cluster.kept[held] = 330
    cluster.wait(2)
    assert (cluster.held()["a"], waits_for(cluster)) == (16, "")


@pytest.mark.parametrize(("unreported", "reason"), [("d", "d has not reported"), ("abc", "is not known yet")])
def test_a_new_leader_of_the_meta_group_waits_for_the_reports(unreported: str, reason: str) -> None:
    cluster = limited("abc")
    cluster.unreported = unreported
    cluster.elect()
    cluster.join("d")
    assert cluster.wait(10) == 0
    assert reason in waits_for(cluster)
    cluster.unreported = ()
    cluster.wait(2)
    assert cluster.held()["d"] == 12


@pytest.mark.parametrize(
    ("largest", "others", "replicas_max", "held"),
    [(900, 1, 4, 16), (1_080, 1, 1, 16), (66, 66, 13, 16), (1_500, 1, 1, 15), (900, 1, 0, 0)],
    ids=["backlog", "backlog and results", "keys", "too much", "full disk"],
)
def test_a_new_node_replaces_a_full_one(largest: int, others: int, replicas_max: int, held: int) -> None:
    cluster = limited("abc")
    cluster.kept = dict.fromkeys(range(16), others) | {0: largest}
    cluster.replicas_max["d"] = replicas_max
    cluster.fence("c")
    cluster.join("d")
    cluster.skip(60)
    cluster.wait(10)
    assert cluster.held().get("d", 0) == held


def test_a_full_node_gets_an_empty_partition_only_if_that_is_needed() -> None:
    cluster = limited("abc")
    cluster.kept[0] = 1_000
    cluster.wait(1)
    room = Room(cluster.rebalancer.sizes, cluster.table)
    assert not room.obstacle(1, "a", is_needed=True)
    assert "too full" in room.obstacle(1, "a", is_needed=False)


def test_a_repair_goes_to_another_node_if_the_planned_one_is_full() -> None:
    cluster = limited("abcde")
    cluster.kept = dict.fromkeys(range(16), 1)
    cluster.wait(1)
    cluster.unreported = "a"  # so that it keeps the following limit
    cluster.rebalancer.sizes.limits["a"] = 0, 1
    cluster.fence("e")
    cluster.skip(60)
    cluster.wait(10)
    assert "e" not in cluster.held()
    assert all(len(row.in_sync) == 3 for row in cluster.table.partitions)
    cluster.elect()
    cluster.unreported = ()
    cluster.wait(10)
    assert set(cluster.held().values()) == {12}
