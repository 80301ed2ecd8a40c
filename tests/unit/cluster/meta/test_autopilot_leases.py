"""Leases and fencing: a partition leader is fenced after its lease has expired, and gets no new lease before."""

from gimmal.cluster.lease import LEASE_S, MARGIN_S
from gimmal.cluster.meta import commands
from gimmal.cluster.meta.autopilot import Autopilot, AutopilotParameters, FencingInput
from gimmal.types import Incarnation
from tests.harness.cluster.meta_states import Meta
from tests.unit.cluster.meta.test_autopilot import Suspicions

PARAMETERS = AutopilotParameters()
WAIT_S = LEASE_S + MARGIN_S
TINY = 1e-6
FENCE_B = [(commands.FENCE, "b", 1)]


class SimulatedFencing:
    """The autopilot on node a. Node b leads a partition, and node c leads none."""

    def __init__(self) -> None:
        self.meta = Meta("abc", ("abc", "bca"))
        self.autopilot = Autopilot(PARAMETERS)
        self.now = 50.0
        self.is_settled = True
        self.autopilot.start(self.now)

    def heartbeat(self, name: str) -> bool:
        """Receive a heartbeat and return whether its reply may grant a lease."""
        incarnation = self.meta.incarnation(name)
        self.autopilot.fencing.on_heartbeat(name, incarnation, self.now)
        return self.autopilot.fencing.accept(name, incarnation, self.now)

    def check(self, suspicions: Suspicions | None = None) -> list[tuple[object, ...]]:
        """Return the fencing commands that are due now."""
        self.autopilot.fencing.on_connection_refused("unknown", 1, self.now)  # forces a check
        view = FencingInput(Incarnation("a", 1), self.meta.table, self.is_settled)
        return self.autopilot.fencing.due_commands(view, suspicions or Suspicions(), self.now)

    def run(self, seconds: float, alive: str = "") -> None:
        """Advance the time while some nodes send heartbeats."""
        for _ in range(round(seconds / 0.25)):
            self.now += 0.25
            for name in alive:
                self.heartbeat(name)
            assert self.check() == []


def established() -> SimulatedFencing:
    """Return an autopilot whose leader was elected long ago."""
    fencing = SimulatedFencing()
    fencing.run(5, alive="bc")
    return fencing


def test_a_failed_leader_is_fenced_when_its_lease_has_expired() -> None:
    fencing = established()
    last_heartbeat_at = fencing.now
    fencing.now += 0.1
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    assert fencing.check() == []
    fencing.now = last_heartbeat_at + WAIT_S - TINY
    assert fencing.check() == []
    fencing.now = last_heartbeat_at + WAIT_S
    assert fencing.check() == FENCE_B


def test_the_expiry_of_a_lease_is_a_deadline() -> None:
    fencing = established()
    last_heartbeat_at = fencing.now
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    while fencing.autopilot.fencing.next_deadline() < last_heartbeat_at + WAIT_S:
        fencing.now = fencing.autopilot.fencing.next_deadline()
        assert (
            fencing.autopilot.fencing.due_commands(
                FencingInput(Incarnation("a", 1), fencing.meta.table, True), Suspicions(), fencing.now
            )
            == []
        )
    assert fencing.autopilot.fencing.next_deadline() == last_heartbeat_at + WAIT_S


def test_a_suspected_leader_is_fenced_when_its_lease_has_expired() -> None:
    fencing = established()
    last_heartbeat_at = fencing.now
    fencing.run(1.0, alive="c")
    assert fencing.now - last_heartbeat_at >= PARAMETERS.doubt_after_s
    fencing.now = last_heartbeat_at + WAIT_S - TINY
    assert fencing.check(Suspicions(b="ac")) == []
    fencing.now = last_heartbeat_at + WAIT_S
    assert fencing.check(Suspicions(b="ac")) == FENCE_B


def test_a_failed_node_without_leaderships_is_fenced_at_once() -> None:
    fencing = established()
    fencing.autopilot.fencing.on_connection_refused("c", 1, fencing.now)
    assert fencing.check() == [(commands.FENCE, "c", 1)]


def test_a_node_is_not_fenced_at_once_while_an_uncommitted_entry_may_elect_it() -> None:
    fencing = established()
    last_heartbeat_at = fencing.now
    fencing.is_settled = False
    fencing.autopilot.fencing.on_connection_refused("c", 1, fencing.now)
    assert fencing.check() == []
    fencing.now = last_heartbeat_at + WAIT_S
    assert fencing.check() == [(commands.FENCE, "c", 1)]


def test_a_new_meta_leader_waits_for_leases_of_its_predecessor() -> None:
    fencing = SimulatedFencing()
    fencing.heartbeat("c")
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    fencing.now = 50.0 + WAIT_S - TINY
    assert fencing.check() == []
    fencing.now = 50.0 + WAIT_S
    assert fencing.check() == FENCE_B


def test_heartbeats_before_the_election_do_not_shorten_the_wait() -> None:
    fencing = established()
    fencing.autopilot.stop()
    fencing.now += 10
    elected_at = fencing.now
    fencing.autopilot.start(fencing.now)
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    fencing.now = elected_at + WAIT_S - TINY
    assert fencing.check() == []


def test_a_failed_node_gets_no_lease() -> None:
    fencing = established()
    assert fencing.autopilot.fencing.may_get_lease("b", 1)
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    assert not fencing.autopilot.fencing.may_get_lease("b", 1), "a pending heartbeat gets no lease either"
    last_heartbeat_at = fencing.now
    fencing.now += 0.5
    assert not fencing.heartbeat("b")
    fencing.now = last_heartbeat_at + WAIT_S
    assert fencing.check() == FENCE_B, "a refused heartbeat does not delay the fencing"


def test_a_node_gets_no_lease_while_its_fence_command_is_in_progress() -> None:
    fencing = established()
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    fencing.now += WAIT_S
    (command,) = fencing.check()
    fencing.autopilot.fencing.on_proposed(command)
    fencing.now += 0.1
    assert not fencing.heartbeat("b")
    assert command not in fencing.check(), "FENCE is proposed once"
    fencing.now += WAIT_S
    fencing.autopilot.fencing.on_heartbeat("b", 1, fencing.now)
    assert not fencing.heartbeat("b"), "its FENCE may be applied at any time"
    fencing.autopilot.on_decided(command)  # it was not committed
    assert fencing.heartbeat("b")


def test_a_heartbeat_clears_a_suspicion() -> None:
    fencing = established()
    fencing.now += PARAMETERS.doubt_after_s - 0.1
    assert fencing.heartbeat("b")
    fencing.now += 0.5
    assert fencing.check(Suspicions(b="ac")) == []


def test_a_refused_connection_is_forgotten_after_heartbeats_for_longer_than_a_lease() -> None:
    fencing = established()
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    fencing.now += WAIT_S + 0.1
    assert fencing.heartbeat("b")
    assert FENCE_B[0] not in fencing.check()


def test_an_unknown_incarnation_gets_no_lease() -> None:
    fencing = established()
    assert not fencing.autopilot.fencing.accept("b", 2, fencing.now)
    assert not fencing.autopilot.fencing.may_get_lease("z", 1)


# -- nodes that request their fencing


def test_a_leader_that_requests_its_fencing_is_fenced_after_its_lease() -> None:
    fencing = established()
    last_heartbeat_at = fencing.now
    fencing.now += 0.1
    fencing.autopilot.fencing.on_leaving("b", 1, fencing.now)
    assert fencing.autopilot.next_deadline() <= fencing.now, "it is checked in the same turn"
    assert fencing.check() == []
    fencing.now = last_heartbeat_at + WAIT_S - TINY
    assert not fencing.heartbeat("b"), "it gets no more leases, so that its lease expires"
    assert fencing.check() == []
    fencing.now = last_heartbeat_at + WAIT_S
    assert fencing.check() == FENCE_B


def test_a_node_that_has_transferred_all_leaderships_is_fenced_at_once() -> None:
    fencing = established()
    fencing.autopilot.fencing.on_leaving("c", 1, fencing.now)
    assert fencing.check() == [(commands.FENCE, "c", 1)]
    fencing.is_settled = False
    assert fencing.check() == [], "an uncommitted entry may elect it"


def test_a_check_fences_a_node_once_for_several_reasons() -> None:
    fencing = established()
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    fencing.autopilot.fencing.on_leaving("b", 1, fencing.now)
    fencing.autopilot.fencing.on_leaving("b", 1, fencing.now)
    fencing.now += 5.0
    (command,) = [command for command in fencing.check(Suspicions(b="ac")) if command[1] == "b"]
    fencing.autopilot.fencing.on_proposed(command)
    fencing.autopilot.fencing.on_leaving("b", 1, fencing.now)
    assert command not in fencing.check(Suspicions(b="ac"))


def test_a_node_that_left_stays_fenced_but_its_next_incarnation_gets_leases() -> None:
    fencing = established()
    fencing.autopilot.fencing.on_leaving("b", 1, fencing.now)
    fencing.meta.fence("b")
    fencing.run(5, alive="bc")
    fencing.meta.register("b", process=2)
    assert fencing.meta.incarnation("b") > 1
    fencing.autopilot.fencing.on_heartbeat("b", fencing.meta.incarnation("b"), fencing.now)
    assert fencing.heartbeat("b")


# -- nodes that fail together


def test_a_new_leader_fences_all_failed_nodes_together() -> None:
    fencing = SimulatedFencing()
    fencing.check()
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    fencing.run(PARAMETERS.fence_after_s - 0.25)  # c may have failed too
    fencing.now += 0.25
    assert fencing.check() == [(commands.FENCE, "b", 1, "c", 1)]
    fencing.autopilot.fencing.on_proposed((commands.FENCE, "b", 1, "c", 1))
    assert not fencing.autopilot.fencing.may_get_lease("c", 1)
    assert fencing.check() == []


def test_a_silent_node_delays_the_fencing_of_others_only_after_an_election() -> None:
    fencing = established()
    fencing.now += 0.1
    fencing.autopilot.fencing.on_connection_refused("b", 1, fencing.now)
    fencing.now += WAIT_S
    assert fencing.check() == FENCE_B


def test_a_node_whose_replicas_were_restored_by_a_later_process_is_fenced_sooner() -> None:
    fencing = established()
    fencing.autopilot.fencing.on_replaced("b", 1)
    fencing.run(1, alive="bc")
    fencing.run(1, alive="c")
    fencing.now += WAIT_S - 1
    assert fencing.check() == FENCE_B
