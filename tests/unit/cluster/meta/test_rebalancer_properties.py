"""Whatever joins, fails and is drained: replicas end where the plan wants them, and nothing moves after that."""

import pytest
from hypothesis import given, settings, strategies as st

from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.table import ALIVE, FENCED
from gimmal.hashing import Member, plan
from tests.unit.cluster.meta.rebalanced_cluster import PARAMETERS, RebalancedCluster

PARTITIONS = 8
NAMES = "abcdefg"

examples = settings(max_examples=25, deadline=None, print_blob=True, database=None)
actions = st.tuples(
    st.sampled_from(["join", "fail", "return", "restart", "drain", "weight", "factor", "elect", "lag", "catch up"]),
    st.sampled_from(NAMES),
    st.integers(1, 4),
    st.sampled_from([0.0, PARAMETERS.lost_after_s]),
    st.sampled_from([0.5, 4.0, PARAMETERS.urgent_after_s + 1]),
)


def act(cluster: RebalancedCluster, kind: str, name: str, number: int) -> None:
    node = cluster.table.node(name)
    if kind == "factor":
        cluster.do(partition_commands.SET_REPLICATION_FACTOR, number)
    elif kind == "elect":
        cluster.elect()
    elif kind == "lag":
        cluster.slow = name
    elif kind == "catch up":
        cluster.slow = ""
    elif node is None:
        cluster.register(name)
    elif kind == "drain":
        cluster.do(*commands.set_weight_command(name, 0, accepts_fewer_replicas=True))
    elif kind == "weight":
        cluster.do(*commands.set_weight_command(name, number))
    elif kind == "fail" and sum(row.status == ALIVE for row in cluster.table.nodes) > 1:
        cluster.fence(name)
    elif kind == "return" and node.status == FENCED:
        cluster.unfence(name)
    elif kind == "restart" and node.status == FENCED:
        cluster.register(name, node.uuid[-1] + 1)


def members(cluster: RebalancedCluster) -> list[Member]:
    nodes = [row for row in cluster.table.nodes if row.status == ALIVE and row.effective_weight > 0]
    return [Member(row.name, row.effective_weight, row.zone) for row in nodes]


@pytest.mark.slow
@examples
@given(st.lists(actions, max_size=8), st.integers(1, 4))
def test_replicas_end_as_planned_and_stay(steps: list[tuple[str, str, int, float, float]], factor: int) -> None:
    cluster = RebalancedCluster("abc", PARTITIONS, factor, on_loss="empty")
    for kind, name, number, skipped_s, seconds in steps:
        act(cluster, kind, name, number)
        cluster.skip(skipped_s)
        cluster.wait(seconds)
    cluster.slow = ""
    for row in cluster.table.nodes:
        if row.status == FENCED:
            cluster.unfence(row.name)
    cluster.wait(30)
    assert cluster.moving() == 0
    before = cluster.assignment()
    planned = plan(members(cluster), PARTITIONS, cluster.table.replication_factor, before)
    assert planned.replicas_moved_from(before) == before.replicas_moved_from(planned) == 0
    assert planned.partitions_led() == cluster.led()
    cluster.skip(PARAMETERS.lost_after_s)
    assert cluster.wait(5) == 0


@pytest.mark.slow
@examples
@given(st.lists(st.tuples(st.sampled_from(["join", "drain", "weight"]), st.sampled_from(NAMES), st.integers(1, 4))))
def test_only_the_planned_replicas_move_if_no_node_fails(steps: list[tuple[str, str, int]]) -> None:
    cluster = RebalancedCluster("abc", PARTITIONS)
    cluster.wait(2)
    for kind, name, number in steps[:5]:
        act(cluster, kind, name, number)
        if number == 1:
            cluster.elect()
        cluster.moved, before = 0, cluster.assignment()
        cluster.wait(10)
        planned = plan(members(cluster), PARTITIONS, 3, before)
        assert cluster.moved == planned.replicas_moved_from(before)
