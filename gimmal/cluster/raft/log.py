"""The data structure of a Raft log in memory: a snapshot, and the entries after `base_index`.

        base_index          snapshot.index        last_index
    compacted |  kept for slow    |     entries       |
              |  followers        |                   |

Invariants: `base_index <= snapshot.index <= last_index`. The log has every entry after the base, and the term of the
base. Terms never decrease. Index 0 of term 0 is before the first entry.

The latest configuration in the log is in force, or else that of the snapshot. Truncation restores the previous one.
This module does not track which entries are durable, committed or sent.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from gimmal.cluster.raft.configuration import NO_MEMBERS, Configuration, read_configuration
from gimmal.types import Command
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Wire

NOOP: Final = 0
"""The first entry of each leader. Entries of earlier terms commit with it (Raft, sections 5.4.2 and 8).

Its payload is the *mark* of the term, a number that differs from one election to the next. Raft assumes that entries
with the same index and term are equal. But a voter whose journal has gone back can help to elect a second leader of a
term, and then only the marks tell the entries of the two leaders apart.
"""

COMMAND: Final = 1
CONFIGURATION: Final = 2

MARK_MAX: Final = 2**32

FOREIGN_TERM: Final = 0
"""In a reply, the term of a committed entry that another leader of its term has written. No entry has this term, so the
leader sees that the follower has diverged, also if it has compacted that entry."""


class Entry(NamedTuple):
    """A log entry: the term of the leader that appended it, its kind, and its payload.

    The payload of a `CONFIGURATION` entry is a `Configuration`, that of a `NOOP` is (mark,).
    """

    term: int
    kind: int
    payload: Command

    @property
    def mark(self) -> int:
        """The mark of the term if this is its no-op, else 0."""
        mark = self.payload[0] if self.kind == NOOP and self.payload else 0
        return mark if type(mark) is int and 0 < mark <= MARK_MAX else 0


class Snapshot(NamedTuple):
    """The state of the state machine after entry `index`, with that entry's term and the configuration in force.

    `mark` is that of the term (see `NOOP`), or 0 if it has none.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int
    configuration: Configuration
    state: Wire
    mark: int = 0


EMPTY: Final = Snapshot(0, 0, NO_MEMBERS, ())
"""The snapshot before the first entry."""


class Stored(NamedTuple):
    """The durable state of a member. Without arguments, that of a new one."""

    term: int = 0
    vote: str | None = None
    snapshot: Snapshot = EMPTY
    entries: tuple[Entry, ...] = ()


def read_entries(trees: Sequence[tuple[int, int, Wire]], prev_term: int, term: int) -> tuple[Entry, ...]:
    """Return the entries of an `AppendEntries` of leader term `term`, whose previous entry has term `prev_term`.

    Raises:
        ValueError, TypeError: an entry has an unknown kind or a malformed payload, or terms decrease.
    """
    entries = tuple(Entry(*tree) for tree in trees)
    for entry in entries:
        if not prev_term <= entry.term <= term or entry.term < 1:
            raise ValueError("terms must not decrease, nor exceed the leader's term")
        if entry.kind not in (NOOP, COMMAND, CONFIGURATION) or type(entry.payload) is not tuple:
            raise ValueError("an entry must be a no-op, a command or a configuration")
        if entry.kind == CONFIGURATION:
            read_configuration(entry.payload)
        prev_term = entry.term
    return entries


class _Change(NamedTuple):
    """A configuration, and the index from which it is in force."""

    since: int
    configuration: Configuration


class Log:
    """A snapshot and the entries after the base."""

    def __init__(self, snapshot: Snapshot, entries: Iterable[Entry] = ()) -> None:
        self.snapshot = snapshot
        self.base_index = snapshot.index
        self._base_term = snapshot.term
        self._base_mark = snapshot.mark
        self._entries: list[Entry] = []  # the entry at `index` has position `index - base_index - 1`
        # Never empty, in the order of the log. The first is in force at the base, and truncation never removes it.
        self._configurations = [_Change(snapshot.index, snapshot.configuration)]
        for entry in entries:
            self.append(entry)

    @property
    def last_index(self) -> int:
        """The index of the last entry."""
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._entries[-1].term if self._entries else self._base_term

    @property
    def configuration(self) -> Configuration:
        """The configuration in force."""
        return self._configurations[-1].configuration

    @property
    def configuration_index(self) -> int:
        """The index of the entry with the configuration in force."""
        return self._configurations[-1].since

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration that was in force at an entry, which must not be before the base."""
        return self.configurations_from(index)[0]

    def configurations_from(self, index: int) -> list[Configuration]:
        """Return the configuration that was in force at an entry, and all later ones."""
        assert self.base_index <= index <= self.last_index, f"entry {index} is not in the log"
        if self._configurations[-1].since <= index:
            return [self._configurations[-1].configuration]  # fast path
        first = bisect_right(self._configurations, index, key=lambda change: change.since) - 1
        return [configuration for _, configuration in self._configurations[first:]]

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is compacted or not written yet."""
        position = index - self.base_index
        if not 0 <= position <= len(self._entries):
            return None
        return self._entries[position - 1].term if position else self._base_term

    def entry(self, index: int) -> Entry:
        """Return the entry at an index after the base."""
        assert self.base_index < index <= self.last_index, f"entry {index} is not in the log"
        return self._entries[index - self.base_index - 1]

    def first_index_of(self, term: int) -> int:
        """Return the index of the first entry after the base with this term or a later one; else `last_index + 1`."""
        return self.base_index + 1 + bisect_left(self._entries, term, key=lambda entry: entry.term)

    def mark_of(self, term: int) -> int:
        """Return the mark of a term, or 0 if it has none, or if the log has no entry of it from the base on."""
        if term == self._base_term:
            return self._base_mark
        index = self.first_index_of(term)
        return self.entry(index).mark if self.term_at(index) == term else 0

    def entries_from(self, index: int) -> tuple[Entry, ...]:
        """Return all entries from an index after the base on."""
        assert index > self.base_index, f"entry {index} is compacted"
        return tuple(self._entries[index - self.base_index - 1 :])

    def read_batch(self, index: int, count_max: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries from `index` on for one message: within both limits, but at least one."""
        assert index > self.base_index, f"entry {index} is compacted"
        position = index - self.base_index - 1
        batch = self._entries[position : position + count_max]
        room = bytes_max
        for count, entry in enumerate(batch):
            room -= len(pack_tree(entry.payload))
            if room < 0 and count:
                return tuple(batch[:count])
        return tuple(batch)

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the last index up to `index` with an entry of `term` or an earlier term; before the base if none has.

        After a conflict at (`index`, `term`), the logs can match at most up to there. So one round trip skips all
        conflicting entries of a term (Raft, end of section 5.3), like `findConflictByTerm` in etcd.
        """
        if index < self.base_index or self._base_term > term:
            return self.base_index - 1
        end = min(index, self.last_index) - self.base_index
        # Terms never decrease along the log, so a binary search finds the place.
        return self.base_index + bisect_right(self._entries, term, hi=end, key=lambda entry: entry.term)

    def append(self, entry: Entry) -> int:
        """Append an entry; return its index."""
        assert entry.term >= self.last_term, f"an entry of term {entry.term} after one of term {self.last_term}"
        self._entries.append(entry)
        if entry.kind == CONFIGURATION:
            self._configurations.append(_Change(self.last_index, read_configuration(entry.payload)))
        return self.last_index

    def truncate_from(self, index: int) -> None:
        """Remove an entry and all later ones, with their configurations."""
        assert index > self.snapshot.index, f"entry {index} is part of the snapshot"
        del self._entries[index - self.base_index - 1 :]
        while self.configuration_index >= index:
            self._configurations.pop()

    def compact(self, index: int, state: Wire, kept: int) -> None:
        """Make the state after entry `index` the new snapshot, and keep only the last `kept` entries before it."""
        term = self.term_at(index)
        assert term is not None, f"entry {index} is not in the log"
        self.snapshot = Snapshot(index, term, self.configuration_at(index), state, self.mark_of(term))
        base_index = max(self.base_index, index - kept)
        base_term = self.term_at(base_index)
        assert base_term is not None
        self._base_mark = self.mark_of(base_term)
        at_base = _Change(base_index, self.configuration_at(base_index))
        self._configurations = [at_base, *(change for change in self._configurations if change.since > base_index)]
        del self._entries[: base_index - self.base_index]
        self.base_index, self._base_term = base_index, base_term
