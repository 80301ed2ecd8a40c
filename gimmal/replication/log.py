"""The log of one replica of a partition. Entries up to `base` have been compacted: the replica's state contains them.

    base            entries ...                        last
     |  base+1  base+2   ...   commit  ...               |
     `- the log keeps the epoch of this entry, so that two logs can be compared there

Two logs with an entry of the same epoch at the same sequence number are equal up to there, because an epoch has one
leader, which writes each number once. `last_common` therefore compares only where each epoch ends, like Kafka's leader
epoch cache (KIP-101).

Invariants: epochs never decrease along the log; no entry at or below `base` is read or truncated.
"""

from typing import Final, TypeAlias

from gimmal.types import Entry
from gimmal.wire.commands import size_of

History: TypeAlias = tuple[tuple[int, int], ...]
"""`(epoch, sequence number of its last entry)` of each epoch of a log, in order; the base counts as an entry."""

Section: TypeAlias = tuple[int, int, int, int, int, tuple[Entry, ...]]
"""One partition in an Append: (partition, epoch, previous seq, previous epoch, commit, entries after the previous)."""

Batch: TypeAlias = tuple[Section, int, int, int]
"""(section, sequence numbers of its first and last entry, approximate memory of its entries in bytes)."""


_NUMBER_BYTES: Final = 40


class LogMemory:
    """The approximate memory that the entries of all logs of a node take, in bytes."""

    __slots__ = ("size_bytes",)

    def __init__(self) -> None:
        self.size_bytes = 0


class Log:
    """Entries `base + 1` to `last`. Other modules only read the attributes.

    - `last_epoch`: the epoch of the last entry.
    - `size_bytes`: the approximate memory of the entries. `memory` counts it too, for all logs of the node.
    - `now_ms`: the highest timestamp of any entry, compacted ones included.
    """

    __slots__ = (
        "_ends",
        "base",
        "base_epoch",
        "entries",
        "last",
        "last_epoch",
        "memory",
        "now_ms",
        "size_bytes",
    )

    def __init__(self, base: int = 0, base_epoch: int = 0, now_ms: int = 0, memory: LogMemory | None = None) -> None:
        self.base = self.last = base
        self.base_epoch = self.last_epoch = base_epoch
        self.entries: list[Entry] = []
        self.size_bytes = 0
        self.memory = memory if memory is not None else LogMemory()
        self.now_ms = now_ms
        self._ends: dict[int, int] = {}  # last entry of each epoch, except for the current one

    def epoch_at(self, seq: int) -> int | None:
        """Return the epoch of an entry or of the base; None if it is compacted or not in the log yet."""
        if seq == self.last:
            return self.last_epoch
        if seq == self.base:
            return self.base_epoch
        return self.entries[seq - self.base - 1][0] if self.base < seq < self.last else None

    def append(self, entry: Entry) -> int:
        """Append an entry; return its sequence number."""
        size_bytes = size_of(entry[5]) if type(entry[4]) is int else _size_of(entry)
        self.entries.append(entry)
        self.size_bytes += size_bytes
        self.memory.size_bytes += size_bytes
        if entry[0] != self.last_epoch:
            self._ends[self.last_epoch] = self.last
            self.last_epoch = entry[0]
        if entry[1] > self.now_ms:
            self.now_ms = entry[1]
        self.last += 1
        return self.last

    def read_batch(self, first: int, bytes_max: int) -> tuple[tuple[Entry, ...], int]:
        """Return the entries from `first` on within `bytes_max`, and their approximate size in bytes.

        The batch has at least one entry if the log has one there.
        """
        start, total = first - self.base - 1, 0
        for end in range(start, len(self.entries)):
            entry = self.entries[end]
            size_bytes = size_of(entry[5]) if type(entry[4]) is int else _size_of(entry)
            if total + size_bytes > bytes_max and end > start:
                return tuple(self.entries[start:end]), total
            total += size_bytes
        return tuple(self.entries[start:]), total

    def bytes_behind(self, seq: int) -> int:
        """Return the approximate size of the entries after `seq`, in bytes."""
        return _bytes_of(self.entries[seq - self.base :])

    def bytes_between(self, seq: int, last: int) -> int:
        """Return the approximate size of the entries after `seq` up to `last`, in bytes."""
        return _bytes_of(self.entries[seq - self.base : last - self.base])

    def history(self) -> History:
        """Return where each epoch ends in this log."""
        return (*self._ends.items(), (self.last_epoch, self.last))

    def last_common(self, history: History) -> int | None:
        """Return the last entry that this log shares with one of that history; None if it may be below the base."""
        own_ends = dict(self.history())
        for epoch, end in reversed(history):
            own_end = own_ends.get(epoch)
            if own_end is not None:
                common = min(end, own_end)
                return common if common >= self.base else None
        return None

    def truncate(self, last: int) -> None:
        """Remove all entries after `last`."""
        assert last >= self.base, f"cannot truncate to entry {last}: the log is compacted up to {self.base}"
        count = last - self.base
        self._uncount(self.entries[count:])
        del self.entries[count:]
        self.last = last
        self.last_epoch = self.entries[-1][0] if self.entries else self.base_epoch
        self._ends = {epoch: end for epoch, end in self._ends.items() if epoch < self.last_epoch}

    def compact(self, upto: int) -> None:
        """Remove the entries up to `upto`, which the replica has applied, and make it the base."""
        count = upto - self.base
        if count <= 0:
            return
        self.base_epoch = self.entries[count - 1][0]
        self.base = upto
        self._uncount(self.entries[:count])
        del self.entries[:count]
        self._ends = {epoch: end for epoch, end in self._ends.items() if epoch >= self.base_epoch}

    def _uncount(self, entries: list[Entry]) -> None:
        size_bytes = _bytes_of(entries) if len(entries) < len(self.entries) else self.size_bytes
        self.size_bytes -= size_bytes
        self.memory.size_bytes -= size_bytes


def _size_of(entry: Entry) -> int:
    """Return the approximate size of an entry in bytes. Nearly all have a single number as their floor."""
    floor = entry[4]
    return size_of(entry[5]) + (_NUMBER_BYTES * len(floor) if isinstance(floor, tuple) else 0)


def _bytes_of(entries: list[Entry]) -> int:
    return sum(map(_size_of, entries))
