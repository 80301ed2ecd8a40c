"""Tracks how much of a Raft log is committed and how much is on disk, and does the follower's log matching.

Invariants: `log.snapshot.index <= commit_index <= log.last_index`; committed entries are never replaced; each entry
after the snapshot is returned as `Committed` once, in order.
"""

from typing import NamedTuple

from gimmal.cluster.raft.events import Committed, Event, HardState, Installed, Unsaved
from gimmal.cluster.raft.log import FOREIGN_TERM, Entry, Log, Snapshot, Stored
from gimmal.wire.messages import Wire


class AppendResult(NamedTuple):
    """A follower's reply to its leader: the logs match up to `upto_index`, or can match at most up to there."""

    is_accepted: bool
    upto_index: int
    upto_term: int


class RaftLog:
    """The log of one member, and how much of it is committed and saved. Messages wait until all is saved."""

    def __init__(self, stored: Stored) -> None:
        self.log = Log(stored.snapshot, stored.entries)
        # The commit index is not saved. After a restart it begins at the snapshot, and the member learns the rest
        # again.
        self.commit_index = stored.snapshot.index
        # The last entry that is saved, itself or in a snapshot.
        self.saved_index = stored.snapshot.index + len(stored.entries)
        self._saved_hard_state = HardState(stored.term, stored.vote)
        self._saved_snapshot_index = stored.snapshot.index

    # -- entries and snapshots of a leader

    def write_after(self, prev_index: int, prev_term: int, prev_mark: int, entries: tuple[Entry, ...]) -> AppendResult:
        """Write a leader's entries after (`prev_index`, `prev_term`), if the log has that entry (Raft, section 5.3)."""
        foreign = self._first_foreign_index([(prev_term, prev_mark), *[(entry.term, entry.mark) for entry in entries]])
        if foreign is not None:
            if foreign <= self.commit_index:
                return self._diverged()
            self._truncate_from(foreign)
        if prev_index < self.commit_index:
            return self._agreed(self.commit_index)  # all later leaders have the committed entries
        if self.log.term_at(prev_index) != prev_term:
            agreed = max(self.log.find_conflict_by_term(prev_index, prev_term), self.commit_index)
            return self._agreed(agreed)._replace(is_accepted=False)
        for index, entry in enumerate(entries, prev_index + 1):
            # Equal entries stay. A late message must not truncate later entries that this member has acknowledged.
            if self.log.term_at(index) != entry.term:
                self._put(index, entry)
        return self._agreed(prev_index + len(entries))

    def _first_foreign_index(self, marks: list[tuple[int, int]]) -> int | None:
        """Return where this log has entries of another leader of a term; `marks` are the sender's (term, mark)."""
        for term, mark in marks:
            if mark and self.log.mark_of(term) not in (0, mark):
                base_index = self.log.base_index
                return base_index if self.log.term_at(base_index) == term else self.log.first_index_of(term)
        return None

    def _put(self, index: int, entry: Entry) -> None:
        """Write an entry, and remove a conflicting one with all entries after it."""
        if index <= self.log.last_index:
            self._truncate_from(index)
        self.log.append(entry)

    def _truncate_from(self, index: int) -> None:
        assert index > self.commit_index, f"cannot replace entry {index}: it is committed"
        self.log.truncate_from(index)
        self.saved_index = min(self.saved_index, index - 1)

    def install(self, snapshot: Snapshot) -> tuple[AppendResult, list[Event]]:
        """Replace the log by a snapshot, unless the log has its last entry; return the reply and the events."""
        events: list[Event] = []
        foreign = self._first_foreign_index([(snapshot.term, snapshot.mark)])
        if foreign is not None and min(foreign, snapshot.index) <= self.commit_index:
            return self._diverged(), events
        if foreign is None and self.log.term_at(snapshot.index) == snapshot.term:
            # The log matches up to there. It stays, because the leader may count on the entries after the snapshot.
            events += self.commit_up_to(snapshot.index)
        elif snapshot.index > self.commit_index:
            self.log = Log(snapshot)
            self.commit_index = snapshot.index
            self.saved_index = min(self.saved_index, snapshot.index - 1)
            events.append(Installed(snapshot))
        return self._agreed(self.commit_index), events

    def _diverged(self) -> AppendResult:
        return AppendResult(is_accepted=True, upto_index=self.commit_index, upto_term=FOREIGN_TERM)

    def _agreed(self, index: int) -> AppendResult:
        term = self.log.term_at(index)
        assert term is not None, f"entry {index} is not in the log"
        return AppendResult(is_accepted=True, upto_index=index, upto_term=term)

    # -- commit

    def commit_up_to(self, index: int) -> list[Event]:
        """Commit the entries up to `index`; return the newly committed ones."""
        committed: list[Event] = [Committed(at, self.log.entry(at)) for at in range(self.commit_index + 1, index + 1)]
        self.commit_index += len(committed)
        return committed

    def compact(self, index: int, state: Wire, kept: int) -> None:
        """Make the state after a committed entry the new snapshot, and keep the last `kept` entries before it."""
        assert index <= self.commit_index, f"cannot compact to entry {index}: the commit index is {self.commit_index}"
        if index > self.log.snapshot.index:
            self.log.compact(index, state, kept)

    # -- durability

    def is_saved(self, hard_state: HardState) -> bool:
        """Return whether messages may be sent. An unsaved snapshot of saved entries does not delay them."""
        return self.saved_index == self.log.last_index and hard_state == self._saved_hard_state

    def unsaved(self, hard_state: HardState) -> Unsaved | None:
        """Return the data that is not durable yet, or None."""
        log = self.log
        if log.snapshot.index > self._saved_snapshot_index:
            # A snapshot replaces the whole journal, so the hard state and all later entries are written with it.
            first_index = log.snapshot.index + 1
            return Unsaved(hard_state, log.snapshot, first_index, log.entries_from(first_index))
        if self.is_saved(hard_state):
            return None
        first_index = self.saved_index + 1
        return Unsaved(self._changed(hard_state), None, first_index, log.entries_from(first_index))

    def _changed(self, hard_state: HardState) -> HardState | None:
        """Return the hard state if it is not saved yet: a node that forgets its vote could vote twice in a term."""
        return hard_state if hard_state != self._saved_hard_state else None

    def on_saved(self, hard_state: HardState) -> None:
        """Record that the log and this hard state are durable."""
        self.saved_index = self.log.last_index
        self._saved_hard_state = hard_state
        self._saved_snapshot_index = self.log.snapshot.index
