"""Nodes with wrong wall clocks agree on one time, and durations do not depend on the leader."""

from dataclasses import replace

import pytest

from gimmal.cluster.table import FENCED, Table
from gimmal.node.cluster_clock import ClusterClock, HybridClock, describe_offset
from gimmal.types import Instant
from gimmal.wire.peer_messages import BLANK, Heartbeat, HeartbeatReply, PeerMessage
from tests.harness.cluster.fake_network import three_nodes

EPOCH_MS = 1_700_000_000_000
TEN_MINUTES_MS = 600_000


class Machine:
    """A node's clocks. `ahead_ms` is the error of its wall clock."""

    def __init__(self, name: str, ahead_ms: int = 0, now_s: float = 0.0) -> None:
        self.name = name
        self.ahead_ms = ahead_ms
        self.booted_at_s = now_s
        self.hybrid = HybridClock(self.instant(now_s))
        self.clock = ClusterClock(self.hybrid)
        self.number = 0

    def instant(self, now_s: float) -> Instant:
        return Instant(7.0 + now_s - self.booted_at_s, EPOCH_MS + int(now_s * 1000) + self.ahead_ms)

    def error_ms(self, now_s: float) -> int:
        """Return the difference between the time of this node's leaders and real time."""
        return self.hybrid.read(self.instant(now_s)).unix_ms - EPOCH_MS - int(now_s * 1000)

    def heartbeat(self, now_s: float) -> Heartbeat:
        self.number += 1
        heartbeat = Heartbeat(*BLANK, self.number)
        heartbeat.sender = self.name
        self.clock.stamp(heartbeat, self.instant(now_s), is_leader=False)
        return heartbeat


def exchange(leader: Machine, others: list[Machine], now_s: float, table: Table, delay_s: float = 0.001) -> None:
    """One heartbeat of each node to the leader of the meta group, and the replies."""
    heartbeats = [(other, other.heartbeat(now_s)) for other in others]
    for _, heartbeat in heartbeats:
        leader.clock.receive(heartbeat, table, leader.instant(now_s))
    leader.clock.lead(table, leader.name, leader.instant(now_s))
    for other, heartbeat in heartbeats:
        reply: PeerMessage = HeartbeatReply(*BLANK, heartbeat.number, "leader", True)
        leader.clock.stamp(reply, leader.instant(now_s), is_leader=True)
        other.clock.receive(reply, table, other.instant(now_s + delay_s))


@pytest.fixture
def table() -> Table:
    return three_nodes()


def test_the_first_time_is_the_median_of_all_wall_clocks(table: Table) -> None:
    wrong, right, also_right = Machine("n1", TEN_MINUTES_MS), Machine("n2"), Machine("n3", 3)
    assert not wrong.clock.is_set
    exchange(wrong, [right, also_right], 1.0, table)
    assert [machine.clock.is_set for machine in (wrong, right, also_right)] == [True] * 3
    assert all(abs(machine.error_ms(1.0)) <= 5 for machine in (wrong, right, also_right))
    assert [round(machine.clock.offset_ms, -2) for machine in (wrong, right, also_right)] == [TEN_MINUTES_MS, 0, 0]


def test_a_leader_waits_for_the_clocks_of_all_nodes_that_are_alive(table: Table) -> None:
    leader, other = Machine("n1", TEN_MINUTES_MS), Machine("n2")
    exchange(leader, [other], 1.0, table)
    assert [leader.clock.is_set, other.clock.is_set] == [False, False]
    nodes = [row._replace(status=FENCED) if row.name == "n3" else row for row in table.nodes]
    exchange(leader, [other], 2.0, replace(table, nodes=tuple(nodes)))
    assert [leader.clock.is_set, other.clock.is_set] == [True, True]


def test_a_single_node_has_the_time_at_once(table: Table) -> None:
    alone = Machine("n1", TEN_MINUTES_MS)
    alone.clock.lead(replace(table, nodes=table.nodes[:1]), "n1", alone.instant(0.0))
    assert alone.clock.is_set
    assert alone.clock.offset_ms == 0


@pytest.mark.parametrize("ahead_ms", [-TEN_MINUTES_MS, TEN_MINUTES_MS])
@pytest.mark.parametrize("leads", [False, True])
def test_a_node_that_comes_back_with_a_wrong_clock_takes_the_time_of_the_others(
    table: Table, *, ahead_ms: int, leads: bool
) -> None:
    """Also if it becomes leader of the meta group before it has received the time."""
    first, second, third = Machine("n1"), Machine("n2"), Machine("n3")
    exchange(first, [second, third], 1.0, table)
    back = Machine("n3", ahead_ms, now_s=100.0)
    for now_s in range(100, 400):
        if leads:
            exchange(back, [first, second], now_s, table)
        else:
            exchange(first, [second, back], now_s, table)
    assert all(abs(machine.error_ms(400.0)) <= 10 for machine in (first, second, back))
    assert round(back.clock.offset_ms, -2) == ahead_ms


def test_a_wall_clock_that_jumps_changes_no_duration(table: Table) -> None:
    leader, other, third = Machine("n1"), Machine("n2"), Machine("n3")
    exchange(leader, [other, third], 1.0, table)
    leader.ahead_ms = TEN_MINUTES_MS
    for now_s in range(2, 302):
        exchange(leader, [other, third], now_s, table)
    assert all(abs(machine.error_ms(302.0)) <= 20 for machine in (leader, other, third))
    for machine in (leader, other, third):  # all jump: there is no right clock, but durations hold
        machine.ahead_ms += TEN_MINUTES_MS
    for now_s in range(302, 602):
        exchange(leader, [other, third], now_s, table)
    assert all(0 <= machine.error_ms(602.0) <= 3_100 for machine in (leader, other, third))


def test_a_reply_that_waited_while_the_process_was_suspended_is_ignored(table: Table) -> None:
    leader, other, third = Machine("n1"), Machine("n2"), Machine("n3")
    exchange(leader, [other, third], 1.0, table)
    exchange(leader, [other, third], 2.0, table, delay_s=60.0)
    assert abs(other.error_ms(100.0)) <= 5


def test_only_the_leader_sends_the_time(table: Table) -> None:
    leader, other = Machine("n1"), Machine("n2")
    leader.clock.lead(replace(table, nodes=table.nodes[:1]), "n1", leader.instant(0.0))
    heartbeat = other.heartbeat(1.0)
    reply = HeartbeatReply(*BLANK, heartbeat.number, "n1", False)
    leader.clock.stamp(reply, leader.instant(1.0), is_leader=False)
    assert reply.now_ms == 0
    other.clock.receive(reply, table, other.instant(1.0))
    assert not other.clock.is_set


def test_the_offset_has_a_text() -> None:
    assert describe_offset(600_000) == "600.0 s ahead of the time of the cluster"
    assert describe_offset(-1_500) == "1.5 s behind the time of the cluster"


def test_a_time_that_the_clock_could_not_send_on_is_ignored(table: Table) -> None:
    leader, other = Machine("n1"), Machine("n2")
    heartbeat = replace(other.heartbeat(1.0), wall_ms=2**63 - 1, now_ms=2**63 - 1)
    leader.clock.receive(heartbeat, table, leader.instant(1.0))
    assert not leader.clock.is_set
    exchange(leader, [other, Machine("n3")], 2.0, table)
    reply = HeartbeatReply(*BLANK, other.heartbeat(3.0).number, "n1", True, 2**63 - 1)
    other.clock.receive(reply, table, other.instant(3.0))
    assert abs(other.error_ms(3.0)) <= 5
