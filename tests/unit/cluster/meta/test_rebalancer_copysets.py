"""The meta group keeps two followers for each leader, and the tools for operators predict what it does."""

from collections import Counter

import pytest

from gimmal.admin.balance import imbalance, planned
from gimmal.client.cluster_info import Cluster, NodeInfo, PartitionInfo
from gimmal.cluster.meta import commands, partition_commands
from tests.unit.cluster.meta.rebalanced_cluster import PARAMETERS, RebalancedCluster

pytestmark = pytest.mark.slow

LOST = PARAMETERS.lost_after_s
SIX, PARTITIONS = "abcdef", 64
"""Each of six nodes has 32 replicas."""


def settled(names: str = SIX) -> RebalancedCluster:
    cluster = RebalancedCluster(names, PARTITIONS)
    cluster.wait(2)
    return cluster


def leaders(cluster: RebalancedCluster) -> list[str | None]:
    return [row.leader for row in cluster.table.partitions]


def as_seen_by_a_client(cluster: RebalancedCluster) -> Cluster:
    table, held, led = cluster.table, Counter(cluster.held()), Counter(cluster.led())
    nodes = tuple(
        NodeInfo(row.name, {}, row.status, 1, "", row.zone, row.effective_weight, led[row.name], held[row.name])
        for row in table.nodes
    )
    partitions = tuple(
        PartitionInfo(row.leader, row.replicas, tuple(member.name for member in row.in_sync))
        for row in table.partitions
    )
    return Cluster("", table.version, (), nodes, partitions, table.replication_factor)


def test_leaders_are_not_balanced_while_a_failed_node_may_return() -> None:
    cluster = settled()
    cluster.fence("b")
    elected = leaders(cluster)
    assert max(cluster.led().values()) > PARTITIONS // 5 + 1
    cluster.wait(LOST - 1)
    assert leaders(cluster) == elected
    cluster.wait(10)
    assert sorted(cluster.led().values()) == [12, 13, 13, 13, 13]
    assert cluster.assignment().followers_per_leader() == 2


def test_a_full_node_gives_up_its_leaderships_also_while_a_failed_node_may_return() -> None:
    cluster = settled()
    cluster.fence("b")
    elected = leaders(cluster)
    cluster.replicas_max = {"e": 0}
    cluster.wait(10)
    assert {old for old, new in zip(elected, leaders(cluster), strict=True) if old != new} == {"e"}
    assert "e" not in cluster.led()


def test_full_neighbours_lead_only_what_no_other_node_can_lead() -> None:
    cluster = RebalancedCluster("abcdefghi", 128)
    cluster.replicas_max = dict.fromkeys("abh", 0)
    cluster.wait(10)
    assert all({*row.replicas} == {*"abh"} for row in cluster.table.partitions if row.leader in cluster.replicas_max)


def test_repairs_alone_do_not_move_replicas_into_copysets() -> None:
    cluster = settled("abcdefghi")
    cluster.do(partition_commands.SET_REBALANCING, "repairs")
    lost = cluster.held()["b"]
    cluster.fence("b")
    cluster.wait(LOST + 10)
    assert cluster.moved == lost
    cluster.do(partition_commands.SET_REBALANCING, "all")
    cluster.wait(10)
    assert cluster.assignment().followers_per_leader() == 2


@pytest.mark.parametrize("has_election", [False, True])
def test_a_node_that_returns_gets_the_same_leaderships_back(has_election: bool) -> None:
    cluster = settled("abcdefghi")
    before = leaders(cluster)
    cluster.fence("b")
    cluster.wait(5)
    if has_election:
        cluster.elect()
    cluster.register("b", 2)
    assert cluster.wait(10) == 0
    assert leaders(cluster) == before


def test_leaders_return_to_their_copysets_after_a_node_was_full() -> None:
    cluster = settled()
    before = leaders(cluster)
    cluster.replicas_max = {"b": 0}
    cluster.wait(10)
    cluster.replicas_max = {}
    cluster.wait(10)
    assert leaders(cluster) == before


def test_full_nodes_move_the_fewest_replicas_and_form_copysets_when_they_have_room() -> None:
    cluster = settled()
    cluster.replicas_max = dict.fromkeys(SIX, 32)
    cluster.join("g")
    cluster.wait(10)
    assert cluster.moved == cluster.held()["g"] == 27
    assert cluster.assignment().followers_per_leader() >= 3
    assert cluster.wait(60) == 0
    cluster.replicas_max = {}
    cluster.wait(10)
    assert cluster.assignment().followers_per_leader() == 2


def test_a_repair_does_not_wait_for_a_neighbour_that_has_become_full() -> None:
    cluster = settled()
    cluster.do(partition_commands.SET_REBALANCING, "none")
    cluster.fence("b")
    cluster.wait(LOST + 5)
    cluster.replicas_max = dict.fromkeys(SIX, 39)  # the share of five nodes, without any room for a detour
    cluster.wait(11)
    cluster.do(partition_commands.SET_REBALANCING, "all")
    cluster.wait(10)
    assert "b" not in cluster.held()
    assert cluster.moved == 32


def test_a_disk_that_is_slow_for_a_moment_does_not_change_the_plan() -> None:
    cluster = settled()
    cluster.do(partition_commands.SET_REBALANCING, "none")
    cluster.join("g")
    cluster.wait(5)
    cluster.replicas_max = dict.fromkeys(SIX, 0)
    cluster.wait(5)
    cluster.replicas_max = {}
    cluster.wait(5)
    assert len(cluster.lines) == 1, "each plan logs its start"


@pytest.mark.parametrize("replicas_max", [{}, dict.fromkeys(SIX, 32), {"c": 0}], ids=["room", "no room", "one is full"])
def test_a_client_predicts_the_moves_of_a_join(replicas_max: dict[str, int]) -> None:
    cluster = settled()
    cluster.replicas_max = replicas_max
    cluster.join("g")
    predicted = planned(as_seen_by_a_client(cluster), replicas_max)
    assert imbalance(as_seen_by_a_client(cluster), replicas_max)
    cluster.wait(20)
    assert sum(node.copied for node in predicted) == cluster.moved
    assert {node.name: node.replicas_after for node in predicted} == cluster.held()
    assert imbalance(as_seen_by_a_client(cluster), replicas_max) == ""


def test_a_client_predicts_the_moves_of_a_drain() -> None:
    cluster = settled()
    cluster.do(*commands.set_weight_command("c", 0))
    predicted = planned(as_seen_by_a_client(cluster))
    cluster.slow = SIX
    cluster.wait(0.3)
    adding = sum(len(row.adding) for row in cluster.table.partitions)
    assert adding + int(cluster.rebalancer.status()["replicas_planned"]) == sum(node.copied for node in predicted)
    cluster.slow = ""
    cluster.wait(20)
    assert sum(node.copied for node in predicted) == cluster.moved
    assert {node.name: node.leaderships_after for node in predicted if node.name != "c"} == cluster.led()
