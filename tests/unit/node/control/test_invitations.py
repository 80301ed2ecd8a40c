"""A node finds its cluster again, although the nodes that it knows have left it."""

from pathlib import Path

from gimmal.wire import peer_messages as messages
from gimmal.wire.peer_messages import BLANK
from tests.harness.cluster.single_node import OTHER_CLUSTER, Node, joined, kinds, lone
from tests.unit.cluster.meta.test_lease_grants import Leader


def test_an_unregistered_node_follows_an_invitation() -> None:
    node = Node("d", join=("b:7701",))
    node.take(messages.ClusterInfo(*BLANK, "", ("b:7701",)), cluster=OTHER_CLUSTER)
    assert {address for address, _ in node.wait(2)} == {"b:7701"}
    node.take(messages.ClusterInfo(*BLANK, "c:7701", ("c:7701",)), sender="c")
    assert {address for address, message in node.wait(1) if isinstance(message, messages.MetaRequest)} == {"c:7701"}


def test_a_registered_node_ignores_a_late_invitation() -> None:
    node = joined()
    node.take(messages.ClusterInfo(*BLANK, "old:7701", ("old:7701",)), sender="c")
    assert "old:7701" not in {address for address, _ in node.wait(1)}


def test_the_leader_invites_a_removed_voter_that_requests_votes() -> None:
    node = lone()
    request = messages.VoteRequest(*BLANK, "b:7701", "b/1", node.core.control.meta.voter, 1, True, 0, 0)
    sent = node.take(request, source=0)
    assert ("b:7701", messages.ClusterInfo) in zip((address for address, _ in sent), kinds(sent), strict=True)
    (invitation,) = (message for _, message in sent if isinstance(message, messages.ClusterInfo))
    assert invitation.leader == node.core.control.lifecycle.me.peer


def test_a_voter_reports_no_missing_leader_before_it_has_asked_to_be_registered() -> None:
    node = Node(process=2, journal=Leader().journal, data_dir=Path("data"))
    node.wait(30)
    node.core.on_restored({}, node.instant)
    node.wait(5)
    assert "no leader of the meta group" not in str(node.log)
    node.wait(10)
    assert "no leader of the meta group" in str(node.log)
