"""A node that restarts empty forms no second cluster, and a node with seeds joins only their cluster."""

from dataclasses import replace
from typing import Any

import pytest

from gimmal.cluster.bootstrap import INVITED_WITHIN_S, SecondCluster
from gimmal.cluster.meta.commands import REGISTER
from gimmal.wire import peer_messages as messages
from gimmal.wire.codec import VERSION
from gimmal.wire.messages import FetchTable
from gimmal.wire.peer_messages import BLANK
from tests.harness.cluster.meta_states import registration
from tests.harness.cluster.single_node import OTHER_CLUSTER, Node, joined, lone

PEERS = ("a:7701", "b:7701", "c:7701")


def invite(node: Node, name: str = "a", peers: tuple[str, ...] = PEERS) -> None:
    node.take(messages.ClusterInfo(*BLANK, "b:7701", peers, name), cluster=OTHER_CLUSTER)


def invited(sent: list[tuple[str, Any]]) -> list[tuple[str, str]]:
    return [(to, message.invited) for to, message in sent if isinstance(message, messages.ClusterInfo)]


def grown() -> Node:
    """Return node a, which leads a cluster that b has joined. Node b is silent."""
    node = lone()
    node.take(messages.MetaRequest(*BLANK, 1, (REGISTER, tuple(registration("b")))), source=0)
    assert node.status()["nodes_alive"] == 2
    return node


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_first_node_that_restarts_empty_joins_the_cluster_that_invites_it(is_durable: bool) -> None:
    node = Node(is_durable=is_durable)
    node.wait(0.9 * INVITED_WITHIN_S)
    invite(node)
    assert node.core.control.cluster == OTHER_CLUSTER
    assert {address for address, _ in node.wait(1)} == {"b:7701"}


def test_a_first_node_does_not_bootstrap_while_a_cluster_sends_to_its_address() -> None:
    node = Node()
    for _ in range(10):
        node.take(messages.Heartbeat(*BLANK, 1), cluster=OTHER_CLUSTER)
        node.wait(1)
        assert node.status()["cluster"] == ""
    assert f"node b of cluster {OTHER_CLUSTER.hex()} sends to this address" in node.status()["why"]
    with pytest.raises(SecondCluster, match="--join"):
        invite(node, "z")


def test_a_first_node_bootstraps_when_the_other_cluster_has_ended() -> None:
    node = Node()
    node.take(messages.Heartbeat(*BLANK, 1), cluster=OTHER_CLUSTER)
    node.wait(4)
    assert node.status()["state"] == "serving"


def test_a_second_cluster_stops_at_a_late_invitation_and_does_not_serve_after_a_restart() -> None:
    node = Node(is_durable=True)
    node.wait(2)
    with pytest.raises(SecondCluster, match=r"Writes that it has confirmed .* --join b:7701,c:7701"):
        invite(node)
    again = Node(process=2, journal=node.journal, is_durable=True)
    again.wait(0.9 * INVITED_WITHIN_S)
    assert again.status()["incarnation"] == 0
    with pytest.raises(SecondCluster):
        invite(again)


def test_an_invitation_stops_no_node_of_another_name_and_no_node_of_a_larger_cluster() -> None:
    for node, name in ((lone(), "z"), (grown(), "a")):
        invite(node, name)
        assert node.status()["state"] == "serving"


@pytest.mark.slow
def test_the_leader_invites_a_failed_node_before_it_is_fenced_and_twice_within_the_wait() -> None:
    node = grown()
    node.core.on_unreachable("b:7701", node.instant)
    for _ in range(20):
        assert invited(node.wait(INVITED_WITHIN_S + 0.01)).count(("b:7701", "b")) >= 2


def test_a_member_without_a_leader_invites_the_voters() -> None:
    node = joined()
    node.wait(2)
    assert set(invited(node.wait(INVITED_WITHIN_S))) == {("a:7701", "a"), ("b:7701", "b"), ("c:7701", "c")}


@pytest.mark.parametrize(("name", "peers"), [("z", ("s:7701",)), ("a", PEERS)])
def test_a_node_with_seeds_refuses_the_invitation_for_a_node_that_had_its_address(
    name: str, peers: tuple[str, ...]
) -> None:
    node = Node(join=("a:7701", "s:7701"))
    for _ in range(30):
        invite(node, name, peers)
        node.wait(1)
    assert node.status()["cluster"] == ""
    assert "waiting for a node in --join" in node.status()["why"]


def test_a_node_with_silent_seeds_accepts_the_invitation_of_a_cluster_that_has_one_of_them() -> None:
    node = Node(join=("c:7701",))
    invite(node)
    assert node.status()["cluster"] == ""
    node.wait(2.1)
    invite(node)
    assert node.core.control.cluster == OTHER_CLUSTER


def test_a_member_without_a_table_names_its_cluster_to_clients() -> None:
    node = Node("d", join=("b:7701",), is_durable=True)
    node.core.control.meta.cluster = OTHER_CLUSTER
    node.core.receive(b"client", FetchTable(b"", 0, 0, 0), node.instant)
    ((_, reply),) = node.core.drain()
    assert reply.cluster == OTHER_CLUSTER


def test_a_first_node_does_not_bootstrap_beside_nodes_of_another_protocol() -> None:
    node = Node()
    node.core.on_other_protocol(VERSION + 1, node.instant)
    node.wait(2)
    status = node.status()
    assert (status["cluster"], status["protocol"]) == ("", VERSION)
    assert f"protocol version {VERSION + 1} (this one has {VERSION})" in status["why"]
    assert f"protocol version {VERSION + 1}: this process supports version {VERSION}" in node.log[0]


def test_a_node_reports_a_table_that_lacks_its_registration_of_an_earlier_version() -> None:
    node = lone()
    lifecycle, table = node.core.control.lifecycle, node.core.control.table
    assert table is not None
    assert not lifecycle.has_forgotten_table
    lifecycle.incarnation = table.version + 1  # as a reply of the meta group sets it
    assert "waits for the table" in lifecycle.status_reason()
    rows = tuple(row._replace(uuid=bytes(16)) for row in table.nodes)
    lifecycle.on_table(replace(table, version=table.version + 1, nodes=rows), 0.0)
    assert "the meta group has forgotten" in lifecycle.status_reason()
