"""The leader's side of Raft for one term: replicates entries to the followers, and decides when they are committed.

- **Replicate.** `messages` returns the messages that are due, so all proposals of a turn go into one per follower.
- **Commit.** An entry of the leader's own term is committed when a quorum, which may include the leader, has it on
  disk. Entries of earlier terms commit with it (Raft, section 5.4.2).
- **Confirm.** Messages have the number of the latest round. When a quorum has replied to a round, no other leader had
  been elected when the round started, as with ReadIndex (Ongaro's thesis, section 6.4). Heartbeats start rounds.
- **CheckQuorum.** A leader without replies of a quorum for an election timeout steps down (thesis, section 6.2).
- **Repair.** A follower that restarts with an older journal gets the entries again that it had acknowledged.

The leader uses the latest configuration of its log. If that removes the leader, its own log does not count any more.
"""

from collections import deque
from collections.abc import Callable, Iterator
from enum import Enum
from math import inf
from typing import NamedTuple

from gimmal.cluster.raft.events import Event, FollowerDiverged, FollowerLostEntries
from gimmal.cluster.raft.log import FOREIGN_TERM, Entry, Log
from gimmal.cluster.raft.parameters import RaftParameters
from gimmal.cluster.raft.quorum import Value, reached_by_quorum
from gimmal.wire.peer_messages import RAFT_BLANK, AppendEntries, AppendReply, InstallSnapshot, RaftMessage


class Pace(Enum):
    """The way in which the leader sends entries to a follower."""

    PROBING = "probing"
    REPLICATING = "replicating"
    INSTALLING = "installing"


class Progress:
    """The leader's view of one follower in one term, like `Progress` in etcd's Raft.

        PROBING      the last matching entry is unknown: the leader sends one message and waits for the reply
        REPLICATING  the logs match up to `match`: the leader sends entries ahead of the replies, up to a window
        INSTALLING   the next entry is compacted: the leader sends a snapshot and no entries

            PROBING --accepted--> REPLICATING --refused--> PROBING
            any --next entry compacted--> INSTALLING --snapshot acknowledged or lost--> PROBING

    Replies may be late, duplicated or reordered. Times are seconds of a monotonic clock.
    """

    __slots__ = (
        "_in_flight",
        "_installing",
        "_lost_in_round",
        "_matched_in_round",
        "acked_round",
        "caught_up_at",
        "heard_at",
        "is_waiting",
        "match",
        "next",
        "pace",
        "sent_commit",
        "sent_round",
    )

    def __init__(self, next_index: int, now: float) -> None:
        # The follower has saved the leader's log up to here. It decreases only if the follower has lost entries.
        self.match = 0
        self.caught_up_at = -inf  # the time of the last reply that showed all committed entries
        self._matched_in_round = 0  # the leader's round when `match` last rose
        self._lost_in_round = -1  # the leader's round when it last detected that the follower has lost entries
        # The next index to send; `match < next`. While probing, it is a guess that each refusal lowers.
        self.next = next_index
        self.pace = Pace.PROBING
        # The time of the last reply. It starts at `now`, so that a new leader has an election timeout to reach a
        # quorum.
        self.heard_at = now
        self.acked_round = 0  # the latest round that the follower has replied to
        self.sent_round = 0  # if it is below the leader's round, a heartbeat is due
        self.sent_commit = 0  # if it is below the commit index, a replicating follower gets a message
        self.is_waiting = False  # whether a probe has no reply yet
        self._in_flight: deque[int] = deque()  # last index of each unacknowledged message with entries
        self._installing = (0, 0)  # index of the snapshot, and the round in which it was sent

    @property
    def in_flight(self) -> int:
        """The number of unacknowledged messages with entries."""
        return len(self._in_flight)

    def on_heard(self, acked_round: int, now: float) -> None:
        """Record a reply of the follower to a message of that round."""
        self.heard_at = now
        self.acked_round = max(self.acked_round, acked_round)

    def on_sent(self, count: int) -> None:
        """Record that `count` entries from `next` on were sent."""
        self.next += count
        self._in_flight.append(self.next - 1)

    def on_snapshot_sent(self, index: int, round_number: int) -> None:
        """Record that a snapshot was sent."""
        self.pace = Pace.INSTALLING
        self._installing = (index, round_number)
        self._in_flight.clear()

    def on_accepted(self, index: int, acked_round: int, present_round: int) -> None:
        """Record that the logs match up to `index`, from a reply to `acked_round`."""
        if acked_round <= self._lost_in_round:
            return  # the reply may be older than the loss
        if index > self.match:
            self.match, self._matched_in_round = index, present_round
        while self._in_flight and self._in_flight[0] <= self.match:
            self._in_flight.popleft()
        if self.pace is Pace.INSTALLING:
            snapshot_index, sent_round = self._installing
            # If the follower replies to a later round without having installed the snapshot, it counts as lost.
            if self.match >= snapshot_index or acked_round > sent_round:
                self._probe_after(self.match)
        elif self.pace is Pace.PROBING and index == self.match:
            self.pace = Pace.REPLICATING
            self.next = self.match + 1
        else:
            self.next = max(self.next, self.match + 1)

    def on_refused(self, match_max: int) -> None:
        """Record that the logs differ before `next`, and match at most up to `match_max`."""
        # A refusal is late if it contradicts `match`, or would not lower `next`.
        is_old = match_max < self.match or match_max >= self.next - 1
        if self.pace is not Pace.INSTALLING and not is_old:
            self._probe_after(match_max)

    def has_lost_entries(self, match_max: int, acked_round: int) -> bool:
        """Return whether a refusal proves that the follower lacks entries that it has acknowledged.

        The refusal is not late if its round started after the acknowledgement had arrived.
        """
        return match_max < self.match and acked_round > self._matched_in_round

    def on_lost_entries(self, match_max: int, present_round: int) -> None:
        """Forget all acknowledgements of the follower. Entries that have committed with them stay committed."""
        self.match, self.caught_up_at, self._lost_in_round = 0, -inf, present_round
        self._probe_after(match_max)

    def _probe_after(self, index: int) -> None:
        self.pace = Pace.PROBING
        self.next = index + 1
        self.is_waiting = False
        self.sent_commit = 0
        self._in_flight.clear()


class _Round(NamedTuple):
    number: int
    started_at: float


class RaftLeader:
    """The leadership of voter `me` in one term. Times are seconds of a monotonic clock."""

    def __init__(self, me: str, term: int, log: Log, parameters: RaftParameters, now: float) -> None:
        self._me = me
        self._term = term
        self._log = log
        self._parameters = parameters
        self.followers: dict[str, Progress] = {}  # all other members, learners included; only voters count for quorums
        self.round = 0
        self.confirmed_round = 0  # never decreases, and never exceeds `round`
        # When `confirmed_round` started. The time of the replies would prove nothing: they may have been delayed.
        self.confirmed_since = -inf
        self._unconfirmed: deque[_Round] = deque()
        self._heartbeat_at = now
        # When this leader has to step down unless more followers reply, if its disk is fast.
        self.lost_at = inf
        self.on_configuration(now)

    def on_configuration(self, now: float) -> None:
        """Add and remove followers after a change of the log's configuration."""
        known = self.followers
        self.followers = {
            member: known.get(member) or Progress(self._log.last_index + 1, now)
            for member in self._log.configuration.members
            if member != self._me
        }
        self._update_lost_at()

    # -- time

    def start_round(self, now: float) -> int:
        """Start a round, which sends a message to each follower; return its number. Replies of a quorum confirm it."""
        self.round += 1
        self._unconfirmed.append(_Round(self.round, now))
        self._heartbeat_at = now + self._parameters.heartbeat_s
        self._confirm()  # a single voter is its own quorum
        return self.round

    def has_lost_quorum(self, now: float) -> bool:
        """Return whether no quorum has replied within the election timeout.

        If this process was paused, replies may wait in its sockets: the leader first sends one more heartbeat.
        """
        if now >= self.lost_at and self.followers and now > self._heartbeat_at + self._parameters.heartbeat_s:
            self.lost_at = now + self._parameters.heartbeat_s
        return now >= self._steps_down_at

    def tick(self, now: float) -> None:
        """Start a round if a heartbeat is due."""
        if self.followers and now >= self._heartbeat_at:
            self.start_round(now)

    def next_deadline(self) -> float:
        """Return when to call `tick`, or to check `lost_at`."""
        return min(self._heartbeat_at, self._steps_down_at) if self.followers else self._steps_down_at

    @property
    def _steps_down_at(self) -> float:
        return self.lost_at + self._parameters.grace.seconds

    def _update_lost_at(self) -> None:
        heard_at = self._reached(inf, lambda follower: follower.heard_at)  # the leader always hears itself
        self.lost_at = heard_at + self._parameters.election_timeout_s

    # -- replies

    def on_reply(self, reply: AppendReply, commit: int, now: float) -> list[Event]:
        """Handle a follower's reply of this term; return the faults that it shows."""
        follower = self.followers[reply.voter]
        # A faulty reply must not confirm a round that has not started, nor an entry that does not exist.
        acked_round = min(reply.round, self.round)
        follower.on_heard(acked_round, now)
        self._update_lost_at()
        self._confirm()
        if not reply.is_accepted:
            return self._on_refusal(reply, follower, acked_round)
        if self._has_diverged(reply):
            return [FollowerDiverged(reply.voter, reply.index)]
        follower.on_accepted(reply.index, acked_round, self.round)
        if follower.match >= commit:
            follower.caught_up_at = now
        return []

    def _has_diverged(self, reply: AppendReply) -> bool:
        """Return whether a follower has accepted up to an entry that is not this leader's."""
        if reply.index > self._log.last_index or (reply.index and reply.index_term == FOREIGN_TERM):
            return True
        return self._log.term_at(reply.index) not in (None, reply.index_term)

    def _on_refusal(self, reply: AppendReply, follower: Progress, acked_round: int) -> list[Event]:
        match_max = self._log.find_conflict_by_term(reply.index, reply.index_term)
        if not follower.has_lost_entries(match_max, acked_round):
            follower.on_refused(match_max)
            return []
        event = FollowerLostEntries(reply.voter, follower.match)
        follower.on_lost_entries(match_max, self.round)
        return [event]

    def voters_behind(self) -> list[str]:
        """Return the voters that have not shown all committed entries within an election timeout."""
        since = self.confirmed_since - self._parameters.election_timeout_s - self._parameters.grace.seconds
        voters = self._log.configuration.voters
        return [voter for voter in voters if voter != self._me and self.followers[voter].caught_up_at <= since]

    def committed(self, saved_index: int) -> int:
        """Return the highest index that a quorum has on disk, or 0; `saved_index` is the leader's own."""
        index = self._reached(saved_index, lambda follower: follower.match)
        return index if self._may_commit(index) else 0

    def _may_commit(self, index: int) -> bool:
        """Return whether an entry is of the leader's term. Earlier ones may still be overwritten (section 5.4.2)."""
        return self._log.term_at(index) == self._term

    def _confirm(self) -> None:
        confirmed = self._reached(self.round, lambda follower: follower.acked_round)
        self.confirmed_round = max(self.confirmed_round, confirmed)
        while self._unconfirmed and self._unconfirmed[0].number <= self.confirmed_round:
            self.confirmed_since = self._unconfirmed.popleft().started_at

    def _reached(self, own: Value, of: Callable[[Progress], Value]) -> Value:
        followers = self.followers
        return min(
            reached_by_quorum([own if voter == self._me else of(followers[voter]) for voter in voters])
            for voters in self._log.configuration.electorates
        )

    # -- messages

    def messages(self, commit: int) -> Iterator[tuple[str, RaftMessage]]:
        """Yield the (voter id, message) pairs that are due, and count them as sent."""
        for target, follower in self.followers.items():
            for message in self._messages_to(target, follower, commit):
                follower.sent_round = self.round
                follower.sent_commit = commit
                yield target, message

    def _messages_to(self, target: str, follower: Progress, commit: int) -> Iterator[RaftMessage]:
        log, parameters = self._log, self._parameters
        is_round_due = follower.sent_round < self.round
        if follower.pace is Pace.INSTALLING:
            if is_round_due:
                yield self._append(target, 0, 0, ())  # a pure heartbeat: it matches any log
        elif follower.next <= log.base_index:
            follower.on_snapshot_sent(log.snapshot.index, self.round)
            yield self._install(target)
        elif follower.pace is Pace.PROBING:
            if not follower.is_waiting or is_round_due:
                entries = () if follower.is_waiting else self._read_batch(follower)  # repeat a probe without entries
                follower.is_waiting = True
                yield self._append(target, follower.next - 1, commit, entries)
        else:
            has_sent = False
            while follower.next <= log.last_index and follower.in_flight < parameters.in_flight_max:
                entries = self._read_batch(follower)
                yield self._append(target, follower.next - 1, commit, entries)
                follower.on_sent(len(entries))
                has_sent = True
            # A heartbeat names the last entry sent. If that was lost, the follower refuses it and probing begins. So
            # entries need no timer of their own.
            if not has_sent and (is_round_due or follower.sent_commit < commit):
                yield self._append(target, follower.next - 1, commit, ())

    def _read_batch(self, follower: Progress) -> tuple[Entry, ...]:
        parameters = self._parameters
        return self._log.read_batch(follower.next, parameters.entries_per_append_max, parameters.append_bytes_max)

    def _append(self, target: str, prev_index: int, commit: int, entries: tuple[Entry, ...]) -> AppendEntries:
        prev_term = self._log.term_at(prev_index) if prev_index else 0
        assert prev_term is not None, f"entry {prev_index} is compacted"
        mark = self._log.mark_of(prev_term)
        return AppendEntries(
            *RAFT_BLANK, self._me, target, self._term, prev_index, prev_term, commit, self.round, entries, mark
        )

    def _install(self, target: str) -> InstallSnapshot:
        index, term, configuration, state, mark = self._log.snapshot
        return InstallSnapshot(
            *RAFT_BLANK, self._me, target, self._term, index, term, self.round, mark, configuration.to_wire(), state
        )
