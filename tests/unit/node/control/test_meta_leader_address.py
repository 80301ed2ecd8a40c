"""The address of the meta group's leader that a node returns."""

from gimmal.cluster.meta import commands
from gimmal.cluster.raft import COMMAND, CONFIGURATION
from gimmal.wire import peer_messages as messages
from tests.harness.cluster.meta_states import CLUSTER, registration
from tests.harness.cluster.single_node import Node, joined


def test_the_address_of_a_leader_is_the_one_that_it_announces() -> None:
    node = joined()
    append = messages.AppendEntries(*messages.RAFT_BLANK, "b/old", node.core.control.meta.voter, 3, 0, 0, 0, 1, ())
    append.peer = "b-old:7701"
    node.take(append)
    answers = [message for _, message in node.take(messages.Heartbeat(*messages.BLANK, 1))]
    assert [answer.leader for answer in answers if type(answer) is messages.HeartbeatReply] == ["b-old:7701"]


def test_an_announced_address_overrides_a_newer_table() -> None:
    node = joined()
    members = tuple(tuple(registration(name)) for name in "abc")
    entries = (
        (3, COMMAND, (commands.BOOTSTRAP, CLUSTER, 3, "refuse", members, ((0, 1, 2), (1, 2, 0)))),
        *((3, COMMAND, (commands.REGISTER, tuple(registration(name)))) for name in "def"),
    )
    voter, version = node.core.control.meta.voter, node.core.control.table_sync.version
    append = messages.AppendEntries(*messages.RAFT_BLANK, "b/old", voter, 3, 0, 0, len(entries), 1, entries)
    append.peer = "b-old:7701"
    sent = node.take(append)
    assert node.core.control.table_sync.version > version
    assert [address for address, message in sent if type(message) is messages.AppendReply] == ["b-old:7701"]


def restarted_leader() -> Node:
    """Return node d, which b has elected. Its log has the address of its earlier incarnation."""
    node = Node("d", join=("b:7701",), is_durable=True)
    node.take(messages.ClusterInfo(*messages.BLANK, "b:7701", ()), cluster=CLUSTER)
    voter = node.core.control.meta.voter
    entries = (
        (3, COMMAND, (commands.REGISTER, tuple(registration("b")))),
        (3, COMMAND, (commands.REGISTER, tuple(registration("d", voter=voter, peer="d-old:7701")))),
        (3, CONFIGURATION, ((voter, "b/1"), ())),
    )
    node.take(messages.AppendEntries(*messages.RAFT_BLANK, "b/1", voter, 3, 0, 0, 0, 1, entries))
    restarted = Node("d", process=2, journal=node.journal, join=("b:7701",), is_durable=True)
    restarted.wait(10)
    for _, message in restarted.sent:  # the table grows by the effects of a reply
        if type(message) is messages.VoteRequest and not restarted.core.control.meta.is_leader:
            restarted.take(messages.Vote(*messages.RAFT_BLANK, "b/1", voter, message.term, message.is_pre_vote, True))
    assert restarted.core.control.meta.is_leader
    return restarted


def test_an_address_in_the_log_of_an_earlier_incarnation_is_not_used() -> None:
    node = restarted_leader()
    assert node.core.control.addresses.of_meta_leader(node.now) == "d:7701"


def test_a_deposed_leader_does_not_name_itself() -> None:
    node = restarted_leader()
    control = node.core.control
    later_term = control.meta.group.raft.term + 1
    node.take(messages.AppendReply(*messages.RAFT_BLANK, "b/1", control.meta.voter, later_term, False, 0, 0, 1))
    assert not control.meta.is_leader
    assert control.addresses.of_meta_leader(node.now) == ""
