"""Nodes agree on one time, whatever their clocks do. The date follows most wall clocks, and changes no duration."""

from dataclasses import replace

import pytest

from gimmal.cluster.table import ALIVE, FENCED
from gimmal.node.cluster_clock import ClusterClock, HybridClock, describe_offset, majority_range
from gimmal.types import Instant
from gimmal.wire.peer_messages import BLANK, Heartbeat, HeartbeatReply
from tests.harness.cluster.fake_network import three_nodes

EPOCH_MS = 1_700_000_000_000
HOUR_MS = 3_600_000
TWO_DAYS_MS = 48 * HOUR_MS
NAMES = ("n1", "n2", "n3")


class Machine:
    """A node's clocks. `ahead_ms` is the error of its wall clock, and `lost_s` that of its monotonic clock."""

    def __init__(self, nodes: "Nodes", name: str, ahead_ms: int) -> None:
        self.name = name
        self.ahead_ms = ahead_ms
        self.lost_s = 0.0
        self._nodes = nodes
        self._number = 0
        self.restart()

    def restart(self, logged_ms: int = 0) -> None:
        self.clock = ClusterClock(self.name, HybridClock(self.now))
        self.clock.on_restored(logged_ms)

    @property
    def now(self) -> Instant:
        return Instant(7.0 + self._nodes.now_s - self.lost_s, self._nodes.real_ms + self.ahead_ms)

    def heartbeat(self) -> Heartbeat:
        self._number += 1
        heartbeat = replace(Heartbeat(*BLANK, self._number), sender=self.name)
        self.clock.stamp(heartbeat, self.now, is_leader=False)
        return heartbeat


class Nodes:
    """Three voters, with the errors of their wall clocks. The first one in `running` leads the meta group."""

    def __init__(self, *ahead_ms: int) -> None:
        self.now_s = 0.0
        self.table = three_nodes()
        self.table = replace(self.table, voters=tuple(row.voter for row in self.table.nodes))
        self.machines = {name: Machine(self, name, ms) for name, ms in zip(NAMES, ahead_ms or (0, 0, 0), strict=True)}
        self.running: tuple[str, ...] = NAMES

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    @property
    def real_ms(self) -> int:
        return EPOCH_MS + int(self.now_s * 1000)

    def only(self, *names: str) -> None:
        """Let these nodes run, and fence the others."""
        self.running = names
        self.fence(*(name for name in NAMES if name not in names))

    def fence(self, *names: str) -> None:
        rows = tuple(row._replace(status=FENCED if row.name in names else ALIVE) for row in self.table.nodes)
        self.table = replace(self.table, nodes=rows)

    def restart(self, down_s: float, *ahead_ms: int) -> None:
        """Stop all nodes, and start them with other errors of their wall clocks."""
        logged_ms = self["n1"].clock.time_ms(self["n1"].now)
        self.now_s += down_s
        for machine, error_ms in zip(self.machines.values(), ahead_ms, strict=True):
            machine.ahead_ms = error_ms
            machine.restart(logged_ms)

    def run(self, seconds: float, delay_s: float = 0.0) -> None:
        """Exchange heartbeats and replies four times a second. The replies take `delay_s`."""
        leader, *others = (self[name] for name in self.running)
        for _ in range(int(4 * seconds)):
            self.now_s += 0.25
            heartbeats = [other.heartbeat() for other in others]
            for heartbeat in heartbeats:
                leader.clock.receive(heartbeat, self.table, leader.now, is_leader=True)
            if (command := leader.clock.lead(self.table, leader.now)) is not None:
                calendar = self.table.calendar.with_offset(*command[1:])
                self.table = replace(self.table, version=self.table.version + 1, calendar=calendar)
            replies = [HeartbeatReply(*BLANK, heartbeat.number, "leader", True) for heartbeat in heartbeats]
            for reply in replies:
                reply.table_version = self.table.version
                leader.clock.stamp(reply, leader.now, is_leader=True)
            self.now_s += delay_s
            for other, reply in zip(others, replies, strict=True):
                other.clock.receive(reply, self.table, other.now, is_leader=False)

    def errors_s(self) -> set[float | None]:
        """Return how far the times of the running nodes are ahead of real time; None for a node without one."""
        times_ms = [self[name].clock.time_ms(self[name].now) for name in self.running]
        return {round((time_ms - self.real_ms) / 1000, 1) if time_ms else None for time_ms in times_ms}


def running() -> Nodes:
    nodes = Nodes()
    nodes.run(1)
    return nodes


# -- the first time


def test_the_first_time_is_the_median_of_all_wall_clocks() -> None:
    nodes = Nodes(HOUR_MS, 0, 3)
    assert nodes.errors_s() == {None}
    nodes.run(0.25)
    assert nodes.errors_s() == {0}
    offsets_ms = [one.clock.wall_offset_ms(nodes.table, one.now) for one in nodes.machines.values()]
    assert [round(offset_ms, -2) for offset_ms in offsets_ms] == [HOUR_MS, 0, 0]


def test_a_leader_waits_for_all_nodes_that_are_alive_because_they_may_have_the_time() -> None:
    nodes = Nodes()
    nodes.running = ("n1", "n2")
    nodes.run(30)
    assert nodes.errors_s() == {None}
    nodes.only("n1", "n2")
    nodes.run(0.25)
    assert nodes.errors_s() == {0}


def test_a_single_node_has_the_time_as_soon_as_it_has_its_logs() -> None:
    nodes = Nodes()
    table, alone = replace(nodes.table, nodes=nodes.table.nodes[:1]), nodes["n1"]
    alone.clock.lead(table, alone.now, is_loading=True)
    assert not alone.clock.is_ready(table)
    alone.clock.lead(table, alone.now)
    assert alone.clock.is_ready(table)


@pytest.mark.parametrize("ahead_ms", [-TWO_DAYS_MS, TWO_DAYS_MS])
def test_a_leader_with_a_wrong_clock_waits_for_the_others_and_the_closed_time_counts(ahead_ms: int) -> None:
    nodes = running()
    nodes.restart(600, ahead_ms, 0, 0)
    nodes.only("n1")
    nodes.run(60)
    assert nodes.errors_s() == {None}
    nodes.only(*NAMES)
    nodes.run(0.25)
    assert (nodes.errors_s(), nodes.table.calendar.changes) == ({0}, ())


def test_two_nodes_that_disagree_wait_and_then_take_the_clock_nearest_to_their_logs() -> None:
    for errors_ms in ((TWO_DAYS_MS, 0), (0, TWO_DAYS_MS), (-TWO_DAYS_MS, 0), (0, -TWO_DAYS_MS)):
        nodes = running()
        nodes.restart(600, *errors_ms, 0)
        nodes.only("n1", "n2")
        nodes.run(2)
        assert nodes.errors_s() == {None}
        nodes.run(60)
        assert (nodes.errors_s(), nodes.table.calendar.changes) == ({0}, ())


def test_the_only_voter_of_two_nodes_waits_for_the_other_one_but_not_for_ever() -> None:
    nodes = Nodes()
    nodes.table = replace(nodes.table, nodes=nodes.table.nodes[:2], voters=nodes.table.voters[:1])
    nodes.only("n1")
    nodes.run(9)
    assert nodes.errors_s() == {None}
    nodes.run(2)
    assert nodes.errors_s() == {0}


def test_clocks_that_were_set_back_while_all_nodes_were_down_correct_the_date_before_any_serves() -> None:
    nodes = running()
    before = nodes.table
    nodes.restart(10, -HOUR_MS, -HOUR_MS, -HOUR_MS)
    nodes.run(0.25)
    assert nodes.errors_s() == {None}
    nodes.run(0.25)
    assert nodes.errors_s() == {-10.2}, "the time continues at the end of the logs"
    assert abs(nodes["n2"].clock.wall_offset_ms(nodes.table, nodes["n2"].now)) < 10
    assert [nodes["n2"].clock.is_ready(table) for table in (before, nodes.table)] == [False, True]
    nodes.restart(600, -HOUR_MS, -HOUR_MS, -HOUR_MS)
    nodes.run(0.25)
    assert nodes.errors_s() == {-10.2}, "the next time without nodes counts"


def test_a_node_that_returns_with_a_later_log_advances_all() -> None:
    nodes = running()
    nodes["n3"].restart(nodes.real_ms + 15_000)
    nodes.run(0.25)
    nodes.run(0.25)
    assert nodes.errors_s() == {14.8}


@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, HOUR_MS])
@pytest.mark.parametrize("order", [NAMES, NAMES[::-1]])
def test_a_node_that_comes_back_with_a_wrong_clock_takes_the_time_of_the_others(
    ahead_ms: int, order: tuple[str, ...]
) -> None:
    """Also if it becomes leader of the meta group before it has received the time."""
    nodes = running()
    nodes["n3"].ahead_ms = ahead_ms
    nodes["n3"].restart()
    nodes.only(*order)
    nodes.run(100)
    assert (nodes.errors_s(), nodes.table.calendar.changes) == ({0}, ())


def test_each_missing_clock_widens_the_range_of_the_majority() -> None:
    assert majority_range([5, 1, 4, 2, 3], 5) == [3]
    assert majority_range([1, 4, 2, 3], 5) == majority_range([1, 4, 2, 3], 4) == [2, 3]
    assert majority_range([1, 2, 3], 5) == [1, 2, 3]
    assert majority_range([1, 2], 5) == []


# -- while the nodes run


@pytest.mark.parametrize("paused", [("n1",), ("n3",), ("n1", "n2")])
def test_clocks_that_have_stood_still_catch_up_at_once(paused: tuple[str, ...]) -> None:
    nodes = running()
    nodes.now_s += 15
    for name in paused:
        nodes[name].lost_s, nodes[name].ahead_ms = 15.0, -15_000
    nodes.run(0.25)
    assert nodes.errors_s() == {0}


def test_a_fenced_node_that_has_drifted_ahead_takes_the_time_of_the_others() -> None:
    nodes = running()
    nodes.fence("n3")
    nodes["n3"].lost_s = -30.0
    nodes.run(1)
    nodes.fence()
    nodes.run(1)
    assert nodes.errors_s() == {0}


def test_a_node_that_is_cut_off_with_a_wrong_wall_clock_does_not_run_ahead() -> None:
    nodes = running()
    nodes["n3"].ahead_ms = TWO_DAYS_MS
    nodes.now_s += 3_600
    nodes.run(1)
    assert nodes.errors_s() == {0}


@pytest.mark.slow
@pytest.mark.parametrize("step_ms", [-TWO_DAYS_MS, -5_000, 5_000, TWO_DAYS_MS])
def test_the_date_follows_most_wall_clocks_and_the_time_does_not(step_ms: int) -> None:
    nodes = running()
    nodes["n1"].ahead_ms = step_ms
    nodes.run(60)
    assert nodes.table.calendar.changes == ()
    nodes["n2"].ahead_ms = step_ms
    nodes.run(3)
    assert abs(nodes.table.calendar.offset_ms - step_ms) < 10
    nodes.run(300)
    assert (nodes.errors_s(), len(nodes.table.calendar.changes)) == ({0}, 1)


def test_one_of_two_clocks_does_not_move_the_date() -> None:
    nodes = running()
    nodes.only("n1", "n2")
    nodes["n1"].ahead_ms = HOUR_MS
    nodes.run(60)
    assert (nodes.errors_s(), nodes.table.calendar.changes) == ({0}, ())


@pytest.mark.parametrize("step_ms", [-500, 500])
def test_a_small_error_is_corrected_slowly(step_ms: int) -> None:
    nodes = running()
    for machine in nodes.machines.values():
        machine.ahead_ms = step_ms
    nodes.run(10)
    assert nodes.errors_s() == {step_ms / 5_000}
    nodes.run(60)
    assert (nodes.errors_s(), nodes.table.calendar.changes) == ({step_ms / 1_000}, ())


def test_a_reply_that_waited_while_the_process_was_suspended_gives_no_time() -> None:
    nodes = Nodes()
    nodes.run(0.25, delay_s=60.0)
    assert nodes.errors_s() == {0, None}


def test_only_the_leader_sends_the_time() -> None:
    machine, reply = running()["n1"], HeartbeatReply(*BLANK, 1, "n1", False)
    machine.clock.stamp(reply, machine.now, is_leader=False)
    assert reply.now_ms == 0


def test_the_offset_has_a_text() -> None:
    assert describe_offset(600_000) == "600.0 s ahead of the time of the cluster"
    assert describe_offset(-1_500) == "1.5 s behind the time of the cluster"


@pytest.mark.parametrize("field", ["wall_ms", "now_ms", "logged_ms"])
def test_a_time_that_the_clock_could_not_send_on_is_ignored(field: str) -> None:
    nodes = running()
    leader, other = nodes["n1"], nodes["n2"]
    heartbeat = other.heartbeat()
    setattr(heartbeat, field, 2**63 - 1)
    leader.clock.receive(heartbeat, nodes.table, leader.now, is_leader=True)
    reply = HeartbeatReply(*BLANK, heartbeat.number, "n1", True, 2**63 - 1)
    other.clock.receive(reply, nodes.table, other.now, is_leader=False)
    nodes.run(1)
    assert nodes.errors_s() == {0}
