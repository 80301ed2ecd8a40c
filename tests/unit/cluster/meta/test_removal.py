"""Nodes that leave the cluster for good: who is removed, and how other nodes forget it."""

import pytest

from gimmal.cluster.membership import MemberJoined
from gimmal.cluster.meta import commands
from gimmal.cluster.meta.autopilot import Autopilot, AutopilotParameters, FencingInput
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.fencing import Fencing
from gimmal.cluster.raft import Configuration
from gimmal.node.event_log import table_changes
from gimmal.types import Incarnation
from gimmal.wire import peer_messages as messages
from tests.harness.cluster.meta_states import Meta
from tests.harness.cluster.single_node import Node, joined
from tests.harness.membership.membership_cluster import Cluster, profile_of
from tests.transcripts.nodes_stage import Stage
from tests.unit.cluster.meta.test_autopilot import Suspicions

PARAMETERS = AutopilotParameters()
ME = Incarnation("a", 1)
VOTERS = Configuration(("a/1", "b/1", "c/1"), ())


def fenced(name: str = "d", weight: int = -1) -> Meta:
    """A cluster of a, b, c and d, in which only d has no replicas, and one node is fenced since second 0."""
    meta = Meta("abcd", ("abc",))
    if weight >= 0:
        assert meta.do(*commands.set_weight_command(name, weight, accepts_fewer_replicas=True)).outcome == Outcome.DONE
    meta.fence(name)
    return meta


def due(meta: Meta, now: float, configuration: Configuration = VOTERS, *, is_settled: bool = True) -> list[str]:
    """Apply the removals that are proposed `now` seconds after the fencing; return the names."""
    autopilot = Autopilot(PARAMETERS)
    autopilot.start(0.0)
    autopilot.fencing.due_commands(FencingInput(ME, meta.table, is_settled), Suspicions(), 0.0)
    return apply_due(meta, autopilot, now, configuration, is_settled=is_settled)


def apply_due(
    meta: Meta, autopilot: Autopilot, now: float, configuration: Configuration = VOTERS, *, is_settled: bool = True
) -> list[str]:
    proposed = autopilot.removal_commands(FencingInput(ME, meta.table, is_settled), configuration, now)
    for command in proposed:
        assert meta.do(*command).outcome == Outcome.DONE
    return [str(name) for _, name, _ in proposed]


def test_a_node_that_is_fenced_for_long_is_removed() -> None:
    meta = fenced()
    assert due(meta, PARAMETERS.forget_after_s - 1) == []
    assert due(meta, PARAMETERS.forget_after_s, is_settled=False) == []
    assert due(meta, PARAMETERS.forget_after_s) == ["d"]
    assert meta.table.node("d") is None
    assert due(meta, 2 * PARAMETERS.forget_after_s) == []


def test_a_failed_node_stays_while_the_cluster_lacks_a_third_voter() -> None:
    meta = Meta("abc", ("ab",))
    meta.fence("c")
    assert due(meta, PARAMETERS.forget_after_s, Configuration(("a/1", "b/1"), ())) == []
    assert due(meta, PARAMETERS.forget_after_s, Configuration(("a/1",), ())) == ["c"]


def test_a_node_with_weight_0_is_removed_sooner() -> None:
    meta = fenced(weight=0)
    assert due(meta, PARAMETERS.remove_after_s - 1) == []
    assert due(meta, PARAMETERS.remove_after_s) == ["d"]


def test_a_node_with_weight_0_is_removed_when_its_process_has_ended() -> None:
    for weight, expected in ((0, ["d"]), (-1, [])):
        for end in (Fencing.on_connection_refused, Fencing.on_leaving):
            meta = fenced(weight=weight)
            autopilot = Autopilot(PARAMETERS)
            autopilot.start(0.0)
            assert apply_due(meta, autopilot, 1.0) == []
            end(autopilot.fencing, "d", meta.incarnation("d"), 1.0)
            assert apply_due(meta, autopilot, 1.0) == expected


def test_a_node_with_a_replica_or_a_vote_stays() -> None:
    assert due(fenced("c"), 1_000) == []
    meta = fenced()
    assert due(meta, 1_000, Configuration(("a/1", "b/1", "d/1"), ())) == []
    assert due(meta, 1_000, Configuration(("a/1", "b/1", "c/1"), ("d/1",))) == []


def test_a_live_node_stays() -> None:
    meta = fenced(weight=0)
    meta.unfence("d")
    assert due(meta, 1_000) == []


def test_a_removed_name_that_is_registered_again_is_fenced_again() -> None:
    """The fencing time of the earlier incarnation does not count: the node would be removed at once."""
    meta = fenced()
    autopilot = Autopilot(PARAMETERS)
    autopilot.start(0.0)

    def look(now: float) -> float | None:
        view = FencingInput(ME, meta.table, is_settled=True)
        autopilot.fencing.due_commands(view, Suspicions(), now)
        return autopilot.fencing.fenced_since.get("d")

    assert look(0.1) == 0.1
    assert due(meta, PARAMETERS.forget_after_s) == ["d"]
    assert look(0.2) is None
    meta.register("d", process=2)
    meta.fence("d")
    assert look(0.5) == 0.5


def test_the_log_names_a_removed_node() -> None:
    meta = fenced()
    before = meta.table
    due(meta, 1_000)
    assert table_changes(before, meta.table) == [("info", "node d was removed from the cluster")]


# -- the leader of the meta group removes itself


@pytest.mark.slow
def test_no_lease_expires_while_the_leader_of_the_meta_group_is_drained() -> None:
    stage = Stage()

    def perform(command: str) -> None:
        name, *arguments = command.split()
        list(stage.perform(name, arguments))

    for command in ("start n1 expect 4 join n1", "start n2 join n1", "start n3 join n1", "start n4 join n1", "run 5"):
        perform(command)
    controls = {name: process.core.control for name, process in stage.processes.items()}
    assert controls["n1"].meta.is_leader
    perform("weight n1 0")
    for _ in range(150):
        perform("run 0.01")
        assert all(control.lease_until() > stage.now for control in controls.values())
    assert [control.meta.role for control in controls.values()] == ["none", "leader", "voter", "voter"]


# -- gossip


def test_gossip_forgets_a_removed_member() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.paused.add("n3")
    cluster.run(30)
    rows = [(name, 1, profile_of(name)) for name in ("n1", "n2")]
    cluster.machines["n1"].adopt(rows, cluster.now, 7)
    assert list(cluster.machines["n1"].members) == ["n1", "n2"]
    cluster.run(60)
    assert "n3" in cluster.machines["n2"].members, "this node has an older table"
    assert "n3" not in cluster.machines["n1"].members, "gossip does not bring it back"
    assert cluster.machines["n1"].adopt([*rows, ("n3", 8, profile_of("n3"))], cluster.now, 8) == [MemberJoined("n3", 8)]


@pytest.mark.parametrize("seconds", [0.0, 0.3, 0.7, 1.1, 1.6, 2.4, 5.0])
def test_a_member_can_be_removed_while_it_is_probed_or_suspected(seconds: float) -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster.paused.add("n3")
    cluster.run(seconds)
    for name in ("n1", "n2"):
        cluster.machines[name].adopt([(name, 1, profile_of(name)) for name in ("n1", "n2")], cluster.now, 7)
    cluster.run(30)
    assert [len(cluster.machines[name].members) for name in ("n1", "n2")] == [2, 2]
    assert cluster.machines["n1"].is_well("n2")


# -- the removed node itself


def registrations(node: Node) -> int:
    return sum(isinstance(message, messages.MetaRequest) for _, message in node.sent)


def test_a_removed_node_that_is_alive_registers_again() -> None:
    node = joined()
    meta = Meta()
    meta.register("d")
    meta.fence("d")
    assert meta.do(commands.REMOVE_NODE, "d", meta.incarnation("d")).outcome == Outcome.DONE
    node.sent.clear()
    node.learn(meta.table)
    assert node.status()["state"] == "joining"
    assert registrations(node) > 0
    meta.register("d")
    node.learn(meta.table)
    assert (node.status()["state"], node.status()["incarnation"]) == ("serving", 5)


def test_a_removed_node_without_replies_registers_again() -> None:
    """No other node has its address, so it gets neither replies nor a newer table."""
    node = joined()
    node.sent.clear()
    node.wait(5)
    assert registrations(node) > 0
