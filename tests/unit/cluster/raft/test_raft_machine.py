"""One Raft voter: what it sends, what it saves first, and how it handles invalid messages."""

from dataclasses import replace
from itertools import pairwise
from math import inf

import pytest

from gimmal.cluster.raft import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    BecameLeader,
    Committed,
    Configuration,
    Entry,
    Event,
    HardState,
    Installed,
    Raft,
    RaftParameters,
    Role,
    SecondLeader,
    Snapshot,
    SteppedDown,
    Stored,
)
from gimmal.wire import limits
from gimmal.wire.peer_messages import (
    RAFT_BLANK,
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    RaftMessage,
    Vote,
    VoteRequest,
)
from tests.harness.raft.raft_group import ConstantRandom, Group, Packet

ABC = Configuration(("a", "b", "c"), ())
START = Stored(1, None, Snapshot(1, 1, ABC, ()))
HUGE = limits.INTEGER_MAX


def voter(stored: Stored = START, me: str = "a") -> Raft:
    return Raft(me, stored, RaftParameters(), ConstantRandom(0.5), 0.0)


def append(
    term: int, prev: tuple[int, int] = (1, 1), *entries: tuple[int, int, object], commit: int = 0
) -> RaftMessage:
    return AppendEntries(*RAFT_BLANK, "b", "a", term, *prev, commit, 7, entries)


def replies(raft: Raft, now: float = 0.0) -> list[RaftMessage]:
    """Save, and return the messages of the voter."""
    raft.on_saved(now)
    return [message for _, message in raft.drain()]


# -- nothing is sent before the state that it depends on is durable


def test_a_vote_is_sent_after_it_is_saved() -> None:
    raft = voter()
    assert raft.receive(VoteRequest(*RAFT_BLANK, "b", "a", 2, False, 1, 1), 1.0) == []
    assert raft.drain() == []
    unsaved = raft.unsaved()
    assert unsaved is not None
    assert unsaved.hard_state == HardState(2, "b")
    assert unsaved.entries == ()
    assert replies(raft) == [Vote(*RAFT_BLANK, "a", "b", 2, is_pre_vote=False, is_granted=True)]
    assert raft.unsaved() is None


def test_entries_are_acknowledged_after_they_are_saved() -> None:
    raft = voter()
    events = raft.receive(append(2, (1, 1), (2, NOOP, ()), (2, COMMAND, ("x",)), commit=2), 1.0)
    assert events == [Committed(2, Entry(2, NOOP, ()))]
    assert raft.drain() == []
    unsaved = raft.unsaved()
    assert unsaved == (HardState(2, None), None, 2, (Entry(2, NOOP, ()), Entry(2, COMMAND, ("x",))))
    (reply,) = replies(raft)
    assert isinstance(reply, AppendReply)
    assert (reply.is_accepted, reply.index, reply.round) == (True, 3, 7)


def test_replaced_entries_have_to_be_saved_again() -> None:
    raft = voter()
    raft.receive(append(2, (1, 1), (2, NOOP, ()), (2, COMMAND, ("x",)), (2, COMMAND, ("y",))), 1.0)
    raft.on_saved(1.0)
    raft.receive(append(3, (2, 2), (3, NOOP, ())), 2.0)
    assert raft.unsaved() == (HardState(3, None), None, 3, (Entry(3, NOOP, ()),))
    assert raft.last_index == 3


def test_a_pre_vote_changes_no_durable_state() -> None:
    raft = voter()
    assert raft.tick(2.0) == []
    assert (raft.role, raft.term) == (Role.PRE_CANDIDATE, 1)
    assert [type(message) for _, message in raft.drain()] == [VoteRequest, VoteRequest]
    raft.receive(VoteRequest(*RAFT_BLANK, "b", "a", 5, True, 1, 1), 2.0)
    assert raft.unsaved() is None
    assert [message for _, message in raft.drain()] == [
        Vote(*RAFT_BLANK, "a", "b", 5, is_pre_vote=True, is_granted=True)
    ]


def test_a_single_voter_commits_when_its_entries_are_saved() -> None:
    raft = voter(Stored(1, None, Snapshot(1, 1, Configuration(("a",), ()), ())))
    assert raft.next_deadline() == 0.0, "a single voter needs no election timeout"
    assert raft.tick(0.0) == [BecameLeader(2)]
    assert raft.propose(("x",), 0.0) == 3
    assert raft.commit_index == 1
    assert raft.on_saved(0.0) == [Committed(2, Entry(2, NOOP, (1,))), Committed(3, Entry(2, COMMAND, ("x",)))]
    assert (raft.leader, raft.match_index("a"), raft.next_deadline()) == ("a", 3, inf)


def test_a_snapshot_of_saved_entries_delays_no_message() -> None:
    raft = voter()
    raft.receive(append(2, (1, 1), (2, NOOP, ()), commit=2), 1.0)
    raft.on_saved(1.0)
    raft.compact(2, ("state",))
    assert [type(message) for _, message in raft.drain()] == [AppendReply]
    assert raft.unsaved() == (HardState(2, None), Snapshot(2, 2, ABC, ("state",)), 3, ())


def test_a_received_snapshot_is_acknowledged_after_it_is_saved() -> None:
    raft = voter()
    install = InstallSnapshot(*RAFT_BLANK, "b", "a", 2, 9, 2, 7, 0, ABC.to_wire(), ("state",))
    assert raft.receive(install, 1.0) == [Installed(Snapshot(9, 2, ABC, ("state",)))]
    assert raft.drain() == []
    (reply,) = replies(raft)
    assert isinstance(reply, AppendReply)
    assert (reply.is_accepted, reply.index) == (True, 9)
    assert raft.receive(install, 1.0) == [], "a duplicate has no effect"
    assert raft.stored == Stored(2, None, Snapshot(9, 2, ABC, ("state",)), ())


def test_a_restarted_voter_commits_the_entries_behind_its_snapshot_again() -> None:
    raft = voter(Stored(2, None, Snapshot(1, 1, ABC, ()), (Entry(2, NOOP, ()), Entry(2, COMMAND, ("x",)))))
    assert (raft.commit_index, raft.last_index) == (1, 3)
    assert raft.receive(append(2, (3, 2), commit=3), 1.0) == [
        Committed(2, Entry(2, NOOP, ())),
        Committed(3, Entry(2, COMMAND, ("x",))),
    ]


# -- which nodes start an election


def test_a_node_without_a_configuration_starts_no_election() -> None:
    raft = voter(Stored())
    assert raft.next_deadline() == inf
    assert raft.tick(1e9) == []
    assert raft.campaign(1e9) == []
    assert raft.role is Role.FOLLOWER


def test_a_node_without_a_configuration_votes_and_replies() -> None:
    raft = voter(Stored())
    raft.receive(VoteRequest(*RAFT_BLANK, "b", "a", 2, False, 1, 1), 1.0)
    raft.receive(append(2), 1.0)
    vote, reply = replies(raft)
    assert isinstance(vote, Vote)
    assert vote.is_granted
    assert isinstance(reply, AppendReply)
    assert (reply.is_accepted, reply.index, reply.index_term) == (False, 0, 0)


def test_a_learner_follows_and_starts_no_election() -> None:
    raft = voter(Stored(1, None, Snapshot(1, 1, Configuration(("b",), ("a",)), ())))
    raft.receive(append(2, (1, 1), (2, NOOP, ()), commit=2), 1.0)
    assert (raft.commit_index, raft.next_deadline()) == (2, inf)


def test_a_voter_can_start_an_election_until_its_removal_commits() -> None:
    raft = voter()
    removal = (2, CONFIGURATION, (("b", "c"), ()))
    raft.receive(append(2, (1, 1), removal), 1.0)
    assert raft.next_deadline() < inf, "the others may need its log"
    raft.receive(append(2, (2, 2), commit=2), 1.0)
    assert raft.next_deadline() == inf


# -- live leaders, and newer terms


@pytest.fixture
def follower() -> Raft:
    """Return a voter that received a message of the leader of term 3 at second 1."""
    raft = voter()
    raft.receive(append(3), 1.0)
    replies(raft)
    return raft


def test_a_voter_with_a_live_leader_refuses_pre_votes_and_ignores_elections(follower: Raft) -> None:
    follower.receive(VoteRequest(*RAFT_BLANK, "c", "a", 9, True, 99, 9), 1.7)
    follower.receive(VoteRequest(*RAFT_BLANK, "c", "a", 9, False, 99, 9), 1.7)
    assert replies(follower) == [Vote(*RAFT_BLANK, "a", "c", 3, is_pre_vote=True, is_granted=False)]
    assert (follower.term, follower.leader) == (3, "b")


def test_a_voter_votes_at_once_and_starts_an_election_soon_when_its_leader_has_failed(follower: Raft) -> None:
    follower.on_leader_gone(0.1)
    assert follower.leader is None
    assert 0.1 <= follower.next_deadline() <= 0.1 + RaftParameters().heartbeat_s
    follower.receive(VoteRequest(*RAFT_BLANK, "c", "a", 6, False, HUGE, HUGE), 0.1)
    assert (follower.term, follower.vote) == (6, "c")


def test_a_leader_ignores_a_report_that_it_has_failed() -> None:
    leader = voter(Stored(1, None, Snapshot(1, 1, Configuration(("a",), ()), ())))
    leader.tick(0.0)
    leader.on_leader_gone(0.1)
    assert leader.role is Role.LEADER


def test_a_voter_votes_when_the_election_timeout_has_passed(follower: Raft) -> None:
    follower.receive(VoteRequest(*RAFT_BLANK, "c", "a", 9, False, 99, 9), 1.75)
    assert replies(follower) == [Vote(*RAFT_BLANK, "a", "c", 9, is_pre_vote=False, is_granted=True)]
    assert (follower.term, follower.leader) == (9, None)


def test_the_time_between_elections_grows_while_there_is_no_leader(follower: Raft) -> None:
    """On overloaded machines, votes may arrive later than the next election would start."""
    least_s, times_s = RaftParameters().election_timeout_s, [1.0]
    for _ in range(8):
        times_s.append(follower.next_deadline())
        follower.tick(times_s[-1])
    pauses_s = [later - earlier for earlier, later in pairwise(times_s[1:])]
    assert all(least_s <= pause_s <= 2 * least_s for pause_s in pauses_s[:3])
    assert all(4 * least_s <= pause_s <= 8 * least_s for pause_s in pauses_s[4:])
    follower.receive(append(3, (1, 1)), times_s[-1])
    assert follower.next_deadline() <= times_s[-1] + 2 * least_s


def test_a_voter_that_has_asked_for_an_outdated_term_asks_again_after_a_usual_timeout(follower: Raft) -> None:
    """After a long partition, it may be the only one that can win. The refusal shows that votes arrive in time."""
    least_s, now = RaftParameters().election_timeout_s, 0.0
    for _ in range(8):
        now = follower.next_deadline()
        follower.tick(now)
    replies(follower, now)
    follower.receive(Vote(*RAFT_BLANK, "b", "a", 4, is_pre_vote=True, is_granted=False), now)
    assert now + least_s <= follower.next_deadline() <= now + 2 * least_s  # an election in term 4 may end first
    follower.tick(follower.next_deadline())
    assert [(type(request), request.term) for request in replies(follower)] == [(VoteRequest, 5)] * 2


def test_a_follower_accepts_one_leader_per_term(follower: Raft) -> None:
    other = replace(append(3, (1, 1), (3, COMMAND, ("x",))), voter="c")
    assert follower.receive(other, 1.1) == [SecondLeader("c", 3)]
    assert (follower.leader, follower.last_index, follower.drain()) == ("b", 1, [])


def test_a_leader_of_an_older_term_gets_the_newer_term(follower: Raft) -> None:
    follower.receive(append(2, (1, 1), (2, NOOP, ())), 1.1)
    (reply,) = replies(follower)
    assert isinstance(reply, AppendReply)
    assert (reply.is_accepted, reply.term, follower.last_index) == (False, 3, 1)


def test_a_candidate_of_an_older_term_gets_the_newer_term(follower: Raft) -> None:
    follower.receive(VoteRequest(*RAFT_BLANK, "c", "a", 2, False, 99, 2), 9.0)
    assert replies(follower) == [Vote(*RAFT_BLANK, "a", "c", 3, is_pre_vote=False, is_granted=False)]


def test_a_refused_pre_vote_updates_the_term_of_a_voter() -> None:
    raft = voter()
    raft.tick(2.0)
    raft.receive(Vote(*RAFT_BLANK, "b", "a", 7, is_pre_vote=True, is_granted=False), 2.0)
    assert (raft.role, raft.term) == (Role.FOLLOWER, 7)


def test_an_unexpected_reply_does_not_raise_the_term() -> None:
    raft = voter()
    raft.tick(2.0)
    raft.receive(Vote(*RAFT_BLANK, "unknown", "a", 7, is_pre_vote=True, is_granted=False), 2.0)
    raft.receive(Vote(*RAFT_BLANK, "unknown", "a", 2, is_pre_vote=True, is_granted=True), 2.0)
    raft.receive(AppendReply(*RAFT_BLANK, "b", "a", 7, False, 0, 0, 0), 2.0)
    assert (raft.role, raft.term) == (Role.PRE_CANDIDATE, 1)


# -- leader


def test_a_reply_to_a_round_of_an_older_term_confirms_nothing() -> None:
    """An append of the first leadership arrives during the second, whose rounds start at one again."""
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    leader = group["n1"]
    for _ in range(50):
        leader.start_round(group.now)
    group.finish("n1")
    late = [packet for packet in group.in_flight if packet.target == "n2"][-1]
    group.in_flight.clear()
    group.elect("n2")
    group.elect("n1")
    group.settle()
    number = leader.start_round(group.now)
    assert isinstance(late.message, AppendEntries)
    assert number is not None
    assert number < late.message.round
    group.in_flight.append(late)
    group.settle(lambda packet: packet is late or packet.source == "n2")
    assert leader.role is Role.LEADER
    assert leader.confirmed_round < number


def test_a_leader_without_a_quorum_steps_down_in_its_term() -> None:
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    group.run(5.0)
    assert group.leaders == ["n1"], "heartbeats keep the leadership"
    silent_since = group.now
    group.in_flight.clear()
    events: list[Event] = []
    while not events:
        group.now = group["n1"].next_deadline()
        events = group.tick("n1")
        group.in_flight.clear()
    assert events == [SteppedDown(2)]
    assert group.now - silent_since <= group.parameters.election_timeout_s
    assert (group["n1"].term, group["n1"].leader, group["n1"].role) == (2, None, Role.FOLLOWER)


def test_all_proposals_of_a_turn_are_sent_in_one_message() -> None:
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    for number in range(5):
        group["n1"].propose((number,), group.now)
    group.finish("n1")
    assert [(packet.target, len(packet.message.entries)) for packet in group.in_flight] == [("n2", 5), ("n3", 5)]  # type: ignore[attr-defined]
    group.settle()
    assert [voter.state for voter in group.voters.values()] == [((0,), (1,), (2,), (3,), (4,))] * 3


def test_the_messages_in_flight_to_a_follower_are_limited() -> None:
    group = Group(["n1", "n2", "n3"], parameters=RaftParameters(in_flight_max=4, entries_per_append_max=2))
    group.elect("n1")
    for number in range(100):
        group.propose("n1", number)
        group.settle(lambda packet: "n3" not in (packet.source, packet.target))
    assert group["n1"].commit_index == 102
    group.settle()
    assert group["n1"].match_index("n3") == 2
    group.run(1.0)
    assert group["n1"].match_index("n3") == 102


def test_a_round_is_confirmed_when_a_quorum_has_replied() -> None:
    group = Group(["n1", "n2", "n3"])
    group.elect("n1")
    leader = group["n1"]
    asked_at = group.now = group.now + 0.01
    number = leader.start_round(group.now)
    group.finish("n1")
    assert number is not None
    assert leader.confirmed_round < number
    assert leader._leadership is not None
    assert leader._leadership.confirmed_since < asked_at
    group.now += 0.02
    group.settle(lambda packet: "n3" not in (packet.source, packet.target))
    assert (leader.confirmed_round, leader._leadership.confirmed_since) == (number, asked_at)
    assert group["n2"].start_round(group.now) is None
    assert group["n2"].confirmed_round == 0


def test_only_a_leader_accepts_proposals() -> None:
    raft = voter()
    assert raft.propose(("x",), 0.0) is None
    assert raft.propose_configuration(Configuration(("a", "b"), ()), 0.0) is None


def test_only_one_configuration_change_is_pending_at_a_time() -> None:
    group = Group(["n1", "n2", "n3"], ["n4"])
    group.elect("n1")
    leader = group["n1"]
    with_learner = Configuration(("n1", "n2", "n3"), ("n4",))
    assert leader.propose_configuration(with_learner, group.now) == 3
    assert leader.is_change_pending
    assert leader.configuration == with_learner, "it applies as soon as it is appended"
    promoted = Configuration(("n1", "n2", "n3", "n4"), ())
    assert leader.propose_configuration(promoted, group.now) is None
    group.finish("n1")
    group.run(1.0)
    assert leader.match_index("n4") == 3
    assert leader.propose_configuration(Configuration(("n1",), ()), group.now) is None
    assert leader.propose_configuration(promoted, group.now) == 4
    group.finish("n1")
    group.run(1.0)
    assert group["n4"].configuration == promoted
    assert not leader.is_change_pending


def test_a_follower_behind_the_compacted_log_gets_a_snapshot() -> None:
    group = Group(["n1", "n2", "n3"], parameters=RaftParameters(entries_kept=3))
    group.elect("n1")

    def without_n3(packet: Packet) -> bool:
        return "n3" not in (packet.source, packet.target)

    for number in range(10):
        group.propose("n1", number)
        group.settle(without_n3)
    group["n1"].compact(12, group.voters["n1"].state)
    group.finish("n1")
    assert group["n1"].log.base_index == 9
    group.run(0.5, without_n3)
    group.run(0.5)
    assert group.voters["n3"].state == group.voters["n1"].state
    assert group["n3"].log.snapshot == group["n1"].log.snapshot
    with pytest.raises(AssertionError, match="the commit index is"):
        group["n1"].compact(99, ())


# -- invalid messages


def malformed_messages() -> list[RaftMessage]:
    return [
        append(3, (1, 1), (3, 99, ())),
        append(3, (1, 1), (3, CONFIGURATION, ("x",))),
        append(3, (1, 1), (3, CONFIGURATION, ((1,), ()))),
        append(3, (1, 1), (4, COMMAND, ())),
        append(3, (1, 9), (3, COMMAND, ())),
        append(3, (1, 1), (3, COMMAND, ()), (2, COMMAND, ())),
        append(0, (0, 0), (0, COMMAND, ())),
        InstallSnapshot(*RAFT_BLANK, "b", "a", 3, 9, 2, 0, 0, (("x", "x"), ()), ()),
        InstallSnapshot(*RAFT_BLANK, "b", "a", 3, 9, 4, 0, 0, ABC.to_wire(), ()),
        InstallSnapshot(*RAFT_BLANK, "b", "a", 3, 9, 0, 0, 0, ABC.to_wire(), ()),
    ]


@pytest.mark.parametrize("number", range(len(malformed_messages())))
def test_a_malformed_message_is_ignored(number: int) -> None:
    raft = voter()
    assert raft.receive(malformed_messages()[number], 1.0) == []
    assert (raft.term, raft.leader, raft.unsaved(), raft.drain()) == (1, None, None, [])


def test_a_message_for_another_voter_is_ignored() -> None:
    raft = voter()
    raft.receive(replace(append(3), target="a/of an earlier incarnation"), 1.0)
    raft.receive(replace(append(3), voter="a"), 1.0)
    assert (raft.term, raft.drain()) == (1, [])


def messages_with_huge_numbers() -> list[RaftMessage]:
    return [
        append(2, (HUGE, 2), commit=HUGE),
        append(2, (1, 1), (2, NOOP, ()), commit=HUGE),
        AppendReply(*RAFT_BLANK, "b", "a", 2, True, HUGE, HUGE, HUGE),
        AppendReply(*RAFT_BLANK, "b", "a", 2, False, HUGE, HUGE, HUGE),
        AppendReply(*RAFT_BLANK, "b", "a", 2, False, 0, HUGE, HUGE),
        VoteRequest(*RAFT_BLANK, "b", "a", 3, True, HUGE, HUGE),
    ]


@pytest.mark.parametrize("message", messages_with_huge_numbers())
@pytest.mark.parametrize("is_leading", [False, True])
def test_huge_numbers_in_messages_do_no_lasting_harm(message: RaftMessage, is_leading: bool) -> None:
    raft = voter()
    if is_leading:
        raft.tick(2.0)
        for is_pre_vote in (True, False):
            raft.receive(Vote(*RAFT_BLANK, "b", "a", 2, is_pre_vote, is_granted=True), 2.0)
        assert raft.role is Role.LEADER
    raft.receive(message, 2.1)
    raft.on_saved(2.1)
    raft.drain()
    raft.tick(9.0)
    raft.on_saved(9.0)
    raft.drain()
    assert raft.commit_index <= raft.last_index
    assert raft.last_index < 10, "a wrong index has no lasting effect"
