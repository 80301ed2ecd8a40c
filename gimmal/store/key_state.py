"""The keys of one partition, with their records and expiry times. `gimmal.store.keys` has the commands.

A record is one bytes object: 8 bytes of version, big-endian, and the value as the client sent it. The version is the
sequence number of the log entry that wrote the value, plus the partition's offset (`gimmal.store.numbers`).
`docs/internals/decisions-data.md#records` has the reasons. The record of a collection has a marker as its value
(`gimmal.store.collection`). GET returns it, and the client raises `WrongType`.

Expiry times are Unix milliseconds. For a write, a key has expired if its time is not after the timestamp of the log
entry, so all replicas agree. Reads ignore expiry times: the leader removes expired keys (EXPIRE) before it reads.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, Final

from gimmal.store.changes import Changes
from gimmal.store.collection import Collection, MemberChanges
from gimmal.store.collection_table import Collections
from gimmal.store.database_counts import DatabaseCounts
from gimmal.store.footprint import (
    CACHE_OVERHEAD_BYTES,
    EXPIRY_OVERHEAD_BYTES,
    RECORD_OVERHEAD_BYTES,
    Deleted,
    Footprint,
    owner_bytes,
)
from gimmal.store.sorted_map import SortedMap
from gimmal.store.table.key_table import KeyTable

VERSION_BYTES: Final = 8
OWNER_BYTES: Final = 8
# A deleted collection with more members is freed in batches. The limit is low, because one command may delete thousands
# of collections.
_FREED_AT_ONCE_MAX = 32


class Keys:
    """The keys of one partition.

    `records` keeps insertion order. All replicas insert in log order, so the positions of SCAN are the same on all of
    them. `removals` counts all keys ever removed: it tells a scan whether keys have moved.
    """

    __slots__ = (
        "cache",
        "changes",
        "collections",
        "databases",
        "deleted",
        "expires_at_ms",
        "footprint",
        "level",
        "locks",
        "on_change",
        "owners",
        "records",
        "removals",
        "table",
    )

    def __init__(self, footprint: Footprint, table: KeyTable | None = None) -> None:
        self._use(table or KeyTable())
        # The owner of each ephemeral key (`gimmal.store.ephemeral`). Each of these keys is in `expires_at_ms`.
        self.owners = SortedMap()
        self.deleted = Deleted()  # shared with the queues of the partition
        self.locks: dict[Any, bytes] = {}  # shared with its transactions, which alone change it
        self.level = 0  # see `Engine.level`
        self.removals = 0  # never decreases, except in `discard`
        # Recent deletions and TTL changes, which versions do not show. None until a transaction needs them.
        self.changes: Changes | None = None
        self.footprint = footprint  # shared with the queues of the partition
        # Called with each key whose record is stored or removed. Only a leader with watches sets it; it is not state.
        self.on_change: Callable[[bytes], None] | None = None

    def _use(self, table: KeyTable) -> None:
        # Handlers change these only through the methods below, which keep `footprint` equal to their memory.
        self.table = table
        self.records = table.records
        self.expires_at_ms = table.expires_at_ms  # it is empty in most partitions, and then no command looks into it
        self.cache = table.cache  # the keys that are marked as cache (`gimmal.store.cache`)
        self.collections = Collections(table)  # none of them is empty
        self.databases = DatabaseCounts()

    def live(self, key: bytes, now_ms: int) -> bytes | None:
        """Return the record of a key, or None. An expired key is removed."""
        if self.expires_at_ms.length:
            self.remove_if_expired(key, now_ms)
        return self.records.get(key)

    def remove_if_expired(self, key: bytes, now_ms: int) -> None:
        if self.has_expired(key, now_ms):
            self.remove(key)

    def has_expired(self, key: bytes, now_ms: int) -> bool:
        """Return whether a key has reached its expiry time, but has not been removed yet."""
        times = self.expires_at_ms
        return times.floor <= now_ms and 0 < times.get(key, 0) <= now_ms

    def rows(self) -> Iterator[tuple[bytes, bytes, int, int]]:
        """Yield each key with its record, its expiry time or 0, and 1 if it is cache. That is faster than lookups."""
        for keys, records, times, marks, _ in self.table.rows():
            yield from zip(keys, records, times, marks, strict=True)

    def put(self, key: bytes, record: bytes) -> bool:
        """Store the record of a key, and return whether it had one. The key's expiry time does not change."""
        old_length = self.records.overwrite(key, record)
        if not old_length:
            self.table.add(key, record)
            self.databases.add(key, 1)
            self.footprint.count_key(key, 1, record_bytes(key, record), is_cache=False)
        elif len(record) != old_length:
            self._count(key, 0, len(record) - old_length)
        if self.on_change is not None:
            self.on_change(key)
        return old_length > 0

    def add(self, key: bytes, record: bytes, at_ms: int, *, is_cache: bool) -> None:
        """Add a key of another state, with its expiry time or 0, and with its mark. Nobody is told."""
        self._add_uncounted(key, record, at_ms, is_cache=is_cache)
        self._count_added(key, record, at_ms, is_cache=is_cache)

    def _add_uncounted(self, key: bytes, record: bytes, at_ms: int, *, is_cache: bool) -> None:
        self.table.add(key, record)
        if at_ms:
            self.expires_at_ms.put(key, at_ms)
        if is_cache:
            self.cache.put(key, 1)

    def add_page(self, keys: list[bytes], records: list[bytes], times: list[int], marks: list[int]) -> None:
        """As `add`, for the keys of one page of the table. Raises ValueError if one is here already."""
        self.table.add_page(keys, records, times, marks)
        for index, key in enumerate(keys):
            self._count_added(key, records[index], times[index], is_cache=marks[index] > 0)

    def _count_added(self, key: bytes, record: bytes, at_ms: int, *, is_cache: bool) -> None:
        size_bytes = record_bytes(key, record) + (EXPIRY_OVERHEAD_BYTES if at_ms else 0)
        self.databases.add(key, 1)
        self.footprint.count_key(key, 1, size_bytes + (CACHE_OVERHEAD_BYTES if is_cache else 0), is_cache=is_cache)

    def remove(self, key: bytes) -> None:
        """Remove an existing key with all that belongs to it."""
        self._forget(key)
        self.removals += 1
        if self.changes is not None:
            self.changes.removed.add(key)
        if self.on_change is not None:
            self.on_change(key)

    def move(self, key: bytes, destination: bytes, record: bytes) -> None:
        """Replace `destination` by an existing key with all that belongs to it, and give it a new record."""
        at_ms, is_cache, found = self.expires_at_ms.get(key), key in self.cache, self.collections.take(key)
        if destination in self.records:
            self.remove(destination)
        self.put(destination, record)
        if found is not None:
            self.collections.put(destination, found)
            self._count(key, 0, -found.size_bytes)
            self._count(destination, 0, found.size_bytes)
        if at_ms is not None:
            self.set_expiry(destination, at_ms)
        if is_cache:
            self.mark_as_cache(destination)
        self.remove(key)

    def _forget(self, key: bytes) -> None:
        """Take a key out of the table. Its mark goes last, because `_count` asks whether the freed bytes were cache."""
        if self.expires_at_ms.length:
            self.clear_expiry(key)
        if self.collections.length:
            self.drop_members(key)
        is_cache = self.cache.length > 0 and self.cache.remove(key)
        size_bytes = record_bytes(key, self.records[key]) + (CACHE_OVERHEAD_BYTES if is_cache else 0)
        self.footprint.count_key(key, -1, -size_bytes, is_cache=is_cache)
        self.table.remove(key)
        self.databases.add(key, -1)

    def _count(self, key: bytes, entries: int, size_bytes: int) -> None:
        self.footprint.count_key(key, entries, size_bytes, is_cache=self.cache.length > 0 and key in self.cache)

    def mark_as_cache(self, key: bytes) -> None:
        """Allow the eviction of an existing key."""
        if self.cache.put(key, 1):
            size_bytes = self.size_of(key)
            self.footprint.count_key(key, -1, CACHE_OVERHEAD_BYTES - size_bytes, is_cache=False)
            self.footprint.count_key(key, 1, size_bytes, is_cache=True)

    def keep(self, key: bytes) -> None:
        """Remove the mark as cache from a key, if it has one."""
        if self.cache.remove(key):
            size_bytes = self.size_of(key)
            self.footprint.count_key(key, -1, -CACHE_OVERHEAD_BYTES - size_bytes, is_cache=True)
            self.footprint.count_key(key, 1, size_bytes, is_cache=False)

    def on_amended(self, key: bytes) -> None:
        """Record that a key has changed without a new version. Transactions that have read it must notice that."""
        if self.changes is not None:
            self.changes.amended.add(key)

    def size_of(self, key: bytes) -> int:
        """Return the memory of an existing key in bytes, with all that belongs to it."""
        size_bytes = record_bytes(key, self.records[key])
        if self.collections.length and (found := self.collections.get(key)) is not None:
            size_bytes += found.size_bytes
        if self.cache.length and key in self.cache:
            size_bytes += CACHE_OVERHEAD_BYTES
        if self.expires_at_ms.length and key in self.expires_at_ms:
            size_bytes += EXPIRY_OVERHEAD_BYTES + (owner_bytes(key, self.owners.get(key)) if self.owners.length else 0)
        return size_bytes

    def change_members(self, key: bytes, kind: int, changes: MemberChanges) -> Collection:
        """Set members of a key that has a record, or remove existing ones with None. Return its collection."""
        found = self.collections.writable(key, kind)
        before_bytes = found.size_bytes if key in self.collections else 0
        for member, value in changes.items():
            if value is None:
                found.remove(member)
            else:
                found.put(member, value)
        self.collections.put(key, found)
        self._count(key, 0, found.size_bytes - before_bytes)
        return found

    def add_packed(self, key: bytes, packed: bytes, size_bytes: int) -> None:
        """Give a key that has only a record the members of a packed collection, without unpacking them."""
        self.collections.add_packed(key, packed)
        self._count(key, 0, size_bytes)

    def drop_members(self, key: bytes) -> None:
        """Drop the members of a key, if it has any.

        They are freed in batches, but stop counting at once: otherwise other keys would be evicted meanwhile.
        """
        found = self.collections.take(key)
        if found is not None:
            self._count(key, 0, -found.size_bytes)
            # A small one would wait unpacked, and so take more memory than before its deletion.
            if found.members.length > _FREED_AT_ONCE_MAX and not found.is_small():
                self.deleted.add(found.free())

    def excerpt(self, keys: Iterable[bytes]) -> "Keys":
        """Return a state with only these keys, to try writes on. It is valid until this state changes.

        Its footprint begins at 0, and so shows what the writes add. A write to a collection copies only the blocks
        that it changes.
        """
        other = Keys(Footprint())
        other.level = self.level
        other.collections.generation = self.collections.generation + 1
        for key in keys:
            record = self.records.get(key)
            if record is None or key in other.records:
                continue
            at_ms = self.expires_at_ms.get(key, 0) if self.expires_at_ms.length else 0
            other._add_uncounted(key, record, at_ms, is_cache=self.cache.length > 0 and key in self.cache)
            if self.collections.length and (found := self.collections.get(key)) is not None:
                other.collections.put(key, found)
            if at_ms and (owner := self.owners.get(key)) is not None:
                other.owners.put(key, owner)
        return other

    def set_expiry(self, key: bytes, at_ms: int) -> None:
        """Set the expiry time of a key, in Unix milliseconds."""
        if self.expires_at_ms.put(key, at_ms):
            self._count(key, 0, EXPIRY_OVERHEAD_BYTES)

    def clear_expiry(self, key: bytes) -> bool:
        """Remove the expiry time of a key. Return False if it had none."""
        if not self.expires_at_ms.remove(key):
            return False
        self._count(key, 0, -EXPIRY_OVERHEAD_BYTES)
        if self.owners.length:
            self.clear_owner(key)
        return True

    def set_owner(self, key: bytes, owner: bytes) -> None:
        """Make a key with an expiry time ephemeral."""
        self._count(key, 0, owner_bytes(key, owner) - owner_bytes(key, self.owners.put(key, owner)))

    def stays_ephemeral(self, key: bytes) -> bool:
        """Return whether a SET without a time to live keeps the owner of a key, and its expiry time."""
        owner = self.owners.get(key)
        return owner is not None and len(owner) > OWNER_BYTES

    def clear_owner(self, key: bytes) -> None:
        """Make a key an ordinary one, if it is ephemeral."""
        if (owner := self.owners.get(key)) is not None:
            self.owners.remove(key)
            self._count(key, 0, -owner_bytes(key, owner))

    def freeze(self) -> "Keys":
        """Return the keys as they are now, without `changes` and any counts. Later writes do not change them."""
        frozen = Keys(Footprint(), self.table.copy())
        frozen.collections, frozen.removals = self.collections.freeze(frozen.table), self.removals
        frozen.owners, self.owners = self.owners, self.owners.copy()
        return frozen

    def _take_over(self, other: "Keys") -> None:
        self._use(other.table)
        self.collections, self.databases, self.owners = other.collections, other.databases, other.owners

    def _clear(self) -> "Keys":
        """Return a state with all keys and the same footprint, and leave this one empty."""
        dropped = Keys(self.footprint)
        dropped._take_over(self)
        self._use(KeyTable())
        self.owners = SortedMap()
        return dropped

    def load(self, other: "Keys") -> None:
        """Take the keys of a snapshot, which have a footprint of their own, into an empty state. Nothing is copied."""
        assert not self.records, "only an empty state can load a snapshot"
        self._take_over(other)
        self.removals, self.changes = other.removals, other.changes
        self.footprint.add(other.footprint)

    def discard(self) -> Iterator[None]:
        """Remove all keys and reset `removals`. Return an iterator that frees their memory in small steps."""
        self.removals, self.changes = 0, None
        return self._clear()._free()

    def abandon(self) -> None:
        """Hand all keys to `deleted`, which frees them much faster than after `discard`, without counting.

        It is for a state whose footprint no longer matters. `discard` has to follow.
        """
        if self.records:
            dropped = self._clear()
            self.deleted.add(chain(dropped.collections.free(), dropped.owners.free(), dropped.table.free()))

    def _free(self) -> Iterator[None]:
        for key in self.table.listing():
            self._forget(key)
            yield
            while self.deleted.parts:  # the members of a large collection
                self.deleted.free(1)
                yield


def record_bytes(key: bytes, record: bytes) -> int:
    """Return the memory of a key and its record in bytes, without an expiry time."""
    return len(key) + len(record) + RECORD_OVERHEAD_BYTES


def version_of(record: bytes) -> int:
    """Return the version of a record."""
    return int.from_bytes(record[:VERSION_BYTES], "big")
