"""One member of a Raft group, without I/O. The caller passes messages and the time, and gets events and messages.

    receive, tick, propose  ->  unsaved: write and sync the result, then call on_saved  ->  drain

Nothing else may be called between `unsaved` and `on_saved`. `drain` returns no messages while a vote, a term or an
entry is unsaved. A node without a disk skips only the writing; it needs a new voter id after each restart, because it
has forgotten its votes.

Implemented: PreVote, CheckQuorum, leader stickiness, learners, single-server changes, joint consensus, snapshots,
ReadIndex (`round` and `confirmed_round`). Not implemented: forwarding of proposals, leadership transfer.
`docs/internals/meta-group.md` lists the rules and the methods that hold them.
"""

from collections.abc import Callable
from enum import StrEnum
from math import inf
from typing import TYPE_CHECKING, Any, Final

from gimmal.cluster.raft.configuration import Configuration, is_safe_change, read_configuration
from gimmal.cluster.raft.events import BecameLeader, Event, HardState, SecondLeader, SteppedDown, Unsaved
from gimmal.cluster.raft.leadership import RaftLeader
from gimmal.cluster.raft.log import COMMAND, CONFIGURATION, MARK_MAX, NOOP, Entry, Log, Snapshot, Stored, read_entries
from gimmal.cluster.raft.parameters import RaftParameters
from gimmal.cluster.raft.quorum import is_up_to_date, tally
from gimmal.cluster.raft.raft_log import AppendResult, RaftLog
from gimmal.timing.backoff import backoff_s
from gimmal.types import Command
from gimmal.wire.messages import Wire
from gimmal.wire.peer_messages import (
    RAFT_BLANK,
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    RaftMessage,
    Vote,
    VoteRequest,
)

if TYPE_CHECKING:
    from random import Random


_GROWS_AFTER: Final = 3
_GROWTH_MAX: Final = 4


class Campaign:
    """The votes for this node in `term`, in an election or a PreVote. Only the configuration's voters count.

    A PreVote (Ongaro's thesis, section 9.6) asks the other voters whether they would vote for this node in the next
    term. It changes no state, so a node that cannot win never raises the term, and does not disrupt the leader when it
    returns.
    """

    def __init__(self, term: int, *, is_pre_vote: bool) -> None:
        self.term = term
        self.is_pre_vote = is_pre_vote
        self._votes: dict[str, bool] = {}

    def take(self, voter: str, *, is_granted: bool) -> None:
        """Add a vote. Only the first vote of a voter counts: it votes once per term."""
        self._votes.setdefault(voter, is_granted)

    def result(self, configuration: Configuration) -> bool | None:
        """Return True if the election is won, False if it is lost, None while it is undecided."""
        results = [tally(self._votes, voters) for voters in configuration.electorates]
        if False in results:
            return False
        return None if None in results else True


def random_timeout(min_s: float, campaigns: int, rng: "Random") -> float:
    """Return an election timeout in seconds, from one to two times `min_s`.

    It grows up to `_GROWTH_MAX` times when several `campaigns` have found no leader: on overloaded machines, votes may
    arrive later than the next campaign begins.
    """
    return backoff_s(max(0, campaigns - _GROWS_AFTER), min_s, _GROWTH_MAX * min_s) * (1 + rng.random())


_OUTDATED: Final = AppendResult(is_accepted=False, upto_index=0, upto_term=0)
"""The reply to a leader of an earlier term, which steps down because of the term in it."""


class Role(StrEnum):
    """The role of a member. A learner is a follower; a pre-candidate is in a PreVote."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Raft:
    """A present or future member of a group. Times are seconds of a monotonic clock. Callers only read attributes."""

    def __init__(self, me: str, stored: Stored, parameters: RaftParameters, rng: "Random", now: float) -> None:
        self.me = me
        # The hard state. `term` never decreases, and `vote` is set once in a term. Both are saved before a message
        # leaves: a member that forgets its vote could help to elect two leaders.
        self.term = stored.term
        self.vote = stored.vote
        self.leader: str | None = None  # the voter id of the leader of `term`; None if it is unknown or gone
        self._parameters = parameters
        self._rng = rng
        self._heard_leader_at = -inf
        self._leader_commit = 0  # the highest commit index that the leader of `term` has sent
        # The role follows from `_campaign` and `_leadership`, of which at most one is set.
        self._campaign: Campaign | None = None
        self._campaigns = 0  # since this node last knew a leader
        self._leadership: RaftLeader | None = None
        self._raft_log = RaftLog(stored)
        self._events: list[Event] = []
        self._outbox: list[tuple[str, RaftMessage]] = []
        self._handlers: dict[type[RaftMessage], Callable[[Any, float], None]] = {
            VoteRequest: self._on_vote_request,
            Vote: self._on_vote,
            AppendEntries: self._on_append,
            AppendReply: self._on_append_reply,
            InstallSnapshot: self._on_install,
        }
        # A single voter cannot disturb a leader or split a vote, so it need not wait.
        self._campaign_at = now if self.is_only_voter else now + self._random_timeout()

    # -- state

    @property
    def role(self) -> Role:
        """The present role."""
        if self._leadership:
            return Role.LEADER
        if self._campaign:
            return Role.PRE_CANDIDATE if self._campaign.is_pre_vote else Role.CANDIDATE
        return Role.FOLLOWER

    @property
    def configuration(self) -> Configuration:
        """The configuration in force: the latest in the log, committed or not."""
        return self.log.configuration

    @property
    def is_only_voter(self) -> bool:
        """Whether this member alone is a quorum. Nothing commits without it, so its log has all committed entries."""
        return self.configuration.voters == (self.me,)

    @property
    def log(self) -> Log:
        """The log of this member. Callers must not change it."""
        return self._raft_log.log

    @property
    def commit_index(self) -> int:
        """The index of the last entry that is known to be committed."""
        return self._raft_log.commit_index

    @property
    def last_index(self) -> int:
        """The index of the last entry of the log."""
        return self.log.last_index

    @property
    def stored(self) -> Stored:
        """The state that has to survive a restart, saved or not."""
        snapshot = self.log.snapshot
        return Stored(self.term, self.vote, snapshot, self.log.entries_from(snapshot.index + 1))

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this is a leader with a committed entry of its own term. It then knows all committed entries."""
        return self._leadership is not None and self.log.term_at(self.commit_index) == self.term

    @property
    def is_caught_up(self) -> bool:
        """Whether this member knows a leader, and has all entries that it knows this leader to have committed."""
        is_current = self.log.term_at(self.commit_index) == self.term
        return self.leader is not None and is_current and self.last_index >= self._leader_commit

    @property
    def voters_behind(self) -> list[str]:
        """The voters that are silent or lack committed entries, for an election timeout. Empty if this is no leader."""
        return self._leadership.voters_behind() if self._leadership else []

    @property
    def is_change_pending(self) -> bool:
        """Whether the configuration in force is not committed."""
        return self.log.configuration_index > self.commit_index

    @property
    def round(self) -> int:
        """The latest round that this leader has started; 0 if this is no leader."""
        return self._leadership.round if self._leadership else 0

    @property
    def confirmed_round(self) -> int:
        """The latest round to which a quorum has replied; 0 if there is none, or this is no leader."""
        return self._leadership.confirmed_round if self._leadership else 0

    def match_index(self, member: str) -> int:
        """Return the index up to which a member's log matches this leader's; 0 if unknown."""
        if self._leadership and member == self.me:
            return self._raft_log.saved_index
        follower = self._leadership.followers.get(member) if self._leadership else None
        return follower.match if follower else 0

    def heard_at(self, member: str) -> float:
        """Return when a follower last replied to this leader; minus infinity if this is no leader.

        A new follower counts as if it had replied when it was added.
        """
        follower = self._leadership.followers.get(member) if self._leadership else None
        return follower.heard_at if follower else -inf

    # -- calls

    def receive(self, message: RaftMessage, now: float) -> list[Event]:
        """Handle a message; return the events. Malformed messages and those for other voters are ignored."""
        if message.target == self.me != message.voter:
            self._handlers[type(message)](message, now)
        return self._take_events()

    def tick(self, now: float) -> list[Event]:
        """Handle the timeouts that have expired; return the events."""
        if self._leadership:
            if self._leadership.has_lost_quorum(now):
                self._step_down(now)
                # Followers that still hear this node learn from its PreVote that they need not wait for their timeouts.
                self._campaign_at = now
            else:
                self._leadership.tick(now)
        elif now >= self.next_deadline():
            self._start_campaign(now, is_pre_vote=self._needs_pre_vote())
        return self._take_events()

    def next_deadline(self) -> float:
        """Return when to call `tick` next, or infinity."""
        if self._leadership:
            return self._leadership.next_deadline()
        return self._campaign_at + self._parameters.grace.seconds if self._may_campaign() else inf

    def campaign(self, now: float) -> list[Event]:
        """Start an election without waiting for the timeout, if this is a voter and not the leader."""
        if self._may_campaign() and not self._leadership:
            self._start_campaign(now, is_pre_vote=self._needs_pre_vote())
        return self._take_events()

    def schedule_campaign(self, at: float) -> None:
        """Let the present election timeout expire at another time."""
        self._campaign_at = at

    def resign(self, now: float) -> list[Event]:
        """Stop leading, so that the other voters elect one of them at once; return the events."""
        if self._leadership and not self.is_only_voter:
            self._step_down(now)
            self._start_campaign(now, is_pre_vote=True)  # tells the followers that they need not wait
            self._campaign = None  # it would win
        return self._take_events()

    def on_leader_gone(self, now: float) -> None:
        """Handle a hint that the leader's process has ended: start an election within one heartbeat interval.

        A wrong hint costs one election at most, and only if a quorum of the voters gets it.
        """
        if self.leader is not None and not self._leadership:
            self.leader = None
            delay_s = self._parameters.heartbeat_s * self._rng.random()  # avoids split votes
            self._campaign_at = min(self._campaign_at, now + delay_s)

    def propose(self, command: Command, now: float) -> int | None:
        """Append a command; return its index, or None if this is no leader.

        A later leader may replace the entry until a `Committed` event has been returned for it.
        """
        return self._append_entry(COMMAND, command, now) if self._leadership else None

    def propose_configuration(self, configuration: Configuration, now: float) -> int | None:
        """Append a configuration; return its index, or None if the change is not safe, or not yet.

        When a joint configuration has committed, this leader or its successor appends the new voters by itself.
        """
        if not self._may_reconfigure(configuration):
            return None
        return self._append_entry(CONFIGURATION, read_configuration(configuration).to_wire(), now)

    def start_round(self, now: float) -> int | None:
        """Start a round; return its number, or None if this is no leader. Wait for `confirmed_round` to reach it."""
        return self._leadership.start_round(now) if self._leadership else None

    def compact(self, index: int, state: Wire) -> None:
        """Replace the log up to entry `index` by the caller's state after that entry.

        This does nothing during a joint configuration, because the format of a snapshot has only one set of voters.
        """
        if self.log.base_index < index <= self.commit_index and self.log.configuration_at(index).is_joint:
            return
        self._raft_log.compact(index, state, self._parameters.entries_kept)

    def unsaved(self) -> Unsaved | None:
        """Return the data to save before messages can be sent, or None."""
        return self._raft_log.unsaved(self._hard_state)

    def on_saved(self, now: float) -> list[Event]:
        """Record that the result of `unsaved` is durable; return the events. A leader may now count its own log."""
        self._raft_log.on_saved(self._hard_state)
        self._advance_commit(now)
        return self._take_events()

    def drain(self) -> list[tuple[str, RaftMessage]]:
        """Return and clear the (voter id, message) pairs to send; none while there is unsaved data."""
        if not (self._outbox or self._leadership) or not self._raft_log.is_saved(self._hard_state):
            return []
        self._send_due_messages()
        outbox, self._outbox = self._outbox, []
        return outbox

    @property
    def _hard_state(self) -> HardState:
        return HardState(self.term, self.vote)

    # -- elections

    def _may_campaign(self) -> bool:
        # A voter whose removal may not be committed still campaigns: the others may need its log (thesis, 4.2.2).
        log = self._raft_log.log
        return self.me in log.configuration.voters or any(
            self.me in known.voters for known in log.configurations_from(self.commit_index)
        )

    def _random_timeout(self) -> float:
        return random_timeout(self._parameters.election_timeout_s, self._campaigns, self._rng)

    def _needs_pre_vote(self) -> bool:
        """Return whether a PreVote comes before the election. Always; tests replace this method."""
        return True

    def _has_live_leader(self, now: float) -> bool:
        """Return whether this node leads, or has heard from a leader that stays within an election timeout."""
        if self._leadership:
            return now < self._leadership.lost_at
        is_heard = self.leader is not None and now < self._heard_leader_at + self._parameters.election_timeout_s
        return is_heard and not self._removes_leader()

    def _removes_leader(self) -> bool:
        """Return whether the log removes the leader of this term.

        The log must have an entry of the term. Otherwise it may lack the entry that made the leader a voter.
        """
        return self.log.last_term == self.term and self.leader not in self.configuration.voters

    def _may_vote(self, request: VoteRequest) -> bool:
        return self.vote in (None, request.voter) and self._is_up_to_date(request)

    def _is_up_to_date(self, request: VoteRequest) -> bool:
        return is_up_to_date(request.last_term, request.last_index, self.log.last_term, self.log.last_index)

    def _start_campaign(self, now: float, *, is_pre_vote: bool) -> None:
        self.leader = None
        # An election and its PreVote count as one campaign. The PreVote asks for the next term, and does not enter it.
        self._campaigns += is_pre_vote
        if not is_pre_vote:
            self.term += 1
            self.vote = self.me
        self._campaign = campaign = Campaign(self.term + is_pre_vote, is_pre_vote=is_pre_vote)
        self._campaign_at = now + self._random_timeout()
        for voter in self.configuration.voters:
            if voter != self.me:
                last = (self.log.last_index, self.log.last_term)
                self._send(VoteRequest(*RAFT_BLANK, self.me, voter, campaign.term, is_pre_vote, *last))
        campaign.take(self.me, is_granted=True)
        self._count_votes(now)

    def _count_votes(self, now: float) -> None:
        campaign = self._campaign
        assert campaign is not None
        is_won = campaign.result(self.configuration)
        if is_won is False:
            self._campaign = None  # the next attempt starts at `_campaign_at`
        elif is_won and campaign.is_pre_vote:
            self._start_campaign(now, is_pre_vote=False)
        elif is_won:
            self._lead(now)

    def _on_vote_request(self, request: VoteRequest, now: float) -> None:
        if request.is_pre_vote:
            if request.voter == self.leader and request.term > self.term:  # it has stepped down
                self._succeed_leader(now)
            is_granted = request.term > self.term and not self._has_live_leader(now) and self._is_up_to_date(request)
            # A grant repeats the term of the request, so that it matches the campaign. A refusal has this member's
            # term, from which a candidate learns that it is behind.
            self._reply_to_candidate(request, request.term if is_granted else self.term, is_granted=is_granted)
            return
        if request.term > self.term:
            if self._has_live_leader(now):
                # Not even the term changes. Else a removed voter, which gets no heartbeats, could depose each leader
                # (thesis, 4.2.3).
                return
            self._enter_term(request.term, now)
        is_granted = request.term == self.term and self._may_vote(request)
        if is_granted:
            self.vote = request.voter
            # Only a granted vote restarts the timer. So a candidate with a short log cannot delay one that can win.
            self._campaign_at = now + self._random_timeout()
        self._reply_to_candidate(request, self.term, is_granted=is_granted)

    def _reply_to_candidate(self, request: VoteRequest, term: int, *, is_granted: bool) -> None:
        self._send(Vote(*RAFT_BLANK, self.me, request.voter, term, request.is_pre_vote, is_granted))

    def _on_vote(self, vote: Vote, now: float) -> None:
        campaign = self._campaign
        if campaign is None or vote.voter not in self.configuration.voters:
            return
        # A granted PreVote has the next term too, but its sender has not entered that term.
        if vote.term > self.term and not vote.is_granted:
            self._enter_term(vote.term, now)
            # This campaign has not failed for slow votes, so the next one need not wait for a timeout that has grown.
            # It does not start at once either: the election of that term may be about to end.
            self._campaign_at = min(self._campaign_at, now + 2 * self._parameters.election_timeout_s)
        elif vote.is_pre_vote == campaign.is_pre_vote and vote.term == (
            campaign.term if vote.is_granted else self.term
        ):
            campaign.take(vote.voter, is_granted=vote.is_granted)
            self._count_votes(now)

    def _enter_term(self, term: int, now: float) -> None:
        """Enter a later term as a follower, without a vote or a known leader."""
        assert term > self.term, f"the term cannot go back from {self.term} to {term}"
        self._step_down(now)
        self._campaign = None
        self.term, self.vote, self.leader, self._leader_commit = term, None, None, 0

    # -- leader

    def _lead(self, now: float) -> None:
        self._campaign, self._campaigns = None, 0
        self.leader = self.me
        self._leadership = RaftLeader(self.me, self.term, self.log, self._parameters, now)
        self._leadership.start_round(now)
        self._events.append(BecameLeader(self.term))
        # Entries of earlier terms commit only with one of this term, and there may be no proposal for a long time.
        mark = 1 + round(now * 1e6) % MARK_MAX  # two elections hardly end at the same microsecond of their clocks
        self._append_entry(NOOP, (mark,), now)

    def _append_entry(self, kind: int, payload: Command, now: float) -> int:
        assert self._leadership is not None
        index = self.log.append(Entry(self.term, kind, payload))
        if kind == CONFIGURATION:
            # A configuration is in force as soon as it is in the log, not when it commits (thesis, 4.1).
            self._leadership.on_configuration(now)
        return index

    def _step_down(self, now: float) -> None:
        """Stop leading, if this node does. The term does not change."""
        if self._leadership is None:
            return
        self._leadership = None
        self.leader = None
        self._campaign_at = now + self._random_timeout()
        self._events.append(SteppedDown(self.term))

    def _may_reconfigure(self, configuration: Configuration) -> bool:
        return (
            self._leadership is not None
            and self._is_current_term_committed()
            and not self.is_change_pending
            and is_safe_change(self.configuration, configuration)
        )

    def _is_current_term_committed(self) -> bool:
        """Return whether an entry of this leader's term has committed. Before that, changes of voters are not safe.

        Otherwise an unknown change of an earlier leader could commit too. Both start from the same configuration, so
        their quorums may not overlap (Ongaro's correction to single-server changes, 2015).
        """
        return self.has_committed_in_term

    def _on_append_reply(self, reply: AppendReply, now: float) -> None:
        if self._leadership is None or reply.voter not in self._leadership.followers:
            return
        if reply.term > self.term:
            self._enter_term(reply.term, now)
        elif reply.term == self.term:
            self._events += self._leadership.on_reply(reply, self.commit_index, now)
            self._advance_commit(now)

    def _advance_commit(self, now: float) -> None:
        if self._leadership is None:
            return
        self._events += self._raft_log.commit_up_to(self._leadership.committed(self._raft_log.saved_index))
        if self.configuration.is_joint:
            self.propose_configuration(self.configuration.completed(), now)  # refused until the joint one has committed
        elif self.me not in self.configuration.voters and not self.is_change_pending:
            self._send_due_messages()  # followers learn that the removal of this leader has committed
            self._step_down(now)

    def _send_due_messages(self) -> None:
        if self._leadership:
            self._outbox += self._leadership.messages(self.commit_index)

    # -- follower

    def _follow(self, leader: str, term: int, now: float) -> bool:
        """Accept a node as leader of a term; return False if the term has another leader."""
        if term > self.term:
            self._enter_term(term, now)
        if self.leader not in (None, leader):
            self._events.append(SecondLeader(leader, term))
            return False
        self._campaign, self._campaigns = None, 0
        self.leader = leader
        self._heard_leader_at = now
        self._campaign_at = now + self._random_timeout()
        return True

    def _on_append(self, append: AppendEntries, now: float) -> None:
        try:
            entries = read_entries(append.entries, append.prev_term, append.term)
        except (ValueError, TypeError):
            return
        if append.term < self.term:
            self._reply_to_leader(append, _OUTDATED)
        elif self._follow(append.voter, append.term, now):
            self._leader_commit = max(self._leader_commit, append.commit)
            result = self._raft_log.write_after(append.prev_index, append.prev_term, append.prev_mark, entries)
            if result.is_accepted:
                # The log is known to match only up to `upto_index`. Entries after it may be those of an earlier leader.
                self._events += self._raft_log.commit_up_to(min(append.commit, result.upto_index))
                if self._removes_leader() and not self.is_change_pending:
                    self._succeed_leader(now)
            self._reply_to_leader(append, result)

    def _succeed_leader(self, now: float) -> None:
        """Schedule an election: the leader steps down, because it has resigned, been removed or lost its quorum.

        The first voter stands at once, and each other one a heartbeat interval after the previous one. So votes do not
        split, and a failed voter delays the election only by one interval. A leader that still votes is the first.
        """
        voters = sorted(self.configuration.voters, key=lambda voter: voter != self.leader)
        if self.me in voters:
            self.leader = None
            self._campaign_at = now + voters.index(self.me) * self._parameters.heartbeat_s

    def _on_install(self, install: InstallSnapshot, now: float) -> None:
        try:
            configuration = read_configuration(install.configuration)
        except (ValueError, TypeError):
            return
        if not 0 < install.index_term <= install.term or install.mark > MARK_MAX:
            return
        if install.term < self.term:
            self._reply_to_leader(install, _OUTDATED)
        elif self._follow(install.voter, install.term, now):
            snapshot = Snapshot(install.index, install.index_term, configuration, install.state, install.mark)
            result, events = self._raft_log.install(snapshot)
            self._events += events
            self._reply_to_leader(install, result)

    def _reply_to_leader(self, message: AppendEntries | InstallSnapshot, result: AppendResult) -> None:
        """Reply with this node's term. The round of an earlier term does not count: rounds restart in each term.

        The sender may have become leader of this term before the reply arrives.
        """
        acked_round = message.round if message.term == self.term else 0
        self._send(AppendReply(*RAFT_BLANK, self.me, message.voter, self.term, *result, acked_round))

    # -- output

    def _send(self, message: RaftMessage) -> None:
        self._outbox.append((message.target, message))

    def _take_events(self) -> list[Event]:
        events, self._events = self._events, []
        return events
