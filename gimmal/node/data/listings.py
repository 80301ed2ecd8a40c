"""Keeps a list of a partition's keys between the pages of a scan, so that removals do not make it repeat keys.

Such a *listing* also lets a page begin at any position, whereas a dict must be iterated up to it. It copies only
references. Scans share a listing if no key was removed between their starts (`gimmal.store.scan_cursors`).

The memory for listings is limited, so the node may drop one. A SCAN still finishes without it, but may repeat keys. A
COUNT would count these twice, so its client starts the partition again. To keep that from repeating forever, a COUNT
may evict the listing of a SCAN, but waits rather than evict one that another COUNT is using.
"""

from typing import Any, Final, TypeAlias

from gimmal.node.leader.timers import Timers
from gimmal.replication.replica import Replica
from gimmal.store.keys import COUNT, Keys, Listing, is_last_page, page_length, read_page
from gimmal.store.scan_cursors import stamp_after, stamp_of, unread_of
from gimmal.types import Command, Instant

KEPT_S: Final = 60.0
"""Time without a request after which a listing is dropped."""

IDLE_S: Final = 2.0
"""Time without a request after which any other listing may displace it."""

KEPT_BYTES_MAX = 32 * 1024 * 1024
"""A new listing needs the others to hold less than this. They do not count for `max_memory`."""

_REFERENCE_BYTES: Final = 8
_OBJECT_BYTES: Final = 41
_SAMPLES: Final = 64

_Name: TypeAlias = tuple[int, int]
"""Partition and stamp."""


class _Kept:
    """The listing of the present keys of a partition, and its use."""

    def __init__(self, keys: Keys) -> None:
        names = list(keys.records)
        self.listing = Listing(stamp_after(keys.removals), names)
        self.reader_count = 0
        self.read_at_s = 0.0
        self.is_counted = False
        self.keys = keys
        self._removals = keys.removals
        sample = names[:: 1 + len(names) // _SAMPLES]
        self._name_bytes = _OBJECT_BYTES + sum(map(len, sample)) // len(sample)

    def size_bytes(self) -> int:
        """Estimate the memory that only this listing holds: its references, and the names of removed keys."""
        count = len(self.listing.names)
        return count * _REFERENCE_BYTES + min(count, abs(self.keys.removals - self._removals)) * self._name_bytes


class Listings:
    """The listings of one node. `steps` adds up the keys that it has listed or examined."""

    def __init__(self) -> None:
        self.steps = 0
        self.timers: Final[Timers[_Name]] = Timers()
        self._kept: dict[_Name, _Kept] = {}

    def read(self, replica: Replica, command: Command, now: Instant) -> tuple[int, int, Any] | None:
        """Return the result of a SCAN or COUNT for one partition; None if a COUNT has to wait for room."""
        code, _, position, token = command
        keys = replica.engine.keys
        kept = self._find(replica, stamp_of(token), unread_of(position, token))
        if kept is None and not is_last_page(keys, command):
            kept = self._join(replica, now.seconds, is_count=code == COUNT)
            if kept is None and code == COUNT:
                return None
        if kept is None:
            self.steps += replica.engine.steps_of(command)
            position, token, found = replica.read(command, now.unix_ms)
            return position, token, found
        self.steps += page_length(command)
        position, token, found = read_page(keys, max(now.unix_ms, replica.log.now_ms), command, kept.listing)
        name = replica.partition, kept.listing.stamp
        kept.read_at_s, kept.is_counted = now.seconds, kept.is_counted or code == COUNT
        self.timers.set(name, now.seconds + KEPT_S)
        if position < 0:
            kept.reader_count -= 1
            if not kept.reader_count:
                self._drop(name)
        return position, token, found

    def _find(self, replica: Replica, stamp: int, length: int) -> _Kept | None:
        """Return the listing with a stamp, if it has at least so many keys."""
        kept = self._kept.get((replica.partition, stamp))
        if kept is None or kept.keys is not replica.engine.keys or len(kept.listing.names) < length:
            return None
        return kept

    def _join(self, replica: Replica, now_s: float, *, is_count: bool) -> _Kept | None:
        """Add a reader to the listing of the present keys. Return None if there is no room for it."""
        keys = replica.engine.keys
        stamp = stamp_after(keys.removals)
        kept = self._find(replica, stamp, len(keys.records))
        if kept is None:
            shorter = self._find(replica, stamp, 0)
            if shorter is None and not self._make_room(now_s, is_count=is_count):
                return None
            kept = self._kept[replica.partition, stamp] = _Kept(keys)
            self.steps += len(keys.records)
            if shorter is not None:  # keys were only added since, so its readers can continue in the new one
                kept.reader_count, kept.is_counted = shorter.reader_count, shorter.is_counted
        kept.reader_count += 1
        return kept

    def _make_room(self, now_s: float, *, is_count: bool) -> bool:
        """Drop listings, the oldest first, until another one may be kept. Return whether that was possible."""
        self.steps += len(self._kept)
        size_bytes = sum([kept.size_bytes() for kept in self._kept.values()])
        for name, kept in list(self._kept.items()):
            if size_bytes < KEPT_BYTES_MAX:
                break
            if kept.read_at_s + IDLE_S <= now_s or (is_count and not kept.is_counted):
                size_bytes -= kept.size_bytes()
                self._drop(name)
        return size_bytes < KEPT_BYTES_MAX

    def _drop(self, name: _Name) -> None:
        del self._kept[name]
        self.timers.cancel(name)

    def drop_partition(self, partition: int) -> None:
        """Drop the listings of a partition whose scans continue on another node."""
        for name in [name for name in self._kept if name[0] == partition]:
            self._drop(name)

    def drop_one_abandoned(self, now_s: float) -> None:
        """Drop a listing whose readers have stopped. Only one, because that may free all its names."""
        for name, _ in self.timers.take_due(now_s):
            del self._kept[name]
            return
