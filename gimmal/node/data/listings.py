"""Keeps a list of a partition's keys during a scan, so that the scan repeats no keys when other keys are removed.

Such a list is called a *listing*. It refers to the pages of the key table, and copies no key. Two scans of a partition
share one listing, unless a key was removed between the start of the first scan and the start of the second
(`gimmal.store.scan_cursors`).

The memory for listings is limited, so the node may drop a listing that is still needed. The effect depends on the
command:

- A SCAN continues without its listing, but may return some keys twice.
- A COUNT would count such keys twice, so its client has to count the partition again from the start.

A COUNT therefore has priority, so that it does not restart forever. To make room for its own listing, it may drop the
listing of a SCAN. It never drops a listing that another COUNT is using, and is retried later instead.
"""

from typing import Any, Final, TypeAlias

from gimmal.node.leader.timers import Timers
from gimmal.replication.replica import Replica
from gimmal.store.key_scans import (
    COUNT,
    Scan,
    count_at_once,
    is_last_page,
    page_length,
    page_steps,
    read_listed,
    read_page,
)
from gimmal.store.key_state import Keys
from gimmal.store.scan_cursors import stamp_after, stamp_of, unread_of
from gimmal.types import Command, Instant

KEPT_S: Final = 60.0
"""How long the list of keys that a node keeps for a scan may stay unread before it is dropped."""

IDLE_S: Final = 2.0
"""How long the list of keys for a scan must have been unread before it may be dropped to make room for another list.

To make room for a COUNT, a list that only SCANs use is dropped even earlier.
"""

KEPT_BYTES_MAX = 32 * 1024 * 1024
"""The memory limit for the lists of keys that a node keeps for scans. At this limit, no further list is added.

The lists do not count for `max_memory`.
"""

_PART_BYTES: Final = 48  # of a page or a recent key in a listing
_REMOVED_KEY_BYTES: Final = 128
"""What a listing keeps in memory for a removed key: its name, and a share of the others in its page."""

_ListingId: TypeAlias = tuple[int, int]
"""Identifies the list of keys that is kept for a scan: (partition, stamp).

The *stamp* is a counter that changes whenever a key is removed from the partition.
"""


class _CachedListing:
    """A list of a partition's keys that is kept for scans, with the number of its readers and the time of last use."""

    def __init__(self, keys: Keys) -> None:
        self.listing = keys.table.listing()
        self.stamp = stamp_after(keys.removals)
        self.reader_count = 0
        self.read_at_s = 0.0
        self.is_counted = False
        self.keys = keys
        self._removals_at_creation = keys.removals

    def size_bytes(self) -> int:
        """Estimate the memory that dropping this list of keys would free."""
        removed_count = min(self.listing.length, abs(self.keys.removals - self._removals_at_creation))
        return self.listing.part_count * _PART_BYTES + removed_count * _REMOVED_KEY_BYTES


class Listings:
    """Keeps lists of the partitions' keys (*listings*) between the pages of scans, on one node.

    `steps` is the number of keys that were listed or examined so far. The caller uses it to limit the work of a turn.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.timers: Final[Timers[_ListingId]] = Timers()
        self._cached_listings: dict[_ListingId, _CachedListing] = {}

    def read(self, replica: Replica, command: Command, now: Instant) -> tuple[int, int, Any] | None:
        """Return one page of the keys of a partition, as (next position, token, keys or their number).

        Returns None if a COUNT has to be retried later, because there is no memory for a list of the keys.
        """
        code, scan = command[0], Scan(command)
        keys, now_ms = replica.engine.keys, max(now.unix_ms, replica.log.now_ms)
        may_have_expired = keys.expires_at_ms.floor <= now_ms
        if (only_page := count_at_once(keys, now_ms, command)) is not None:
            self.steps += page_steps(keys, command) if may_have_expired else 0
            return only_page
        kept = self._find_listing(replica, stamp_of(scan.token), unread_of(scan.position, scan.token))
        if kept is None and not is_last_page(keys, command):
            kept = self._add_reader(replica, now.seconds, is_count=code == COUNT)
            if kept is None and code == COUNT:
                return None
        if kept is None:
            self.steps += page_steps(keys, command)
            return read_page(keys, now_ms, command)
        self.steps += page_length(command)
        position, token, found = read_listed(keys, now_ms, command, kept.listing, kept.stamp)
        name = replica.partition, kept.stamp
        kept.read_at_s, kept.is_counted = now.seconds, kept.is_counted or code == COUNT
        self.timers.set(name, now.seconds + KEPT_S)
        if position < 0:
            kept.reader_count -= 1
            if not kept.reader_count:
                self._drop(name)
        return position, token, found

    def _find_listing(self, replica: Replica, stamp: int, length: int) -> _CachedListing | None:
        """Return the cached list of a replica's keys if it has at least `length` keys, and otherwise None.

        A partition may have several lists, which differ in their `stamp`. The stamp is a counter that changes whenever
        a key is removed from the partition.
        """
        kept = self._cached_listings.get((replica.partition, stamp))
        if kept is None or kept.keys is not replica.engine.keys or kept.listing.length < length:
            return None
        return kept

    def _add_reader(self, replica: Replica, now_s: float, *, is_count: bool) -> _CachedListing | None:
        """Return a list of the replica's current keys for a scan, and count one more reader of that list.

        The list is created if necessary. Returns None if there is no room for a new list.
        """
        keys = replica.engine.keys
        stamp = stamp_after(keys.removals)
        kept = self._find_listing(replica, stamp, len(keys.records))
        if kept is None:
            shorter = self._find_listing(replica, stamp, 0)
            if shorter is None and not self._make_room(now_s, is_count=is_count):
                return None
            kept = self._cached_listings[replica.partition, stamp] = _CachedListing(keys)
            self.steps += kept.listing.part_count
            if shorter is not None:  # keys were only added since, so its readers can continue in the new listing
                kept.reader_count, kept.is_counted = shorter.reader_count, shorter.is_counted
        kept.reader_count += 1
        return kept

    def _make_room(self, now_s: float, *, is_count: bool) -> bool:
        """Drop idle lists of keys, the oldest first, until there is room for a new list. Return whether there is room.

        To make room for a COUNT, lists that only SCANs use are dropped even if they are not idle.
        """
        self.steps += len(self._cached_listings)
        size_bytes = sum([kept.size_bytes() for kept in self._cached_listings.values()])
        for name, kept in list(self._cached_listings.items()):
            if size_bytes < KEPT_BYTES_MAX:
                break
            if kept.read_at_s + IDLE_S <= now_s or (is_count and not kept.is_counted):
                size_bytes -= kept.size_bytes()
                self._drop(name)
        return size_bytes < KEPT_BYTES_MAX

    def _drop(self, name: _ListingId) -> None:
        del self._cached_listings[name]
        self.timers.cancel(name)

    def drop_partition(self, partition: int) -> None:
        """Drop the lists of keys of a partition, because its scans continue on another node."""
        for name in [name for name in self._cached_listings if name[0] == partition]:
            self._drop(name)

    def drop_one_abandoned(self, now_s: float) -> None:
        """Drop one list of keys that no scan has read for `KEPT_S`. Freeing several at once could take too long."""
        for name, _ in self.timers.take_due(now_s):
            del self._cached_listings[name]
            return
