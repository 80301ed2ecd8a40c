"""A hash table in shared memory, the read cache of `gimmal.open`: the node writes, and clients read without locks.

    header    the mutex that the node holds while it lives, its lease, a count of additions, and its cluster
    slots     in buckets of four; each has the hash of a key, and the position, size and checksum of its entry
    entries   one after the other; each has the time until which it is valid, a key and its record
    large     the same for large records, so that these do not displace the many small ones

An entry never changes. When its area is full, the writer clears the slots of that area and begins again. A reader
copies an entry, and then compares it with the checksum that its slot has *now*. So it notices one that was overwritten
or damaged.

A second memory has a byte for each slot, which readers set at a hit. It only affects the order of eviction.

Times are those of `Instant.seconds`. Change `FORMAT` with the layout: clients and node may be of different releases.
"""

import struct
from typing import Any, Final
from zlib import crc32

FORMAT: Final = 2

# Positions in the header, in words of eight bytes.
_MUTEX: Final = 0
_HELD_MUTEX: Final = 8  # what `_MUTEX` is while the writer lives
_LEASE_UNTIL_S: Final = 9
_CLUSTER_HASH: Final = 10
_ADDITIONS: Final = 11
HEADER_BYTES: Final = 128

# Positions in a slot, in words of four bytes.
_KEY_HASH: Final = 0  # 0 in a free slot
_POSITION: Final = 1
_SIZE: Final = 2
_CHECKSUM: Final = 3
_SLOT_WORDS: Final = 4

_BUCKETS: Final = 16_384
_BUCKET_SLOTS: Final = 4
_SLOTS: Final = _BUCKETS * _BUCKET_SLOTS
_NO_SLOT: Final = -1

ENTRIES_AT: Final = HEADER_BYTES + 4 * _SLOT_WORDS * _SLOTS
LARGE_AT: Final = (ENTRIES_AT // 4_096 + 2_048) * 4_096  # 8 MiB later, at the start of a page
TABLE_BYTES: Final = LARGE_AT + 17 * 1024 * 1024  # for two of the largest values
SMALL_RECORD_BYTES_MAX: Final = 128 * 1024
_MADV_POPULATE_WRITE: Final = 23  # since Linux 5.14

_ANY_HIT: Final = _SLOTS  # this byte saves the writer a search of the others
HITS_BYTES: Final = _SLOTS + 1

_PREFIX: Final = struct.Struct("=dI")  # of an entry: until when it is valid, and the bytes of its key
_PREFIX_BYTES: Final = 12
_unpack_prefix: Final = _PREFIX.unpack_from

ABSENT: Final = b""
"""The record of a key that does not exist."""


def _hash_of(key: bytes) -> int:
    return crc32(key) or 1


def _first_slot(key_hash: int) -> int:
    return key_hash % _BUCKETS * _BUCKET_SLOTS


class _Table:
    """What both sides do. `memory` and `hits` are mappings of `TABLE_BYTES` and `HITS_BYTES`."""

    def __init__(self, memory: Any, hits: Any) -> None:
        self._memory = memory
        self._hits = hits
        # An item of these views is loaded or stored with one instruction.
        self._header: Any = memoryview(memory)[:HEADER_BYTES].cast("q")
        self._header_times: Any = memoryview(memory)[:HEADER_BYTES].cast("d")
        self._slots: Any = memoryview(memory)[HEADER_BYTES:ENTRIES_AT].cast("I")

    def _slot_with(self, key_hash: int, first: int) -> int:
        for slot in range(first, first + _BUCKET_SLOTS):
            if self._slots[slot * _SLOT_WORDS + _KEY_HASH] == key_hash:
                return slot
        return _NO_SLOT

    def _slot_of(self, key: bytes) -> int:
        key_hash = _hash_of(key)
        return self._slot_with(key_hash, _first_slot(key_hash))

    def _key_in(self, slot: int) -> bytes | None:
        """Return the key of a slot, without the time that it takes to verify a large record."""
        at = slot * _SLOT_WORDS
        key_at: int = self._slots[at + _POSITION] + _PREFIX_BYTES
        if not ENTRIES_AT < key_at < TABLE_BYTES:
            return None
        _, key_bytes = _unpack_prefix(self._memory, key_at - _PREFIX_BYTES)
        key: bytes = self._memory[key_at : key_at + key_bytes]
        return key if _hash_of(key) == self._slots[at + _KEY_HASH] else None

    def _record_in(self, slot: int, key: bytes, now_s: float) -> bytes | None:
        if slot == _NO_SLOT:
            return None
        slots, at = self._slots, slot * _SLOT_WORDS
        position: int = slots[at + _POSITION]
        size: int = slots[at + _SIZE]
        record_at = position + _PREFIX_BYTES + len(key)
        front: bytes = self._memory[position:record_at]
        record: bytes = self._memory[record_at : position + size]
        if len(front) <= _PREFIX_BYTES or crc32(record, crc32(front)) != slots[at + _CHECKSUM]:
            return None
        until_s, key_bytes = _unpack_prefix(front)
        return record if now_s < until_s and key_bytes == len(key) and front[_PREFIX_BYTES:] == key else None


class RecordReader(_Table):
    """The side of a user, for any number of threads. Each read has to begin with `is_usable`."""

    def __init__(self, memory: Any, hits: Any) -> None:
        super().__init__(memory, hits)
        self._held_mutex: int = self._header[_HELD_MUTEX]

    def has_writer(self) -> bool:
        """Return whether the node still runs. Once this is false, it stays so."""
        mutex: int = self._header[_MUTEX]
        return mutex != 0 and mutex == self._held_mutex

    def is_usable(self, cluster: bytes, now_s: float) -> bool:
        """Return whether the node itself would answer a read of a client of this cluster now."""
        lease_until_s: float = self._header_times[_LEASE_UNTIL_S]
        cluster_hash: int = self._header[_CLUSTER_HASH]
        return now_s < lease_until_s and cluster_hash == _hash_of(cluster) and self.has_writer()

    def find(self, key: bytes, now_s: float) -> bytes | None:
        """Return the record of a key, which may be `ABSENT`; None if only the node knows it."""
        slot = self._slot_of(key)
        record = self._record_in(slot, key, now_s)
        if record is not None:
            self._hits[slot] = 1
            self._hits[_ANY_HIT] = 1
        return record

    def find_all(self, keys: tuple[bytes, ...], now_s: float) -> list[bytes] | None:
        """Return the records that several keys had at one moment, or None.

        If nothing was added meanwhile, all that it has found was there when it began.
        """
        additions = self._header[_ADDITIONS]
        records = []
        for key in keys:
            record = self.find(key, now_s)
            if record is None:
                return None
            records.append(record)
        return records if self._header[_ADDITIONS] == additions else None


class RecordWriter(_Table):
    """The side of the node. The memory is new, and the caller holds its mutex (`shared_memory.owning`)."""

    def __init__(self, memory: Any, hits: Any) -> None:
        super().__init__(memory, hits)
        self._header[_HELD_MUTEX] = self._header[_MUTEX]
        self._end = ENTRIES_AT
        self._large_end = LARGE_AT
        self._large_keys: list[bytes] = []
        self._allocated_end = LARGE_AT
        self._additions = 0

    def set_lease(self, cluster: bytes, until_s: float) -> None:
        """Let the clients of a cluster use the table until a time."""
        self._header[_CLUSTER_HASH] = _hash_of(cluster)
        self._header_times[_LEASE_UNTIL_S] = until_s

    def has(self, key: bytes, now_s: float) -> bool:
        """Return whether readers find a key."""
        return self._record_in(self._slot_of(key), key, now_s) is not None

    def add(self, key: bytes, record: bytes, until_s: float) -> None:
        """Let readers find a record until a time, if there is memory for it. It may displace others."""
        front = _PREFIX.pack(until_s, len(key)) + key
        size = len(front) + len(record)
        self.drop(key)
        position = self._place_small(size) if len(record) <= SMALL_RECORD_BYTES_MAX else self._place_large(key, size)
        if not position:
            return
        self._additions += 1
        self._header[_ADDITIONS] = self._additions
        key_hash, record_at = _hash_of(key), position + len(front)
        self._memory[position:record_at] = front
        self._memory[record_at : position + size] = record
        slot = self._slot_with(0, _first_slot(key_hash))
        if slot == _NO_SLOT:
            slot = _first_slot(key_hash) + self._additions % _BUCKET_SLOTS
        slots, at = self._slots, slot * _SLOT_WORDS
        slots[at + _POSITION] = position
        slots[at + _SIZE] = size
        slots[at + _CHECKSUM] = crc32(record, crc32(front))
        slots[at + _KEY_HASH] = key_hash

    def _place_small(self, size: int) -> int:
        if self._end + size > LARGE_AT:
            self.clear()
        self._end += size
        return self._end - size

    def _place_large(self, key: bytes, size: int) -> int:
        """Return the position for a large entry, or 0. Few stores have any, so their memory is allocated on demand."""
        if self._large_end + size > TABLE_BYTES:
            for earlier in self._large_keys:
                self.drop(earlier)
            self._large_end, self._large_keys = LARGE_AT, []
        end = self._large_end + size
        if end > self._allocated_end:
            try:  # a lack of memory is an error now, and not a signal later
                self._memory.madvise(_MADV_POPULATE_WRITE, LARGE_AT, end - LARGE_AT)
            except OSError:
                return 0
            self._allocated_end = end
        self._large_end = end
        self._large_keys.append(key)
        return end - size

    def drop(self, key: bytes) -> bool:
        """Let readers no longer find a key. Return whether it had a slot."""
        slot = self._slot_of(key)
        if slot == _NO_SLOT:
            return False
        for at in range(slot * _SLOT_WORDS, (slot + 1) * _SLOT_WORDS):
            self._slots[at] = 0
        return True

    def clear(self) -> None:
        """Drop all keys."""
        if self._end > ENTRIES_AT or self._large_keys:
            self._memory[HEADER_BYTES:ENTRIES_AT] = bytes(ENTRIES_AT - HEADER_BYTES)
            self._end, self._large_end, self._large_keys = ENTRIES_AT, LARGE_AT, []

    def take_hits(self) -> list[bytes]:
        """Return the keys that readers have found since the last call, and that are still in the table."""
        keys: list[bytes] = []
        if not self._hits[_ANY_HIT]:
            return keys
        self._hits[_ANY_HIT] = 0
        hits: bytes = self._hits[:_SLOTS]
        slot = hits.find(1)
        while slot >= 0:
            self._hits[slot] = 0
            if (key := self._key_in(slot)) is not None:
                keys.append(key)
            slot = hits.find(1, slot + 1)
        return keys
