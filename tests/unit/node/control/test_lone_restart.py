"""A lone node does not wait for its earlier process. Every other node does."""

import pytest

from gimmal.cluster.bootstrap import INVITED_WITHIN_S, SecondCluster
from gimmal.cluster.lease import LEASE_S
from gimmal.cluster.meta.commands import REGISTER
from gimmal.node.control.lifecycle import OutdatedJournal
from gimmal.wire import peer_messages as messages
from gimmal.wire.peer_messages import BLANK
from tests.harness.cluster.data_planes import incr
from tests.harness.cluster.meta_states import registration
from tests.harness.cluster.single_node import OTHER_CLUSTER, Node
from tests.harness.cluster.stored_node import StoredNode


class UninvitedNode(StoredNode):
    """The node of a local store that has the first cluster of its key. No time passes while it starts."""

    def start(self) -> None:
        self.boot()
        self.core.control.lifecycle.expect_no_invitation()
        self.restore()
        while self.core.next_deadline() <= self.seconds:
            self.turn()


def durable() -> Node:
    node = Node(is_durable=True)
    node.wait(2)
    return node


def restarted(node: Node) -> Node:
    return Node(process=2, journal=node.journal, now=node.now, is_durable=True)


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", [False, True])
def test_the_node_of_a_store_serves_without_any_wait(loses_power: bool) -> None:
    node = UninvitedNode()
    for count in (1, 2, 3):
        assert node.core.control.lease_until() > node.seconds == 0
        assert node.ask(incr(b"count")) == count
        node.kill(loses_power=loses_power)
        node.start()


def test_an_invitation_stops_a_node_that_has_not_waited_for_it() -> None:
    node = UninvitedNode()
    invitation = messages.ClusterInfo(*BLANK, "b:7701", ("b:7701",), "n1")
    invitation.cluster = OTHER_CLUSTER
    with pytest.raises(SecondCluster):
        node.core.receive_from_node(invitation, node.instant())


def test_another_lone_node_waits_only_for_an_invitation() -> None:
    node = restarted(durable())
    node.wait(INVITED_WITHIN_S)
    assert (node.status()["state"], node.status()["has_lease"]) == ("serving", 1)


def hear_of_table(node: Node, entries_ahead: int, sender: str = "b") -> None:
    version = node.status()["meta_last_index"] + entries_ahead
    node.take(messages.ClusterInfo(*BLANK, "b:7701", ("b:7701",)), sender=sender, table_version=version)


def test_the_only_voter_stops_before_its_election_if_its_journal_is_old() -> None:
    first = durable()
    node = restarted(first)
    node.wait(0.9 * INVITED_WITHIN_S)
    assert node.status()["meta_term"] == first.status()["meta_term"]
    with pytest.raises(OutdatedJournal, match="node b knows entry"):
        hear_of_table(node, 1)


@pytest.mark.parametrize(("entries_ahead", "sender"), [(0, "b"), (1, "a")])
def test_the_only_voter_stops_neither_for_its_own_entries_nor_for_its_copy(entries_ahead: int, sender: str) -> None:
    node = restarted(durable())
    hear_of_table(node, entries_ahead, sender)
    node.wait(1)
    assert node.status()["state"] == "serving"


def test_the_only_voter_of_two_nodes_waits_for_its_earlier_lease() -> None:
    """It may run on a copy of the directory, and the other node hears both processes."""
    first = durable()
    first.take(messages.MetaRequest(*BLANK, 1, (REGISTER, tuple(registration("b")))), source=0)
    node = restarted(first)
    node.wait(LEASE_S)
    assert (node.status()["voters"], node.status()["incarnation"]) == (1, 0)
    node.wait(5)
    assert node.status()["state"] == "serving"


@pytest.mark.parametrize("has_restarted", [False, True])
def test_another_process_with_its_name_does_not_get_a_lone_node_fenced(has_restarted: bool) -> None:
    node = restarted(durable()) if has_restarted else durable()
    table = node.core.control.table
    twin = registration("a", 3, peer="z:7701")._replace(voter=node.core.control.meta.voter)
    node.take(messages.MetaRequest(*BLANK, 1, (REGISTER, tuple(twin))), source=0)
    assert node.core.control.table == table


def test_a_lone_node_that_repeats_its_registration_does_not_fence_itself() -> None:
    node = durable()
    table = node.core.control.table
    node.core.control.lifecycle.verify_registration(node.now)
    node.wait(1)
    assert node.core.control.table == table
