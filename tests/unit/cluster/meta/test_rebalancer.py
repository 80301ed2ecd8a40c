"""The rebalancer: when it moves replicas and leaderships, how many at a time, and which events it waits for."""

from collections import Counter
from dataclasses import replace

import pytest

from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.table import REBALANCE_ALL, REBALANCE_NONE, REBALANCE_REPAIRS
from tests.unit.cluster.meta.rebalanced_cluster import PARAMETERS, RebalancedCluster

LOST, URGENT = PARAMETERS.lost_after_s, PARAMETERS.urgent_after_s


# -- joins -------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_joined_node_gets_its_share_with_the_fewest_moves() -> None:
    cluster = RebalancedCluster("abc", 16)
    assert cluster.wait(5) == 0
    cluster.join("d")
    cluster.wait(10)
    assert cluster.held() == {"a": 12, "b": 12, "c": 12, "d": 12}
    assert cluster.led() == {"a": 4, "b": 4, "c": 4, "d": 4}
    assert cluster.moved == 12
    assert cluster.moving() == 0
    assert cluster.wait(100) == 0


@pytest.mark.slow
def test_a_new_leader_plans_again_when_it_has_applied_the_moves_of_its_predecessor() -> None:
    cluster = RebalancedCluster("abcd", 16)
    assert cluster.wait(5) == 0
    moves = tuple((number, row.version, ("a", "b", "c")) for number, row in enumerate(cluster.table.partitions))
    cluster.do(partition_commands.REASSIGN, moves)
    assert "d" not in cluster.held()
    cluster.wait(10)
    assert cluster.held() == {"a": 12, "b": 12, "c": 12, "d": 12}
    assert cluster.wait(100) == 0


@pytest.mark.slow
def test_an_outdated_plan_continues_until_another_one_can_begin() -> None:
    cluster = RebalancedCluster("abcde", 256)
    cluster.wait(5)
    cluster.slow = "f"
    cluster.join("f")
    cluster.wait(10)
    begun = cluster.held()["f"]
    number = next(n for n, row in enumerate(cluster.table.partitions) if row.is_moving)
    cluster.fence("e")
    cluster.do(partition_commands.REASSIGN, ((number, cluster.table.partitions[number].version, (*"abcd", "f")),))
    cluster.slow = ()
    cluster.wait(2)
    assert cluster.held()["f"] > begun


def test_the_status_says_for_which_node_the_next_plan_waits() -> None:
    cluster = RebalancedCluster("abcde", 16)
    cluster.wait(5)
    cluster.fence("e")
    number, row = next((n, row) for n, row in enumerate(cluster.table.partitions) if "e" in row.replicas)
    held, others = cluster.held(), ("a", "b", "c", "d")
    cluster.do(partition_commands.REASSIGN, ((number, row.version, others),))
    cluster.wait(2)
    assert cluster.rebalancer.status()["moves_wait_for_node"] == "e"
    cluster.join("e", process=2)
    cluster.wait(20)
    assert sorted(cluster.held().values()) == sorted(held.values())


@pytest.mark.slow
def test_nodes_that_join_together_get_their_replicas_by_one_plan() -> None:
    cluster = RebalancedCluster("abc", 64)
    cluster.wait(2)
    cluster.join("d")
    assert cluster.wait(2.5) == 0
    cluster.join("e")
    assert cluster.wait(2.5) == 0
    cluster.wait(10)
    assert cluster.moved == 76
    assert len(cluster.lines) == 2
    assert cluster.lines[0] == "rebalancing: started, 51 partitions, 76 replicas move (38 to d, 38 to e)"
    assert cluster.lines[1].startswith("rebalancing: finished after ")


def test_a_plan_waits_for_joining_nodes_at_most_15_s() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.wait(2)
    for name in "defghij":
        assert cluster.moved == 0
        cluster.join(name)
        cluster.wait(2.4)
    assert cluster.moved > 0


def test_a_cluster_of_one_node_gets_more_replicas_as_it_grows() -> None:
    cluster = RebalancedCluster("a", 8, factor=3)
    cluster.wait(2)
    for name in "bc":
        cluster.join(name)
        cluster.wait(10)
    assert cluster.held() == {"a": 8, "b": 8, "c": 8}


# -- losses ------------------------------------------------------------------------------


@pytest.mark.slow
def test_replicas_of_a_lost_node_are_replaced() -> None:
    cluster = RebalancedCluster("abcd", 16)
    cluster.wait(2)
    cluster.fence("b")
    assert cluster.wait(LOST - 1) == 0
    assert cluster.rebalancer.status()["moves_wait_for"] == ""
    cluster.wait(10)
    assert cluster.held() == {"a": 16, "c": 16, "d": 16}
    assert cluster.moved == 12
    cluster.unfence("b")
    cluster.wait(10)
    assert cluster.held() == {"a": 12, "b": 12, "c": 12, "d": 12}


@pytest.mark.slow
def test_a_node_that_returns_in_time_keeps_its_replicas() -> None:
    cluster = RebalancedCluster("abcd", 16)
    cluster.fence("b")
    cluster.wait(LOST - 1)
    cluster.register("b", 2)
    assert cluster.wait(LOST + 10) == 0


@pytest.mark.slow
def test_the_absences_of_a_node_that_keeps_restarting_do_not_add_up() -> None:
    cluster = RebalancedCluster("abcd", 16)
    for process in range(2, 6):
        cluster.fence("d")
        cluster.wait(LOST / 2)
        cluster.join("d", process=process)
        cluster.wait(5)
    assert cluster.moved == 0


@pytest.mark.slow
def test_replicas_are_in_different_zones_also_while_they_move() -> None:
    cluster, zones = RebalancedCluster("abc", 16), dict(zip("abcdef", "xyzxyz", strict=True))

    def wait_in_three_zones() -> None:
        for _ in range(200):
            cluster.wait(0.1)
            assert all(len({zones[member.name] for member in row.in_sync}) == 3 for row in cluster.table.partitions)

    for name in "abc":
        cluster.fence(name)
        cluster.join(name, process=2, zone=zones[name])
        cluster.catch_up()
    for name in "def":
        cluster.join(name, zone=zones[name])
    wait_in_three_zones()
    assert cluster.held().keys() == zones.keys()
    cluster.do(*commands.set_weight_command("a", 0))
    wait_in_three_zones()
    assert "a" not in cluster.held()


def test_replicas_that_commits_need_are_replaced_soon() -> None:
    cluster = RebalancedCluster("abc", 16, factor=2)
    cluster.fence("b")
    assert cluster.wait(URGENT - 1) == 0
    cluster.wait(2)
    assert cluster.held() == {"a": 16, "c": 16}
    assert cluster.moving() == 0


def test_a_lost_node_keeps_its_replicas_where_no_other_node_can_replace_it() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.fence("b")
    assert cluster.wait(LOST + 10) == 0
    assert cluster.held() == {"a": 16, "b": 16, "c": 16}
    cluster.join("d")
    cluster.wait(10)
    assert cluster.held() == {"a": 16, "c": 16, "d": 16}


def test_a_lost_node_that_kept_replicas_is_removed_when_an_operator_gives_it_up() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.fence("b")
    cluster.wait(LOST + 10)
    cluster.do(*commands.set_weight_command("b", 0, accepts_fewer_replicas=True))
    cluster.wait(10)
    assert (cluster.held(), cluster.moving()) == ({"a": 16, "c": 16}, 0)


def test_a_drain_that_needs_a_lost_node_names_it_until_an_operator_gives_it_up() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.fence("b")
    cluster.wait(LOST + 10)
    cluster.do(*commands.set_weight_command("c", 0, accepts_fewer_replicas=True))
    cluster.wait(10)
    assert cluster.moving() == 16, "one replica is no majority of two"
    assert cluster.rebalancer.status()["moves_wait_for"] == "b is down"
    assert cluster.rebalancer.status()["moves_wait_for_node"] == "b"
    cluster.do(*commands.set_weight_command("b", 0, accepts_fewer_replicas=True))
    cluster.wait(10)
    assert (cluster.held(), cluster.moving()) == ({"a": 16}, 0)
    assert cluster.rebalancer.status()["moves_wait_for"] == ""


def test_no_plan_begins_while_a_node_may_return() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.wait(2)
    cluster.fence("b")
    cluster.join("d")
    assert cluster.wait(LOST - 1) == 0
    assert cluster.rebalancer.status()["moves_wait_for"] == "b is down, and may return"
    assert cluster.rebalancer.status()["moves_wait_for_node"] == "b"
    cluster.wait(10)
    assert cluster.held() == {"a": 16, "c": 16, "d": 16}
    assert cluster.moved == 16


@pytest.mark.slow
def test_a_lost_new_node_is_replaced() -> None:
    cluster = RebalancedCluster("abcd", 16)
    cluster.wait(2)
    cluster.slow = "e"
    cluster.join("e")
    cluster.wait(5)
    assert cluster.moving() > 0
    cluster.fence("e")
    cluster.wait(LOST + 5)
    assert cluster.moving() == 0
    assert cluster.held() == {"a": 12, "b": 12, "c": 12, "d": 12}


def test_a_new_replica_that_commits_need_stays_until_others_are_in_sync() -> None:
    cluster = RebalancedCluster("abc", 1)
    cluster.wait(2)
    cluster.slow = "ef"
    cluster.join("d")
    cluster.join("e")
    cluster.do(partition_commands.SET_REPLICATION_FACTOR, 5)
    cluster.wait(5)
    assert {*cluster.row(0).adding} == {"d", "e"}
    for name in "bce":
        cluster.fence(name)
    cluster.do(*commands.set_weight_command("d", 0, accepts_fewer_replicas=True))
    cluster.join("f")
    cluster.skip(LOST)
    cluster.wait(5)
    assert cluster.shown(0).endswith("isr ad elr -")
    assert {*cluster.row(0).adding} == {"d", "f"}, "e is lost and had no replica"
    cluster.slow = ""
    for name in "bc":
        cluster.unfence(name)
    cluster.wait(10)
    assert (cluster.held(), cluster.moving()) == ({"a": 1, "b": 1, "c": 1, "f": 1}, 0)


# -- drains, weights, numbers ------------------------------------------------------------


def test_a_drained_node_loses_its_replicas_at_once_and_its_leaderships_last() -> None:
    cluster = RebalancedCluster("abcd", 16)
    cluster.wait(2)
    cluster.slow = "abcd"
    led = cluster.led()["b"]
    cluster.do(*commands.set_weight_command("b", 0))
    assert cluster.wait(0.3) == 1
    assert cluster.led()["b"] == led, "its successors have no replica yet"
    cluster.slow = ""
    cluster.wait(2)
    assert cluster.held() == {"a": 16, "c": 16, "d": 16}
    assert "b" not in cluster.led()
    cluster.do(*commands.set_weight_command("b", -1))
    cluster.wait(10)
    assert cluster.held() == {"a": 12, "b": 12, "c": 12, "d": 12}


def test_another_replication_factor_applies_to_all_partitions() -> None:
    cluster = RebalancedCluster("abcd", 16)
    cluster.wait(2)
    for factor in (2, 4, 3):
        cluster.do(partition_commands.SET_REPLICATION_FACTOR, factor)
        cluster.wait(5)
        assert set(cluster.held().values()) == {4 * factor}


@pytest.mark.parametrize("failed_before", ["the election", "the plan", "the moves"])
def test_the_last_running_replica_is_not_removed_before_the_others_are_fenced(failed_before: str) -> None:
    cluster = RebalancedCluster("abc", 16)
    if failed_before == "the moves":
        cluster.do(partition_commands.SET_REBALANCING, REBALANCE_NONE)
        cluster.do(partition_commands.SET_REPLICATION_FACTOR, 2)
    cluster.wait(2)
    cluster.silent = "ab"
    if failed_before == "the election":
        cluster.elect()
    cluster.do(partition_commands.SET_REPLICATION_FACTOR, 2)
    cluster.wait(1.5)
    cluster.do(partition_commands.SET_REBALANCING, REBALANCE_ALL)
    cluster.wait(0.5)
    assert cluster.held()["c"] == 16
    cluster.silent = ()
    cluster.wait(5)
    assert {len(row.assigned) for row in cluster.table.partitions} == {2}


@pytest.mark.parametrize("event", ["on_connection_refused", "on_leaving"])
def test_a_recent_heartbeat_does_not_count_if_the_node_has_ended_since(event: str) -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.do(partition_commands.SET_REBALANCING, REBALANCE_NONE)
    cluster.do(partition_commands.SET_REPLICATION_FACTOR, 1)
    cluster.wait(3)
    ended = cluster.table.nodes[0]
    getattr(cluster.fencing, event)(ended.name, ended.incarnation, cluster.now)
    cluster.silent = [ended.name]
    cluster.do(partition_commands.SET_REBALANCING, REBALANCE_ALL)
    cluster.wait(0.7)
    assert {row.assigned for row in cluster.table.partitions if len(row.assigned) == 1} == {("b",), ("c",)}


@pytest.mark.parametrize(
    ("silent_s", "versions_ahead", "is_removed", "proposed"),
    [(0.1, 0, True, "b"), (5.0, 0, False, "b"), (5.0, 0, True, "a"), (5.0, 1, False, "a")],
    ids=["successor is heard", "leader keeps its replica", "successor is silent", "row is not known yet"],
)
def test_a_leader_gives_up_its_replica_only_for_a_successor_that_runs(
    silent_s: float, versions_ahead: int, proposed: str, *, is_removed: bool
) -> None:
    cluster = RebalancedCluster("ab", 4)
    cluster.wait(3)
    row = cluster.table.partitions[0]._replace(leader="a", removing=("a",) if is_removed else ())
    table = replace(cluster.table, partitions=(row,) * 4)

    def transfer_to(name: str) -> tuple[object, ...]:
        return partition_commands.TRANSFER_LEADERSHIP, "a", 1, 1, ((0, row.epoch, row.version + versions_ahead, name),)

    checked = cluster.rebalancer.without_unsafe_transfers(transfer_to("b"), table, cluster.now + silent_s)
    assert checked == transfer_to(proposed)


def test_an_eligible_replica_stays_while_the_leader_is_silent() -> None:
    cluster = RebalancedCluster("abc", 4)
    cluster.slow, cluster.silent = "bc", "a"
    for name in "cb":
        cluster.fence(name)
    for name in "cb":
        cluster.unfence(name)
    cluster.do(partition_commands.SET_REPLICATION_FACTOR, 1)
    cluster.wait(1.5)
    cluster.fence("a")
    assert cluster.led() == {"b": 4}


def test_a_leader_that_is_removed_does_not_hand_over_to_a_silent_node() -> None:
    cluster = RebalancedCluster("ab", 4, factor=1)
    cluster.silent = "b"
    cluster.do(*commands.set_weight_command("a", 0))
    cluster.wait(1.5)
    assert (cluster.moving(), cluster.led()) == (2, {"a": 2, "b": 2})
    cluster.silent = ()
    cluster.wait(1)
    assert (cluster.moving(), cluster.led()) == (0, {"b": 4})


@pytest.mark.slow
def test_leaderships_follow_the_weights() -> None:
    cluster = RebalancedCluster("abc", 64)
    cluster.do(*commands.set_weight_command("b", 2))
    cluster.do(*commands.set_weight_command("c", 5))
    cluster.wait(100)
    assert cluster.led() == {"a": 8, "b": 16, "c": 40}


def test_a_replica_that_repeatedly_leaves_the_isr_does_not_delay_the_balance() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.fence("b")
    cluster.unfence("b")
    assert "b" not in cluster.led()
    for _ in range(20):
        row = cluster.row(0)
        cluster.alter(0, "".join(member.name for member in row.in_sync if member.name != "b"), cluster.index)
        cluster.wait(0.5)
    assert sorted(cluster.led().values()) == [5, 5, 6]


# -- limits ------------------------------------------------------------------------------


def receiving(cluster: RebalancedCluster) -> Counter[str]:
    return Counter(name for row in cluster.table.partitions for name in row.adding)


@pytest.mark.slow
def test_64_partitions_move_to_one_node_at_a_time() -> None:
    cluster = RebalancedCluster("abc", 256)
    cluster.wait(2)
    cluster.slow = "d"
    cluster.join("d")
    cluster.wait(10)
    assert receiving(cluster) == {"d": 64}
    assert cluster.rebalancer.status() == {
        "moves_planned": 128,
        "replicas_planned": 128,
        "receivers_planned": 1,
        "moves_under_way": 64,
        "moves_wait_for": "",
        "moves_wait_for_node": "",
        "moves_wait_for_leader": 0,
    }


def test_four_leaders_copy_to_one_node_at_a_time() -> None:
    cluster = RebalancedCluster("abcdefgh", 32)
    cluster.wait(2)
    cluster.slow = "z"
    cluster.join("z", weight=8)
    cluster.wait(5)
    assert len({row.leader for row in cluster.table.partitions if "z" in row.adding}) == 4
    cluster.slow = ()
    cluster.wait(5)
    assert (cluster.moving(), cluster.rebalancer.status()["moves_planned"]) == (0, 0)


def test_any_number_of_leaders_repair_to_one_node() -> None:
    cluster = RebalancedCluster("abcdefgh", 32)
    cluster.wait(2)
    cluster.slow = "z"
    cluster.join("z", weight=8)
    cluster.wait(5)
    for name in "ae":
        cluster.fence(name)
    cluster.wait(70)
    assert len({row.leader for row in cluster.table.partitions if "z" in row.adding}) > 4


@pytest.mark.slow
def test_leaders_that_delay_their_transfers_do_not_delay_other_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = RebalancedCluster("a", 256, factor=1)
    monkeypatch.setattr(cluster, "transfer_leadership", lambda *_, **__: None)
    cluster.join("b")
    cluster.wait(6)
    assert receiving(cluster) == {"b": 128}


@pytest.mark.slow
def test_256_partitions_move_at_a_time() -> None:
    cluster = RebalancedCluster("abc", 512, factor=1)
    cluster.wait(2)
    cluster.slow = "defghi"
    for name in cluster.slow:
        cluster.join(name)
    cluster.wait(10)
    assert cluster.moving() == 256
    assert max(receiving(cluster).values()) <= 64
    for name in cluster.slow:
        cluster.fence(name)
    cluster.skip(LOST)
    cluster.wait(5)
    assert cluster.moving() == 0, "the limit does not apply to partitions that already move"


@pytest.mark.slow
def test_partitions_with_the_fewest_in_sync_replicas_move_first() -> None:
    cluster = RebalancedCluster("abcd", 512)
    cluster.wait(2)
    cluster.fence("b")
    repaired = [number for number, row in enumerate(cluster.table.partitions) if "b" in row.assigned]
    weakest = repaired[-5:]
    cluster.skip(LOST - 1)
    cluster.slow = "acd"
    for number in weakest:
        row = cluster.row(number)
        cluster.alter(number, row.leader or "", cluster.index)
    cluster.wait(URGENT)
    moving = [number for number, row in enumerate(cluster.table.partitions) if row.is_moving]
    assert {*weakest} < {*moving} < {*repaired}


@pytest.mark.slow
def test_a_node_gets_no_more_replicas_than_it_has_room_for() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.wait(2)
    cluster.replicas_max = {"d": 0}
    cluster.join("d")
    assert cluster.wait(10) == 0
    assert cluster.rebalancer.status()["moves_wait_for"] == "d is full"
    cluster.replicas_max = {"d": 5}
    cluster.wait(10)
    assert cluster.held()["d"] == 5
    assert cluster.rebalancer.status()["moves_wait_for"] == "d is full"
    cluster.replicas_max = {}
    cluster.wait(2)
    assert cluster.held()["d"] == 12


@pytest.mark.slow
def test_rebalancing_can_be_limited_and_disabled() -> None:
    cluster = RebalancedCluster("abcd", 16)
    cluster.do(partition_commands.SET_REBALANCING, REBALANCE_NONE)
    cluster.fence("b")
    assert cluster.wait(LOST + 5) == 0
    assert cluster.rebalancer.status()["moves_wait_for"] == "rebalancing is disabled"
    cluster.do(partition_commands.SET_REBALANCING, REBALANCE_REPAIRS)
    cluster.wait(5)
    assert cluster.held() == {"a": 16, "c": 16, "d": 16}
    cluster.unfence("b")
    assert cluster.wait(10) == 0
    assert cluster.rebalancer.status()["moves_wait_for"] == "rebalancing is limited to repairs"
    cluster.do(partition_commands.SET_REBALANCING, REBALANCE_ALL)
    cluster.wait(5)
    assert cluster.held() == {"a": 12, "b": 12, "c": 12, "d": 12}


# -- progress ----------------------------------------------------------------------------


@pytest.mark.slow
def test_another_leader_of_the_meta_group_continues() -> None:
    cluster = RebalancedCluster("abc", 256)
    cluster.wait(2)
    cluster.join("d")
    while cluster.moved < 100:
        cluster.wait(0.1)
    cluster.elect()
    assert cluster.wait(0.8) == 0, "it may not know all decisions yet"
    cluster.wait(10)
    assert cluster.moved == 192


@pytest.mark.slow
def test_reassignments_that_take_long_are_logged_once_a_minute() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.wait(2)
    cluster.slow = "d"
    cluster.join("d")
    cluster.wait(130)
    slow = "rebalancing: 12 partitions in progress for over 60 s; partition 0: d not in sync"
    assert [line.partition("partition ")[0] for line in cluster.lines[1:]] == [slow.partition("partition ")[0]] * 2


@pytest.mark.slow
def test_long_reassignments_are_not_logged_while_others_end() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.wait(2)
    cluster.slow = "de"
    cluster.join("d")
    cluster.join("e")
    cluster.wait(50)
    cluster.slow = "d"
    cluster.wait(50)
    assert not [line for line in cluster.lines if "in progress" in line]
    cluster.wait(20)
    assert [line for line in cluster.lines if "in progress" in line]


def test_a_rebalancer_that_does_not_lead_is_idle() -> None:
    cluster = RebalancedCluster("abc", 16)
    cluster.join("d")
    cluster.wait(2)
    cluster.rebalancer.stop()
    assert cluster.wait(10) == 0
    assert cluster.rebalancer.status() == {
        "moves_planned": 0,
        "replicas_planned": 0,
        "receivers_planned": 0,
        "moves_under_way": 0,
        "moves_wait_for": "",
        "moves_wait_for_node": "",
        "moves_wait_for_leader": 0,
    }


def test_an_old_replica_of_a_lost_partition_is_kept() -> None:
    cluster = RebalancedCluster("abcd", 16)
    number = 5
    *failing, old = cluster.row(number).replicas
    cluster.slow = old
    cluster.alter(number, "".join(failing))
    for name in failing:
        cluster.fence(name)
    for name in failing:
        cluster.join(name, process=2)
    assert cluster.row(number).is_lost
    cluster.do(*commands.set_weight_command(old, 0))
    cluster.wait(20)
    assert cluster.held()[old] == 1, "an operator may elect it"
    assert cluster.rebalancer.status()["moves_wait_for"] == f"partition {number} has no leader"
    assert cluster.rebalancer.status()["moves_wait_for_leader"]
