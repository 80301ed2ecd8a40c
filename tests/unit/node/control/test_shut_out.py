"""The cluster reports a node that has stored replicas and cannot register."""

from pathlib import Path
from typing import Any

import pytest

from gimmal.cluster.meta.commands import REGISTER, Registration, Restored, is_well_formed, set_weight_command
from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.table import COMPLETE
from gimmal.node.control.shut_out import FORGOTTEN_AFTER_S, REPORTED_AFTER_S
from gimmal.replication.stored_replicas import StoredReplica
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.wire.peer_messages import BLANK, ClusterInfo, Heartbeat, MetaReply, MetaRequest
from tests.harness.cluster.meta_states import Meta, registration
from tests.harness.cluster.single_node import Node, lone

ORIGINAL = registration("b")
TWIN = registration("twin")._replace(name="b", voter="b/2")
LONG_S = int(REPORTED_AFTER_S) + 2
REMOVED_AFTER_S = int(AutopilotParameters().forget_after_s) + 30
ENDS = ((0, 1, 7),)


class Cluster:
    """Node a leads a cluster, in which an empty process has the name b."""

    def __init__(self) -> None:
        self.leader = lone()
        self.twin = self.register(TWIN, has_replicas=False).value

    def register(self, node: Registration, *earlier: bytes, has_replicas: bool = True, **fields: Any) -> MetaReply:
        restored = Restored(tuple((uuid, COMPLETE) for uuid in (*earlier, node.uuid)), **fields)
        request = MetaRequest(*BLANK, 1, (REGISTER, tuple(node), tuple(restored)), has_replicas)
        sent = self.leader.take(request, source=0, sender=node.name) + self.leader.wait(0.01)
        (reply,) = [message for _, message in sent if isinstance(message, MetaReply)]
        return reply

    def run(self, seconds: int, *nodes: Registration, has_twin: bool = True, **options: Any) -> None:
        """Let nodes ask for their registration once a second."""
        for step in range(2 * seconds):
            if has_twin:
                self.leader.take(Heartbeat(*BLANK, step + 1), source=self.twin)
            for node in nodes if step % 2 else ():
                self.register(node, **options)
            self.leader.wait(0.5)

    @property
    def report(self) -> str:
        return str(self.leader.status()["shut_out"])


def test_the_leader_reports_a_node_with_replicas_until_it_has_its_name_again() -> None:
    cluster = Cluster()
    cluster.run(2, ORIGINAL)
    assert not cluster.report, "the other process may be about to be fenced"
    cluster.run(LONG_S, ORIGINAL)
    assert cluster.report.startswith("node b at b:7701 is shut out")
    assert "another process, at twin:7701, has its name; stop that process" in cluster.report
    assert "on purpose, stop the node at b:7701 instead" in cluster.report
    assert cluster.leader.log.count(cluster.report) == 1
    assert cluster.register(ORIGINAL).text == cluster.report, "the node itself is not told to use another name"
    cluster.run(4, ORIGINAL, has_twin=False)
    assert cluster.register(ORIGINAL).value > cluster.twin
    assert not cluster.report


def test_the_report_covers_taken_addresses_and_ends_when_the_nodes_have_stopped() -> None:
    cluster, other = Cluster(), registration("c")._replace(networks=TWIN.networks)
    cluster.run(LONG_S, other, ORIGINAL)
    assert cluster.report.startswith("2 nodes are shut out. The first: node c at c:7701 is shut out")
    assert "node 'b' already has the client (default) address twin:7700" in cluster.report
    cluster.run(int(FORGOTTEN_AFTER_S))
    assert not cluster.report


@pytest.mark.slow
@pytest.mark.parametrize("node", [ORIGINAL, registration("c")], ids=["restarted", "joined"])
def test_a_node_whose_run_is_forgotten_stays_out_until_it_is_emptied(node: Registration) -> None:
    cluster = Cluster()
    forgotten = cluster.twin + 1
    cluster.run(REMOVED_AFTER_S, node, has_twin=False, ends=ENDS, incarnation=forgotten)
    assert cluster.report.startswith(f"node {node.name} is shut out, because the meta group has forgotten")
    cluster.run(REMOVED_AFTER_S, has_twin=False)
    assert not cluster.register(node, ends=ENDS, incarnation=forgotten).value, "it was stopped for some minutes"
    assert cluster.register(node, incarnation=forgotten).value
    assert not cluster.report


@pytest.mark.slow
def test_an_operator_can_remove_a_node_while_the_run_of_another_is_forgotten() -> None:
    cluster = Cluster()
    group = cluster.leader.core.control.meta.group
    group.request(None, set_weight_command("b", 0, accepts_fewer_replicas=True), cluster.leader.instant.seconds)
    cluster.run(REMOVED_AFTER_S, registration("c"), has_twin=False, ends=ENDS, incarnation=1000)
    assert cluster.report
    assert "b" not in group.state.nodes


def test_removals_do_not_wait_forever_for_a_node_whose_run_is_forgotten() -> None:
    cluster = Cluster()
    cluster.register(registration("c"), ends=ENDS, incarnation=1000)
    meta, now = cluster.leader.core.control.meta, cluster.leader.instant.seconds
    assert meta.shut_out.delays_removal(meta.group.state.nodes["b"], now)
    assert not meta.shut_out.delays_removal(meta.group.state.nodes["b"], now + 24 * 3600)


@pytest.mark.parametrize("rest", [(-1,), ("7",), (None,), (7.0,), (7, 7)])
def test_a_registration_with_a_malformed_incarnation_is_rejected(rest: tuple[Any, ...]) -> None:
    starts = ((ORIGINAL.uuid, COMPLETE),)
    assert is_well_formed((REGISTER, tuple(ORIGINAL), (starts, ENDS, 7)))
    assert not is_well_formed((REGISTER, tuple(ORIGINAL), (starts, ENDS, *rest)))


@pytest.mark.slow
def test_the_run_of_a_removed_node_does_not_count_as_forgotten() -> None:
    cluster = Cluster()
    cluster.run(REMOVED_AFTER_S, has_twin=False)
    assert "b" not in cluster.leader.core.control.meta.group.state.nodes
    assert cluster.register(ORIGINAL, ends=ENDS, incarnation=cluster.twin).value


def test_an_empty_node_is_not_reported() -> None:
    cluster = Cluster()
    cluster.run(LONG_S, ORIGINAL, has_replicas=False)
    assert not cluster.report


def test_a_node_that_waits_for_the_fencing_of_its_earlier_process_is_not_shut_out() -> None:
    assert "is not fenced yet" in Cluster().register(ORIGINAL, TWIN.uuid).text


def test_a_fenced_process_that_repeats_its_request_is_not_shut_out_by_a_taken_address() -> None:
    cluster = Cluster()
    cluster.run(4, has_twin=False)
    assert cluster.register(registration("c")._replace(networks=TWIN.networks), has_replicas=False).value
    assert cluster.register(TWIN).value == cluster.twin


def stored_node(meta: Meta, replicas: dict[int, StoredReplica]) -> Node:
    node = Node("d", join=("b:7701",), data_dir=Path("data"))
    node.core.on_restored(replicas, node.instant)
    node.take(ClusterInfo(*BLANK, "b:7701", ("b:7701",)), cluster=meta.table.cluster)
    return node


def claims_of(node: Node) -> set[bool]:
    return {message.has_replicas for _, message in node.wait(1) if isinstance(message, MetaRequest)}


@pytest.mark.parametrize("commit", [0, 1])
def test_a_node_says_whether_it_has_restored_entries(commit: int) -> None:
    node = stored_node(Meta(), {0: StoredReplica(Engine(Footprint()), commit, commit)})
    assert claims_of(node) == {bool(commit)}


def test_a_node_that_started_empty_and_loses_its_name_says_that_it_may_have_writes() -> None:
    meta = Meta()
    node = stored_node(meta, {})
    meta.register("d")
    node.learn(meta.table)
    meta.fence("d")
    meta.register("d", 2)
    node.learn(meta.table)
    assert node.status()["incarnation"] == 0
    assert claims_of(node) == {True}
