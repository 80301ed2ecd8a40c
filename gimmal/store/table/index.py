"""Finds the place of a key in the pages of the table, in about 10 bytes for each key.

It is a hash table that grows and shrinks by one bucket at a time (linear hashing). A bucket is one bytes object, with
an entry of eight bytes for each of its keys: four of the key's hash, its *tag*, and four of its place.

The hash is that of Python's dicts, which has a secret of the process. So nobody can choose names that share a bucket.
Nothing iterates over the index, so that secret decides no order.
"""

import struct
from collections.abc import Iterator
from typing import Final

from gimmal.store.table.names import RECENT, SLOT_BITS, SLOT_MASK, Names

KEYS_PER_BUCKET = 24

_RESERVED_BUCKETS_MAX: Final = 1 << 19  # a malformed snapshot may announce any number of keys
_BUCKETS_PER_PAGE: Final = 8
_ENTRY_BYTES: Final = 8
_TAG_MASK: Final = (1 << 32) - 1
_pack_entry: Final = struct.Struct("<II").pack
_unpack_place: Final = struct.Struct("<4xI").unpack_from


class Index:
    """The `pages` of a table by their numbers, the oldest first, and the places of their keys."""

    __slots__ = ("_buckets", "_is_in_order", "_last_key", "_last_place", "_mask", "length", "pages")

    def __init__(self) -> None:
        self.pages: dict[int, Names] = {}
        self.length = 0
        self._buckets = [b""]
        self._mask = 0  # the lowest number of the form 2**n - 1 that is at least that of the last bucket
        # A command asks several columns for the same key.
        self._last_key: bytes | None = None
        self._last_place = RECENT
        self._is_in_order = False  # the last key was the neighbour of the one before

    def copy(self) -> "Index":
        copy = Index()
        copy.pages, copy._buckets = self.pages.copy(), self._buckets.copy()
        copy.length, copy._mask = self.length, self._mask
        return copy

    def reserve(self, count: int) -> None:
        """Give an empty index the buckets for so many keys, so that it need not split any."""
        assert not self.length, "entries would have to move"
        self._buckets = [b""] * max(1, min(count // KEYS_PER_BUCKET, _RESERVED_BUCKETS_MAX))
        self._mask = (1 << (len(self._buckets) - 1).bit_length()) - 1

    def _bucket_of(self, tag: int) -> int:
        number = tag & self._mask
        return number if number < len(self._buckets) else tag & (self._mask >> 1)

    def find(self, key: bytes) -> int:
        """Return the place of a key, or `RECENT` if it is in no page.

        Keys often come in the order of the table: from a scan, for their expiry, or in a batch that is written again.
        While they do, the next slot is tried first.
        """
        if key is self._last_key:
            return self._last_place
        place = self._last_place + 1
        names = self.pages.get(place >> SLOT_BITS) if self._is_in_order else None
        if names is None or not names.has_at(place & SLOT_MASK, key):
            found = self._look_up(key)
            self._is_in_order, place = found == place, found
        self._last_key = key
        self._last_place = place
        return place

    def _look_up(self, key: bytes) -> int:
        tag = hash(key) & _TAG_MASK
        bucket, wanted = self._buckets[self._bucket_of(tag)], tag.to_bytes(4, "little")
        at: int = bucket.find(wanted)
        while at >= 0:
            if not at % _ENTRY_BYTES:
                place: int = _unpack_place(bucket, at)[0]
                if self.pages[place >> SLOT_BITS].has_at(place & SLOT_MASK, key):
                    return place
            at = bucket.find(wanted, at + 1)
        return RECENT

    def add(self, page: int, keys: list[bytes], *, checks: bool = False) -> bool:
        """Add a page with these keys. It takes the position of the page with the same number, or else the last.

        If it `checks`, it returns False if it then has a key twice.
        """
        self.pages[page] = Names.of(page, keys)
        self.length += len(keys)
        self._last_key = None
        while self.length > KEYS_PER_BUCKET * len(self._buckets):
            self._split()
        buckets, place, are_new = self._buckets, page << SLOT_BITS, True
        for key in keys:
            tag = hash(key) & _TAG_MASK
            entry: bytes = _pack_entry(tag, place)
            number = self._bucket_of(tag)
            bucket = buckets[number]
            if checks and bucket.find(entry[:4]) >= 0:
                are_new = are_new and not self._look_up(key)
            buckets[number] = bucket + entry
            place += 1
        return are_new

    def forget(self, key: bytes, place: int) -> None:
        """Remove the entry of a key. The caller changes its page."""
        tag = hash(key) & _TAG_MASK
        number = self._bucket_of(tag)
        bucket = self._buckets[number]
        entry: bytes = _pack_entry(tag, place)
        at: int = bucket.index(entry)
        while at % _ENTRY_BYTES:
            at = bucket.index(entry, at + 1)
        self._buckets[number] = bucket[:at] + bucket[at + _ENTRY_BYTES :]
        self.length -= 1
        self._last_key = None
        if self._mask and 2 * self.length < KEYS_PER_BUCKET * len(self._buckets):
            self._merge()

    def _split(self) -> None:
        """Add a bucket, which takes half of the entries of an earlier one."""
        new = len(self._buckets)
        if new > self._mask:
            self._mask = 2 * self._mask + 1
        old = new & (self._mask >> 1)
        bit = (new - old).bit_length() - 1  # of a tag, which tells the two apart
        bucket, byte, flag = self._buckets[old], bit // 8, 1 << bit % 8
        staying: list[bytes] = []
        leaving: list[bytes] = []
        for at in range(0, len(bucket), _ENTRY_BYTES):
            (leaving if bucket[at + byte] & flag else staying).append(bucket[at : at + _ENTRY_BYTES])
        self._buckets[old] = b"".join(staying)
        self._buckets.append(b"".join(leaving))

    def _merge(self) -> None:
        """Undo the last split."""
        bucket = self._buckets.pop()
        self._buckets[len(self._buckets) & (self._mask >> 1)] += bucket
        if len(self._buckets) - 1 <= self._mask >> 1:
            self._mask >>= 1

    def free_some(self) -> None:
        """Release the buckets of about one page. The index cannot find keys afterwards."""
        del self._buckets[-_BUCKETS_PER_PAGE:]

    def free(self) -> Iterator[None]:
        """Release the memory in small steps. The index cannot be used afterwards."""
        while self._buckets:
            self._buckets.pop()
            yield
        while self.pages:
            self.pages.popitem()
            yield
