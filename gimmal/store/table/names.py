"""The keys of one page of the table, and a list of all keys that stays as it is while the table changes."""

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate, compress, pairwise
from typing import Final

SLOT_BITS: Final = 7
SLOT_MASK: Final = (1 << SLOT_BITS) - 1

RECENT: Final = 0
"""The number of no page, and the place of each key that is in none."""

_SHORT_LIMIT: Final = 1 << 16


class Names:
    """The keys of a page. They never change: a removal makes new `Names`, in which the other keys have their slots."""

    __slots__ = ("_data", "_ends", "count", "is_used", "page")

    def __init__(self, page: int, data: bytes, ends: "array[int]", is_used: bytes, count: int) -> None:
        self.page = page
        self._data = data
        self._ends = ends  # begins with 0
        self.is_used = is_used  # a byte for each slot
        self.count = count

    @staticmethod
    def of(page: int, keys: list[bytes]) -> "Names":
        """Return the names of a page that has a slot for each of `keys`. An empty key stands for an unused slot."""
        data = b"".join(keys)
        ends = array("H" if len(data) < _SHORT_LIMIT else "I", list(accumulate(map(len, keys), initial=0)))
        return Names(page, data, ends, bytes(map(bool, keys)), len(keys) - keys.count(b""))

    def key_at(self, slot: int) -> bytes:
        ends = self._ends
        return self._data[ends[slot] : ends[slot + 1]]

    def has_at(self, slot: int, key: bytes) -> bool:
        """Return whether a key is in a slot, which need not exist."""
        ends, is_used = self._ends, self.is_used
        return slot < len(is_used) and is_used[slot] == 1 and self._data[ends[slot] : ends[slot + 1]] == key

    def _by_slot(self) -> list[bytes]:
        data = self._data
        return [data[start:end] for start, end in pairwise(self._ends)]

    def keys(self) -> list[bytes]:
        """Return the keys in the order of their slots."""
        keys = self._by_slot()
        return keys if len(keys) == self.count else list(compress(keys, self.is_used))

    def may_have(self, prefix: bytes) -> bool:
        """Return False if it is certain that no key begins with a prefix. That is much faster than to list them."""
        return prefix in self._data

    def without(self, slot: int) -> "Names":
        is_used, count = self.is_used[:slot] + b"\0" + self.is_used[slot + 1 :], self.count - 1
        if count == len(is_used) // 2 or count == len(is_used) // 4:  # free the names of the removed keys
            return Names.of(self.page, [key * flag for key, flag in zip(self._by_slot(), is_used, strict=True)])
        return Names(self.page, self._data, self._ends, is_used, count)


class Listing:
    """The keys that a table had at one moment, in their order. It shares their memory with the table."""

    __slots__ = ("_pages", "_recent", "_starts", "length")

    def __init__(self, pages: list[Names], recent: list[bytes]) -> None:
        self._pages = pages
        self._recent = recent
        self._starts = list(accumulate([names.count for names in pages], initial=0))
        self.length = self._starts[-1] + len(recent)

    @property
    def part_count(self) -> int:
        """The number of pages and of recent keys, on which its own memory depends."""
        return len(self._pages) + len(self._recent)

    def parts(self, start: int, end: int, prefix: bytes = b"") -> Iterator[tuple[Names | None, list[bytes]]]:
        """Yield the keys between two positions that have a prefix, in parts, each with its page if it had one."""
        starts = self._starts
        number: int = bisect_right(starts, start) - 1
        while number < len(self._pages) and starts[number] < end:
            names = self._pages[number]
            if names.may_have(prefix):
                yield names, _matching(names.keys(), start - starts[number], end - starts[number], prefix)
            number += 1
        if end > starts[-1]:
            yield None, _matching(self._recent, start - starts[-1], end - starts[-1], prefix)

    def __iter__(self) -> Iterator[bytes]:
        for _, keys in self.parts(0, self.length):
            yield from keys


def _matching(keys: list[bytes], start: int, end: int, prefix: bytes) -> list[bytes]:
    keys = keys[max(0, start) : end]
    return [key for key in keys if key.startswith(prefix)] if prefix else keys
