"""Adds keys to the table and removes them. It packs the oldest recent keys into a page, and merges sparse pages."""

from collections.abc import Iterator
from itertools import compress, count, islice
from typing import Any, TypeAlias

from gimmal.store.table.columns import BytesColumn, Column, MarkColumn, NumberColumn
from gimmal.store.table.index import Index
from gimmal.store.table.names import RECENT, SLOT_BITS, SLOT_MASK, Listing, Names

PAGE_KEYS_MAX = 1 << SLOT_BITS

RECENT_MAX = 2 * PAGE_KEYS_MAX
"""So many keys stay in dicts, which are faster. Most locks and other short-lived keys never get into a page."""

Rows: TypeAlias = tuple[list[bytes], list[bytes], list[int], list[int], list[bytes]]
"""Some keys, and for each its record, expiry time, mark as cache and packed collection, any of which may be empty."""


class KeyTable:
    """The keys and their columns. Each key has a record, and the recent keys are those of `records.recent`.

    `uses` is no part of the replicated state: a leader keeps its order of eviction there.
    """

    __slots__ = ("_after", "_before", "_index", "_unused", "cache", "expires_at_ms", "packed", "records", "uses")

    def __init__(self, index: Index | None = None) -> None:
        self._index = index or Index()
        self.records = BytesColumn(self._index, b"")
        self.expires_at_ms = NumberColumn(self._index)
        self.cache = MarkColumn(self._index, 0)
        self.packed = BytesColumn(self._index, b"")
        self.uses = NumberColumn(self._index)
        # The neighbours of each page, by its number. They form a ring, which `RECENT` closes.
        self._before = [RECENT]
        self._after = [RECENT]
        self._unused: list[int] = []  # the numbers of dropped pages

    @property
    def page_count(self) -> int:
        return len(self._index.pages)

    @property
    def copied_count(self) -> int:
        """About how many entries of dicts `copy` makes."""
        return len(self.records.recent) + len(self._columns()) * self.page_count

    def _columns(self) -> list[Column[Any]]:
        return [self.records, self.expires_at_ms, self.cache, self.packed, self.uses]

    def reserve(self, count: int) -> None:
        """Prepare an empty table for so many keys, which it then adds faster."""
        self._index.reserve(count - RECENT_MAX)

    def add(self, key: bytes, record: bytes) -> None:
        """Add a new key, behind all others."""
        records = self.records
        if len(records.recent) >= RECENT_MAX:
            self._pack()
        records.recent[key] = record
        records.length += 1

    def add_page(self, keys: list[bytes], records: list[bytes], times: list[int], marks: list[int]) -> None:
        """Add up to a page of keys behind all others, much faster than one by one. Raises ValueError if one is here."""
        while self.records.recent:
            self._pack()
        page = self._new_page()
        if not self._index.add(page, keys, checks=True):
            for place, key in enumerate(keys, page << SLOT_BITS):
                self._index.forget(key, place)
            self._drop(page)
            raise ValueError("a key appears twice")
        self.records.add_page(page, records)
        self.expires_at_ms.add_page(page, times)
        self.cache.add_page(page, marks)

    def _new_page(self) -> int:
        page = self._unused.pop() if self._unused else len(self._before)
        if page == len(self._before):
            self._before.append(RECENT)
            self._after.append(RECENT)
        self._link(self._before[RECENT], page)
        self._link(page, RECENT)
        return page

    def _pack(self) -> None:
        page, keys = self._new_page(), list(islice(self.records.recent, PAGE_KEYS_MAX))
        self._index.add(page, keys)
        for column in self._columns():
            column.pack(page, keys)

    def _link(self, first: int, second: int) -> None:
        self._after[first], self._before[second] = second, first

    def remove(self, key: bytes) -> None:
        """Remove an existing key, which has no values left but its record and its use."""
        if self.uses.length:
            self.uses.remove(key)
        index = self._index
        place = RECENT if key in self.records.recent else index.find(key)
        self.records.remove(key)
        if place:
            page = place >> SLOT_BITS
            index.forget(key, place)
            names = index.pages[page] = index.pages[page].without(place & SLOT_MASK)
            if not names.count:
                self._drop(page)
            elif 4 * names.count <= PAGE_KEYS_MAX and not self._merge(self._before[page], page):
                self._merge(page, self._after[page])

    def _drop(self, page: int) -> None:
        del self._index.pages[page]
        for column in self._columns():
            column.set_page(page, [])
        self._link(self._before[page], self._after[page])
        self._unused.append(page)

    def _merge(self, page: int, following: int) -> bool:
        """Merge two neighbours if their keys fill at most half a page, and return whether they did."""
        if not (page and following):
            return False
        index = self._index
        first, second = index.pages[page], index.pages[following]
        if 2 * (first.count + second.count) > PAGE_KEYS_MAX:
            return False
        keys = first.keys() + second.keys()
        for key, place in zip(keys, _places(first) + _places(second), strict=True):
            index.forget(key, place)
        for column in self._columns():
            column.set_page(page, column.of_page(first) + column.of_page(second))
        index.add(page, keys)
        self._drop(following)
        return True

    def forget_uses(self) -> None:
        self.uses = NumberColumn(self._index)

    def listing(self) -> Listing:
        """Return the keys as they are now."""
        return Listing(list(self._index.pages.values()), list(self.records.recent))

    def has_lost_none_of(self, names: Names) -> bool:
        """Return True only if the table still has all keys that a page of a listing has."""
        return self._index.pages.get(names.page) is names

    def rows(self, *, frees: bool = False) -> Iterator[Rows]:
        """Yield all keys in their order, a page at a time. No key may be added or removed meanwhile.

        A copy that is read only once `frees` each page after that. To free them all at its end would be a long step.
        """
        records, times, cache, packed = self.records, self.expires_at_ms, self.cache, self.packed
        for page in self._index.pages.values():
            yield page.keys(), records.of_page(page), times.of_page(page), cache.of_page(page), packed.of_page(page)
            if frees:
                self._index.free_some()
                for column in self._columns():
                    column.set_page(page.page, [])
        keys = list(records.recent)
        yield keys, records.of_recent(keys), times.of_recent(keys), cache.of_recent(keys), packed.of_recent(keys)

    def copy(self) -> "KeyTable":
        """Return a table that shares each page until one of the two changes it. It cannot find its lowest numbers."""
        copy = KeyTable(self._index.copy())
        self.records.copy_to(copy.records)
        self.expires_at_ms.copy_to(copy.expires_at_ms)
        self.cache.copy_to(copy.cache)
        self.packed.copy_to(copy.packed)
        copy._before, copy._after, copy._unused = self._before.copy(), self._after.copy(), self._unused.copy()
        return copy

    def free(self) -> Iterator[None]:
        """Release the memory in small steps. The table cannot be used afterwards."""
        for column in self._columns():
            yield from column.free()
        yield from self._index.free()


def _places(names: Names) -> list[int]:
    return list(compress(count(names.page << SLOT_BITS), names.is_used))
