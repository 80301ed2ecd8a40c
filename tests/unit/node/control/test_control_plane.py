"""The control plane of a node: messages that it accepts, its registration and its cluster."""

import re
from typing import Any

import pytest

from gimmal.cluster.meta import command_table, commands
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.group import genesis
from gimmal.cluster.meta.state import REFUSE
from gimmal.cluster.raft import COMMAND, CONFIGURATION, Configuration, Entry, Identity, Stored, rewritten
from gimmal.cluster.table import Addresses
from gimmal.wire import peer_messages as messages
from gimmal.wire.messages import ErrorCode, ErrorReply, FetchTable, Refusal, TableRows
from gimmal.wire.peer_messages import PeerMessage
from tests.harness.cluster.memory_io import MemoryIo
from tests.harness.cluster.meta_states import Meta, registration
from tests.harness.cluster.single_node import OTHER_CLUSTER, Node, joined, kinds, lone, refusals

# -- alone ----------------------------------------------------------------------------------


def test_a_single_node_serves_after_the_wait_for_an_invitation() -> None:
    node = Node()
    node.wait(0.6)
    facts = node.status()
    assert (facts["state"], facts["incarnation"], facts["meta_role"], facts["nodes_alive"]) == (
        "serving",
        1,
        "leader",
        1,
    )
    assert facts["partitions_led"] == 8
    assert node.sent == []


def test_a_turn_saves_and_writes_before_it_sends(monkeypatch: pytest.MonkeyPatch) -> None:
    """The turns of a node that stores its replicas, from its start until it serves."""
    node = Node(is_durable=True, storage="disk")
    node.core.control.lifecycle.expect_no_init()
    node.core.on_restored({}, node.instant)
    calls: list[str] = []

    def record(name: str) -> None:
        method = getattr(MemoryIo, name)

        def recorded(*arguments: Any) -> Any:
            calls.append(name)
            return method(*arguments)

        monkeypatch.setattr(MemoryIo, name, recorded)

    for name in ("save", "write", "reply", "send"):
        record(name)
    turns = set()
    for _ in range(40):
        node.now += 0.05
        node.turn()
        turns.add(" ".join(calls))
        calls.clear()
    assert all(re.fullmatch("reply|(save )*(write )?reply send( write)?", turn) for turn in turns), turns
    assert any("save" in turn for turn in turns)
    assert any("write reply" in turn for turn in turns)


def test_a_node_without_a_cluster_refuses_clients_with_a_reason() -> None:
    node = Node(bootstrap=True, expect=3)
    node.wait(1)
    node.core.receive(b"client", FetchTable(b"", 0, 0, 0), node.instant)
    ((_, problem),) = node.core.drain()
    assert isinstance(problem, ErrorReply)
    assert (problem.fault, problem.text) == (
        ErrorCode.NOT_READY,
        "a belongs to no cluster yet: waiting for 2 more nodes (--expect 3)",
    )
    assert node.status()["why"] == problem.text
    assert refusals(node) == [(7, Refusal.MOVED, problem.text)]
    assert node.status()["state"] == "founding"


def test_a_single_node_with_its_journal_restarts_as_a_new_incarnation() -> None:
    node = Node(is_durable=True)
    node.wait(2)
    again = Node(process=2, journal=node.journal, is_durable=True)
    again.wait(6)
    facts = again.status()
    assert facts["cluster"] == node.status()["cluster"]
    assert (facts["state"], facts["incarnation"] > 1) == ("serving", True)
    assert facts["partitions_led"] == 8


def test_a_single_node_without_its_journal_starts_another_cluster() -> None:
    assert Node(process=2).status()["cluster"] != lone().status()["cluster"]


# -- which messages count -------------------------------------------------------------------


@pytest.mark.slow
def test_a_message_of_another_cluster_is_refused_and_logged_once_a_minute() -> None:
    node = lone()
    for _ in range(5):
        assert node.take(messages.Ping(*messages.BLANK, 1, "a", ()), cluster=OTHER_CLUSTER) == []
    assert node.status()["rejected_messages"] >= 5
    rejections = [line for line in node.log if "rejected" in line]
    assert len(rejections) == 1
    assert OTHER_CLUSTER.hex() in rejections[0]
    assert "'b'" in rejections[0]
    node.wait(61)
    node.take(messages.Ping(*messages.BLANK, 1, "a", ()), cluster=OTHER_CLUSTER)
    assert len([line for line in node.log if "rejected" in line]) == 2


def test_a_registration_from_another_cluster_gets_the_cluster_info() -> None:
    node = lone()
    register = messages.MetaRequest(*messages.BLANK, 1, (commands.REGISTER, tuple(registration("z"))))
    ((address, message),) = node.take(register, cluster=OTHER_CLUSTER)
    assert (address, type(message), message.cluster) == ("z:7701", messages.ClusterInfo, node.core.control.cluster)
    other = lone()
    other.take(message, cluster=message.cluster)
    if other.core.control.cluster != message.cluster:
        assert any("rejected" in line for line in other.log)


def test_a_message_for_another_incarnation_is_dropped() -> None:
    node = joined()
    ping = messages.Ping(*messages.BLANK, 1, "d", ())
    assert node.take(ping, destination=1) == []
    assert node.core.control.event_log.counters["other_incarnation"] == 1
    assert kinds(node.take(ping, destination=2)) == [messages.Ack]


@pytest.mark.parametrize(
    "message",
    [
        messages.Ping(*messages.BLANK, 1, "d", ()),
        messages.Heartbeat(*messages.BLANK, 1),
        messages.VoteRequest(*messages.RAFT_BLANK, "b/1", "d/1", 5, False, 5, 5),
        messages.FetchRows(*messages.BLANK, 0),
        messages.MetaRequest(*messages.BLANK, 1, (commands.REGISTER, tuple(registration("z")))),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_node_without_a_cluster_accepts_only_bootstrap_messages(message: PeerMessage) -> None:
    node = Node(bootstrap=True, expect=3)
    assert kinds(node.take(message, cluster=b"")) == []
    assert kinds(node.take(message, cluster=OTHER_CLUSTER)) == []


def test_each_message_has_cluster_incarnation_and_sender() -> None:
    node = joined()
    for _, message in node.wait(3):
        assert (message.cluster, message.source, message.sender) == (node.core.control.cluster, 2, "d")
        assert message.table_version == 2
        assert message.destination in (0, 1)


def test_malformed_messages_are_counted_and_logged_once_a_minute() -> None:
    node = joined()
    for tree in ((), (1,), ("x",) * 6, (node.core.control.cluster, 9, 7, (), (), ())):
        node.take(messages.Heartbeat(*messages.BLANK, 1), table_version=99)
        node.wait(0.5)
        node.take(messages.Rows(*messages.BLANK, tree))
    assert node.status()["protocol_errors"] == 4
    assert len([line for line in node.log if line.startswith("malformed message from node b: ")]) == 1
    assert node.status()["state"] == "serving"


# -- joining --------------------------------------------------------------------------------


def test_a_new_node_registers_and_fetches_the_table_from_the_replying_node() -> None:
    node = Node("d", join=("b:7701",))
    meta = Meta()
    assert node.status()["state"] == "joining"
    node.take(messages.ClusterInfo(*messages.BLANK, "c:7701", ()), cluster=meta.table.cluster)
    (address, request) = node.wait(0.5)[-1]
    assert isinstance(request, messages.MetaRequest)
    assert (address, request.command[0]) == ("c:7701", commands.REGISTER)
    meta.do(*request.command)
    node.take(
        messages.MetaReply(*messages.BLANK, request.number, int(Outcome.DONE), 2, "", "c:7701"),
        sender="c",
        table_version=2,
    )
    assert [to for to, message in node.wait(0.1) if isinstance(message, messages.FetchRows)] == ["c:7701"]
    node.take(messages.Rows(*messages.BLANK, meta.table.to_wire()), sender="c")
    facts = node.status()
    assert (facts["state"], facts["incarnation"], facts["table_version"]) == ("serving", 2, 2)


def test_a_lost_table_is_fetched_again_without_a_known_address() -> None:
    node = Node("d", join=("b:7701",))
    node.take(messages.ClusterInfo(*messages.BLANK, "c:7701", ()), cluster=OTHER_CLUSTER)
    (_, request) = node.wait(0.5)[-1]
    assert isinstance(request, messages.MetaRequest)
    reply = messages.MetaReply(*messages.BLANK, request.number, int(Outcome.DONE), 2, "", "c:7701")
    node.take(reply, sender="c", table_version=2)
    for _ in range(3):
        sent = node.wait(5)  # all replies are lost
        assert messages.FetchRows not in kinds(sent[10:])
        node.take(messages.HeartbeatReply(*messages.BLANK, 1, "c:7701", False), sender="c", table_version=2)
        assert [to for to, message in node.wait(0.1) if isinstance(message, messages.FetchRows)] == ["c:7701"]


def test_a_refused_node_keeps_registering_and_logs_the_reason() -> None:
    node = Node("d", join=("b:7701",))
    node.take(messages.ClusterInfo(*messages.BLANK, "c:7701", ()), cluster=OTHER_CLUSTER)
    (_, request) = node.wait(0.5)[-1]
    assert isinstance(request, messages.MetaRequest)
    reply = messages.MetaReply(*messages.BLANK, request.number, int(Outcome.REFUSED), 0, "the name is taken", "c:7701")
    node.take(reply, sender="c")
    assert node.status()["why"] == "d is not registered in its cluster: the name is taken"
    assert any("the name is taken" in line for line in node.log)
    assert messages.MetaRequest in kinds(node.wait(2))
    assert node.status()["cluster"] == OTHER_CLUSTER.hex(), "it bootstraps no cluster"


def test_a_node_abandons_a_cluster_that_never_replies() -> None:
    node = Node("d", join=("b:7701",))
    node.take(messages.ClusterInfo(*messages.BLANK, "c:7701", ()), cluster=OTHER_CLUSTER)
    node.wait(9)
    assert node.status()["cluster"] == OTHER_CLUSTER.hex()
    assert messages.Hello in kinds(node.wait(5))
    assert node.status()["cluster"] == ""


@pytest.mark.slow
def test_a_member_with_its_journal_never_abandons_its_cluster() -> None:
    node = Node("d", join=("b:7701",), is_durable=True)
    meta = Meta()
    meta.register("d")
    node.take(messages.ClusterInfo(*messages.BLANK, "b:7701", ()), cluster=meta.table.cluster)
    node.learn(meta.table)
    again = Node("d", process=2, journal=node.journal, join=("b:7701",), bootstrap=True, is_durable=True)
    again.wait(600)
    facts = again.status()
    assert (facts["state"], facts["cluster"]) == ("joining", meta.table.cluster.hex())
    assert any("restored from its journal" in line for line in again.log)
    assert messages.Hello in kinds(again.sent), "it asks its seeds for their cluster"


def test_a_new_node_that_has_voted_stays_in_that_cluster() -> None:
    node = Node("d", join=("b:7701",), is_durable=True)
    node.take(messages.ClusterInfo(*messages.BLANK, "b:7701", ()), cluster=OTHER_CLUSTER)
    voter = node.core.control.lifecycle.me.voter
    request = messages.VoteRequest(*messages.RAFT_BLANK, "b/1", voter, 5, False, 5, 5)
    request.peer = "b:7701"
    ((address, vote),) = [(to, m) for to, m in node.take(request) if isinstance(m, messages.Vote)]
    assert (address, vote.is_granted) == ("b:7701", True)
    again = Node("d", process=2, journal=node.journal, join=("b:7701",), is_durable=True)
    again.wait(60)
    assert again.status()["cluster"] == OTHER_CLUSTER.hex()
    assert again.core.control.meta.group.raft.vote == "b/1"


def test_a_restarted_voter_finds_addresses_of_voters_in_its_log() -> None:
    node = Node("d", join=("b:7701",), is_durable=True)
    node.take(messages.ClusterInfo(*messages.BLANK, "b:7701", ()), cluster=OTHER_CLUSTER)
    voter = node.core.control.lifecycle.me.voter
    entries = (
        (3, COMMAND, (commands.REGISTER, tuple(registration("e")))),
        (3, CONFIGURATION, ((voter, "b/1", "e/1"), ())),
    )
    append = messages.AppendEntries(*messages.RAFT_BLANK, "b/1", voter, 3, 0, 0, 0, 1, entries)
    append.peer = "b:7701"
    assert messages.AppendReply in kinds(node.take(append))
    again = Node("d", process=2, journal=node.journal, join=("b:7701",), is_durable=True)
    again.wait(10)
    addresses = {address for address, message in again.sent if isinstance(message, messages.VoteRequest)}
    assert addresses == {"e:7701"}, "neither the table nor the log has an address of b"


def test_a_leader_of_a_meta_group_without_a_table_keeps_its_registration() -> None:
    node = joined()
    voter = node.core.control.lifecycle.me.voter
    for end, entries in ((0, ((1, CONFIGURATION, ((voter,), ())),)), (1, ())):
        append = messages.AppendEntries(*messages.RAFT_BLANK, "evil/1", voter, 1, end, end, 1, 1, entries)
        append.peer = "evil:1"
        node.take(append)
    for _ in range(200):
        node.now = max(node.now, node.core.next_deadline())
        node.turn()
    assert node.core.control.meta.role == "leader"
    assert node.now > 105.0, "the node does not run without pause"
    assert node.status()["incarnation"] == 2


def test_a_malformed_log_entry_is_ignored_in_the_search_for_addresses() -> None:
    node = Node("d", join=("b:7701",), is_durable=True)
    node.take(messages.ClusterInfo(*messages.BLANK, "b:7701", ()), cluster=OTHER_CLUSTER)
    voter = node.core.control.lifecycle.me.voter
    entries = ((3, COMMAND, ()), (3, CONFIGURATION, ((voter, "b/1"), ())))
    node.take(messages.AppendEntries(*messages.RAFT_BLANK, "b/1", voter, 3, 0, 0, 0, 1, entries))
    again = Node("d", process=2, journal=node.journal, join=("b:7701",), is_durable=True)
    again.wait(10)
    assert again.core.control.meta.group.raft.last_index == 2


def test_a_command_of_a_later_version_is_refused_and_not_skipped() -> None:
    node = joined()
    meta, entries = node.core.control.meta, ((3, COMMAND, (max(command_table.COMMANDS) + 1, "argument")),)
    sent = node.take(messages.AppendEntries(*messages.RAFT_BLANK, "b/1", meta.voter, 3, 0, 0, 1, 1, entries))
    assert meta.group.raft.last_index == 0
    assert messages.AppendReply not in kinds(sent)
    assert node.status()["protocol_errors"] == 1


@pytest.mark.slow
def test_a_registered_node_never_abandons_its_cluster() -> None:
    node = joined()
    cluster = node.status()["cluster"]
    node.wait(600)
    assert node.status()["cluster"] == cluster
    assert refusals(node) == [(7, Refusal.MOVED, "d is not the leader of partition 0")]


def test_a_node_whose_name_was_registered_again_loses_its_registration() -> None:
    node = joined()
    node.core.receive(b"client", FetchTable(b"", 0, 0, 0), node.instant)
    ((_, rows),) = node.core.drain()
    assert isinstance(rows, TableRows)
    meta = Meta()
    meta.register("d")
    meta.fence("d")
    meta.register("d", process=2)
    node.learn(meta.table)
    facts = node.status()
    assert (facts["state"], facts["incarnation"], facts["partitions_led"]) == ("joining", 0, 0)
    assert any("lost its registration as incarnation 2" in line for line in node.log)
    ((_, _, text),) = refusals(node)
    assert text.startswith("d is not registered in its cluster: ")
    sent = kinds(node.wait(2))
    assert messages.MetaRequest in sent
    assert messages.Heartbeat not in sent
    assert messages.Ping not in sent


def test_a_fenced_node_refuses_operations_and_sends_heartbeats() -> None:
    node = joined()
    meta = Meta()
    meta.register("d")
    meta.fence("d")
    node.learn(meta.table)
    assert (node.status()["state"], node.status()["incarnation"]) == ("fenced", 2)
    assert refusals(node) == [(7, Refusal.MOVED, "d is fenced, and serves again after 1 s of regular heartbeats")]
    ((_, refusal, _),) = refusals(node, OTHER_CLUSTER)
    assert refusal == Refusal.WRONG_CLUSTER
    assert messages.Heartbeat in kinds(node.wait(2))


# -- at the door ----------------------------------------------------------------------------


def test_a_member_replies_to_a_new_node_with_its_cluster_info() -> None:
    node = lone()
    hello = messages.Hello(*messages.BLANK, tuple(registration("z")), 3, False, "")
    ((address, message),) = node.take(hello, cluster=b"", sender="z")
    assert (address, type(message)) == ("z:7701", messages.ClusterInfo)
    assert isinstance(message, messages.ClusterInfo)
    assert message.leader == "a:7701"
    assert node.take(hello, cluster=b"", sender="z") == [], "at most once a second"


def test_a_single_node_registers_a_new_one() -> None:
    node = lone()
    register = messages.MetaRequest(*messages.BLANK, 7, (commands.REGISTER, tuple(registration("z"))))
    sent = node.take(register, sender="z", source=0)
    ((address, reply),) = [(to, m) for to, m in sent if isinstance(m, messages.MetaReply)]
    assert (address, reply.number, reply.outcome, reply.leader) == ("z:7701", 7, Outcome.DONE, "a:7701")
    assert reply.value == node.status()["table_version"]
    assert node.status()["nodes_alive"] == 2


@pytest.mark.parametrize(
    "command", [(), (commands.FENCE, "a", 1), (commands.BOOTSTRAP,), (99, 1), (commands.REGISTER, ())]
)
def test_nodes_cannot_request_commands_of_the_meta_leader(command: tuple[Any, ...]) -> None:
    node = joined()
    ((address, reply),) = node.take(messages.MetaRequest(*messages.BLANK, 1, command))
    assert isinstance(reply, messages.MetaReply)
    assert (address, reply.outcome) == ("b:7701", Outcome.MALFORMED)


def test_a_new_meta_leader_applies_earlier_entries_before_it_refuses_a_node() -> None:
    founders = [registration(name) for name in "abcd"]
    voters = tuple(node.voter for node in founders[:3])
    founding = (commands.BOOTSTRAP, OTHER_CLUSTER, 1, REFUSE, tuple(map(tuple, founders)), ((0,),) * 8)
    origin = genesis(Configuration(voters, ()), founding)
    again = tuple(registration("d", 2))
    # An earlier leader has committed incarnation 2 of d. This voter does not know that yet.
    entries = (Entry(2, COMMAND, (commands.FENCE, "d", 1)), Entry(2, COMMAND, (commands.REGISTER, again)))
    journal = rewritten(Identity(OTHER_CLUSTER, voters[0]), Stored(2, None, origin, entries)).data
    node = Node("a", process=2, journal=journal, is_durable=True)
    node.wait(2)
    for is_pre_vote in (True, False):
        term = [message.term for _, message in node.sent if isinstance(message, messages.VoteRequest)][-1]
        node.take(messages.Vote(*messages.RAFT_BLANK, voters[1], voters[0], term, is_pre_vote, True))
    assert node.status()["meta_role"] == "leader"
    request = messages.MetaRequest(*messages.BLANK, 7, (commands.REGISTER, again))
    assert messages.MetaReply not in kinds(node.take(request, sender="d", source=4))
    raft = node.core.control.meta.group.raft
    reply = messages.AppendReply(
        *(*messages.RAFT_BLANK, voters[1], voters[0], raft.term, True, raft.last_index, raft.term), 1
    )
    replies = [message for _, message in node.take(reply) if isinstance(message, messages.MetaReply)]
    assert [(reply.outcome, reply.value) for reply in replies] == [(Outcome.DONE, 3)]


def test_the_meta_leader_fences_a_node_that_refuses_connections() -> None:
    node = lone()
    node.take(messages.MetaRequest(*messages.BLANK, 7, (commands.REGISTER, tuple(registration("z")))), source=0)
    node.core.on_refused("z:7701", node.instant)
    node.wait(0.2)
    assert node.status()["nodes_alive"] == 1
    assert any("z (incarnation" in line and "fenced" in line for line in node.log)


def test_addresses_may_be_of_several_networks() -> None:
    networks = (("inside", Addresses("i:1", "i:2")), ("host", Addresses("h:1", "h:2")))
    node = Node(networks=networks)
    node.wait(0.6)
    assert node.core.control.table is not None
    assert node.core.control.table.nodes[0].networks == (("default", Addresses("a:7700", "a:7702")), *networks)
