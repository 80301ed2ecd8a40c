"""Lease grants of the meta leader: after which round, to which nodes, and under which table."""

import pytest

from gimmal.cluster.lease import LEASE_S, MARGIN_S
from gimmal.cluster.meta import commands
from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.group import genesis
from gimmal.cluster.meta.lease_grants import LeaseGrants, PendingHeartbeat
from gimmal.cluster.meta.state import REFUSE
from gimmal.cluster.raft import Configuration, Identity, Stored, rewritten
from gimmal.node.control.meta_member import MetaMember
from gimmal.types import Incarnation
from gimmal.version import FEATURE_LEVEL
from gimmal.wire import peer_messages as messages
from gimmal.wire.peer_messages import PeerMessage
from tests.harness.cluster.meta_states import CLUSTER, genesis_without_moves, registration
from tests.harness.cluster.single_node import Node

FOUNDERS = [registration(name) for name in "abcd"]
VOTERS = tuple(node.voter for node in FOUNDERS[:3])


class Leader(Node):
    """Node a, elected by b; the test sends the replies of b. Nodes c and d lead partitions."""

    def __init__(self) -> None:
        founders = tuple(tuple(node._replace(max_level=FEATURE_LEVEL)) for node in FOUNDERS)
        founding = (commands.BOOTSTRAP, CLUSTER, 1, REFUSE, founders, ((0,), (3,)) * 4)
        origin = genesis_without_moves(Configuration(VOTERS, ()), founding)
        super().__init__("a", journal=rewritten(Identity(CLUSTER, VOTERS[0]), Stored(2, None, origin, ())).data)
        self.wait(2)
        for is_pre_vote in (True, False):
            term = [message.term for _, message in self.sent if isinstance(message, messages.VoteRequest)][-1]
            self.take(messages.Vote(*messages.RAFT_BLANK, VOTERS[1], VOTERS[0], term, is_pre_vote, True))
        assert self.meta.is_leader

    @property
    def meta(self) -> MetaMember:
        return self.core.control.meta

    def beat(self, name: str = "d", number: int = 7, source: int = 1) -> None:
        self.take(messages.Heartbeat(*messages.BLANK, number), sender=name, source=source)

    def confirm(self, *, term: int = 0) -> list[tuple[int, bool, int]]:
        """Reply as b to the last round; return the heartbeat replies that are sent then."""
        raft = self.meta.group.raft
        appends = [message for _, message in self.sent if isinstance(message, messages.AppendEntries)]
        last = [append for append in appends if append.target == VOTERS[1]][-1]
        index = last.prev_index + len(last.entries)
        reply = messages.AppendReply(
            *(*messages.RAFT_BLANK, VOTERS[1], VOTERS[0], term or raft.term, True, index, raft.term), last.round
        )
        self.sent.clear()
        self.take(reply)
        return self.replies()

    def replies(self) -> list[tuple[int, bool, int]]:
        """Return (number, is granted, table version) of the heartbeat replies that were sent."""
        return [
            (message.number, message.is_granted, message.table_version)
            for _, message in self.sent
            if isinstance(message, messages.HeartbeatReply) and message.number
        ]

    def settle(self) -> "Leader":
        """Commit an entry of the leader's own term, and receive a heartbeat of each node."""
        self.confirm()
        assert self.meta.group.raft.has_committed_in_term
        for name in "bcd":
            self.meta.autopilot.fencing.on_heartbeat(name, 1, self.now)
        return self

    def next_round(self) -> None:
        begun = self.meta.group.raft.round
        while self.meta.group.raft.round == begun:
            self.wait(0.01)


@pytest.fixture
def leader() -> Leader:
    return Leader().settle()


def test_a_heartbeat_is_granted_after_a_round_that_began_later(leader: Leader) -> None:
    leader.next_round()
    leader.beat()
    assert leader.replies() == [], "the heartbeat waits"
    assert leader.confirm() == [], "this round began earlier"
    leader.next_round()
    assert leader.replies() == [], "this round has no reply yet"
    assert leader.confirm() == [(7, True, 1)]
    leader.next_round()
    assert leader.confirm() == [], "a heartbeat gets one reply"


def test_a_new_leader_announces_itself_to_all_nodes() -> None:
    """Otherwise nodes would be fenced while they search for the leader."""
    announced = {
        (address, message.leader)
        for address, message in Leader().sent
        if isinstance(message, messages.HeartbeatReply) and not message.is_granted
    }
    assert announced == {(f"{name}:7701", "a:7701") for name in "bcd"}


def test_the_leader_grants_its_own_lease_in_the_same_way(leader: Leader) -> None:
    control = leader.core.control
    for _ in range(5):
        leader.next_round()
        leader.confirm()
        leader.turn()
    assert control.incarnation == 1
    assert leader.now < control.lease_until()
    assert control.lease_until() > leader.now
    until = control.lease_until()
    while leader.now < until:
        leader.now += 0.1
        leader.turn()
    assert leader.now >= control.lease_until(), "the leader has received no reply since"


def test_nothing_is_granted_before_an_entry_of_the_leaders_term_is_applied() -> None:
    leader = Leader()
    first = leader.meta.group.raft.round
    leader.beat()
    leader.next_round()
    appends = [message for _, message in leader.sent if isinstance(message, messages.AppendEntries)]
    raft = leader.meta.group.raft
    round_only = messages.AppendReply(
        *(*messages.RAFT_BLANK, VOTERS[1], VOTERS[0], raft.term, True, 1, 1), appends[-1].round
    )
    leader.take(round_only)
    assert raft.confirmed_round > first
    assert leader.replies() == []
    leader.next_round()
    assert leader.confirm() == [(7, True, 1)]


def test_a_reply_of_a_later_term_confirms_nothing(leader: Leader) -> None:
    leader.beat()
    leader.next_round()
    assert leader.confirm(term=leader.meta.group.raft.term + 1) == [(7, False, 1)], (
        "the deposed leader reports that it does not lead"
    )


def test_a_node_that_is_fenced_while_it_waits_gets_no_lease(leader: Leader) -> None:
    leader.beat()
    leader.meta.group.request(None, (commands.FENCE, "d", 1), leader.now)
    leader.next_round()
    assert leader.confirm() == [(7, False, 3)]
    leader.beat(number=8)
    assert (8, False, 3) in leader.replies(), "a fenced node gets its reply at once"


def test_a_failed_node_gets_no_lease_and_keeps_its_leaderships_until_its_lease_expires(leader: Leader) -> None:
    leader.beat()
    heard_at = leader.now
    leader.core.on_refused("d:7701", leader.instant)
    leader.next_round()
    assert leader.confirm() == [(7, False, 1)]
    while leader.now < heard_at + LEASE_S - 0.15:
        leader.next_round()
        leader.confirm()
    assert leader.status()["nodes_alive"] == 4
    for _ in range(2):
        leader.next_round()
        leader.confirm()
    assert leader.status()["nodes_alive"] == 3


def test_an_unreachable_node_with_heartbeats_is_suspected_and_keeps_its_leaderships(leader: Leader) -> None:
    for number in range(1, 21):
        leader.core.on_unreachable("d:7701", leader.instant)
        leader.beat(number=number)
        leader.next_round()
        assert (number, True) in [(answered, is_granted) for answered, is_granted, _ in leader.confirm()]
    assert leader.core.control.accusers("d") != ()


def asked_to_leave(leader: Leader, name: str = "d") -> list[Outcome]:
    """Node d requests its own fencing; return the replies that are sent at once."""
    sent = leader.take(messages.MetaRequest(*messages.BLANK, 3, (commands.FENCE, name, 1)), sender=name)
    return [Outcome(message.outcome) for _, message in sent if isinstance(message, messages.MetaReply)]


def test_a_leader_that_requests_its_fencing_is_fenced_when_its_lease_expires(leader: Leader) -> None:
    raft = leader.meta.group.raft
    last = raft.last_index
    leader.beat()
    over_at = leader.now + LEASE_S + MARGIN_S
    while leader.now < over_at - 0.2:
        assert asked_to_leave(leader) == [Outcome.UNDECIDED]
        leader.next_round()
        leader.beat(number=8)
        leader.confirm()
    leader.wait(over_at - leader.now - 0.01)
    assert raft.last_index == last
    leader.wait(0.02)
    assert raft.last_index == last + 1
    assert asked_to_leave(leader) == [Outcome.UNDECIDED]
    assert leader.status()["nodes_alive"] == 4, "not decided yet"
    leader.confirm()
    assert leader.status()["nodes_alive"] == 3
    assert raft.last_index == last + 1, "fenced once, for any number of requests"
    assert asked_to_leave(leader) == [Outcome.DONE]


def test_a_node_without_leaderships_that_requests_its_fencing_is_fenced_at_once(leader: Leader) -> None:
    assert asked_to_leave(leader, "c") == [Outcome.UNDECIDED]
    leader.next_round()
    leader.confirm()
    assert leader.status()["nodes_alive"] == 3


def test_a_grant_has_the_table_version_at_the_time_it_is_sent(leader: Leader) -> None:
    leader.beat()
    leader.meta.group.request(None, (commands.FENCE, "c", 1), leader.now)
    leader.next_round()
    assert leader.confirm() == [(7, True, 3)]


@pytest.mark.parametrize(("name", "source"), [("d", 0), ("d", 2), ("z", 1)])
def test_an_unknown_incarnation_gets_the_address_of_the_leader_only(leader: Leader, name: str, source: int) -> None:
    leader.beat(name, source=source)
    assert all(not is_granted for _, is_granted, _ in leader.replies())
    leader.next_round()
    assert all(not is_granted for _, is_granted, _ in leader.confirm())


def test_only_the_leader_of_the_meta_group_grants_leases() -> None:
    founding = (commands.BOOTSTRAP, CLUSTER, 1, REFUSE, tuple(map(tuple, FOUNDERS)), ((0,), (3,)) * 4)
    origin = genesis(Configuration(VOTERS, ()), founding)
    node = Node("a", journal=rewritten(Identity(CLUSTER, VOTERS[0]), Stored(2, None, origin, ())).data)
    sent = node.take(messages.Heartbeat(*messages.BLANK, 7), sender="d", source=1)
    assert [granted(message) for _, message in sent if isinstance(message, messages.HeartbeatReply)] == [False]


def granted(message: PeerMessage) -> bool:
    assert isinstance(message, messages.HeartbeatReply)
    return message.is_granted


def test_a_single_voter_grants_at_once() -> None:
    node = Node()
    node.wait(1)
    assert node.now < node.core.control.lease_until()
    assert node.core.control.lease_until() > node.now + 0.5


def test_a_lease_requires_its_table_and_ends_with_its_incarnation(leader: Leader) -> None:
    control = leader.core.control
    for _ in range(5):
        leader.next_round()
        leader.confirm()
        leader.turn()
    lease = control.lifecycle.meta_client.lease
    assert control.lease_until() == lease.valid_until(control.table_sync.version)
    assert leader.now >= lease.valid_until(control.table_sync.version - 1)
    control.lifecycle._lose_registration(leader.now, "a test")
    assert leader.now >= control.lease_until()


def test_heartbeats_wait_in_order_for_later_rounds() -> None:
    grants = LeaseGrants()
    beats = [PendingHeartbeat(Incarnation("d", 1), number, "d:7701", number // 2) for number in range(4)]
    for beat in beats:
        grants.on_heartbeat(beat)
    assert grants.due(0) == []
    assert grants.due(1) == beats[:2]
    assert grants.due(1) == []
    assert grants.give_up() == beats[2:]
    assert not grants
