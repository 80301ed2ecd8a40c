"""The columns of the table: each has a value for some of its keys, and works like a dict."""

from array import array
from collections.abc import Collection, Iterable, Iterator
from itertools import compress
from typing import Any, Final, Generic, NamedTuple, overload

from gimmal.store.sorted_map import SortedMap
from gimmal.store.table.cells import BytesCells, Cells, NumberCells, V
from gimmal.store.table.index import Index
from gimmal.store.table.names import RECENT, SLOT_BITS, SLOT_MASK, Names

NO_NUMBER: Final = 1 << 64
"""Higher than any number in a column."""

_NUMBER_BYTES: Final = 8
_PAGE_BYTES: Final = 4


class Column(Generic[V]):
    """Only a key of the table may get a value, and never the `empty` one. `length` is the number of values."""

    def __init__(self, index: Index, empty: V) -> None:
        self.length = 0
        self.recent: dict[bytes, V] = {}
        self._index = index
        self._empty = empty
        self._cells: dict[int, Cells[V]] = {}  # by page; a page without values may have none
        self._token = object()  # as the owner of cells, the column itself would make a reference cycle

    def _new_cells(self, values: list[V]) -> Cells[V]:
        raise NotImplementedError

    def __len__(self) -> int:
        return self.length

    def __contains__(self, key: bytes) -> bool:
        return key in self.recent or (len(self._cells) > 0 and self.get(key) is not None)

    def __getitem__(self, key: bytes) -> V:
        value = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[bytes]:
        for key, _ in self.items():
            yield key

    @overload
    def get(self, key: bytes) -> V | None: ...
    @overload
    def get(self, key: bytes, default: V) -> V: ...
    def get(self, key: bytes, default: V | None = None) -> V | None:
        """Return the value of a key, or the default."""
        value = self.recent.get(key)
        if value is not None:
            return value
        if self._cells:
            place = self._index.find(key)
            cells = self._cells.get(place >> SLOT_BITS)
            if cells is not None:
                return cells.get(place & SLOT_MASK) or default
        return default

    def get_many(self, keys: Iterable[bytes]) -> tuple[V | None, ...]:
        if not self._cells:
            return tuple(map(self.recent.get, keys))
        return tuple([self.get(key) for key in keys])

    def items(self) -> Iterator[tuple[bytes, V]]:
        """Yield each key that has a value, with that. The table must not change meanwhile."""
        for page, names in self._index.pages.items():
            if page in self._cells:
                for key, value in zip(names.keys(), self.of_page(names), strict=True):
                    if value:
                        yield key, value
        yield from self.recent.items()

    def put(self, key: bytes, value: V) -> bool:
        """Set the value of a key, and return whether it had none."""
        if key in self.recent:
            self.recent[key] = value
            return False
        place = self._index.find(key) if self._index.length else RECENT
        if not place:
            self.recent[key] = value
        elif self._own(place >> SLOT_BITS).put(place & SLOT_MASK, value):
            return False
        self.length += 1
        return True

    def remove(self, key: bytes) -> bool:
        """Remove the value of a key, and return whether it had one."""
        if self.recent.pop(key, None) is None:
            place = self._index.find(key) if self._cells else RECENT
            page = place >> SLOT_BITS
            if page not in self._cells or not self._own(page).put(place & SLOT_MASK, self._empty):
                return False
        self.length -= 1
        return True

    def _own(self, page: int) -> Cells[V]:
        """Return the cells of a page, to change them."""
        cells = self._cells.get(page)
        if cells is None:
            cells = self._cells[page] = self._new_cells([self._empty] * len(self._index.pages[page].is_used))
        elif cells.owner is not self._token:
            cells = self._cells[page] = cells.copy(self._token)
        return cells

    # -- for the table --------------------------------------------------------------------------------------------

    def of_page(self, names: Names) -> list[V]:
        """Return the value, or the empty one, of each key of a page."""
        cells = self._cells.get(names.page)
        if cells is None:
            return [self._empty] * names.count
        values = cells.values()
        return values if len(values) == names.count else list(compress(values, names.is_used))

    def of_recent(self, keys: list[bytes]) -> list[V]:
        return [self.recent.get(key, self._empty) for key in keys]

    def pack(self, page: int, keys: list[bytes]) -> None:
        """Move the values of recent keys to their new page."""
        if self.recent:
            self.set_page(page, [self.recent.pop(key, self._empty) for key in keys])

    def add_page(self, page: int, values: list[V]) -> None:
        """Take the values of a new page."""
        self.length += len(values) - values.count(self._empty)
        self.set_page(page, values)

    def set_page(self, page: int, values: list[V]) -> None:
        """Replace the cells of a page. The values have only moved, so `length` stays."""
        if any(values):
            self._cells[page] = self._new_cells(values)
        else:
            self._cells.pop(page, None)

    def copy_to(self, other: "Column[V]") -> None:
        """Give the same values to an empty column. From now on, each copies a page before it changes that."""
        other.length, other.recent, other._cells = self.length, self.recent.copy(), self._cells.copy()
        self._token = object()

    def free(self) -> Iterator[None]:
        """Release the memory in small steps. The column cannot be used afterwards."""
        while self._cells:
            for _ in range(self._cells.popitem()[1].object_count()):
                yield


class BytesColumn(Column[bytes]):
    """A column of bytes of any length."""

    def _new_cells(self, values: list[bytes]) -> Cells[bytes]:
        return BytesCells(self._token, values)

    def overwrite(self, key: bytes, value: bytes) -> int:
        """Set the value of a key, and return the length of its old one, which is cheaper than to read it.

        Return 0 for a key that the table lacks, which gets no value. All keys of the table must have one.
        """
        old = self.recent.get(key)
        if old is not None:
            self.recent[key] = value
            return len(old)
        place = self._index.find(key) if self._cells else RECENT
        return self._own(place >> SLOT_BITS).put(place & SLOT_MASK, value) if place else 0


class MarkColumn(Column[int]):
    """A column in which each value is 1."""

    def _new_cells(self, values: list[int]) -> Cells[int]:
        return NumberCells(self._token, array("B", values))


class Lowest(NamedTuple):
    """The `keys` with the lowest numbers, in their order. No other has a number below `floor`."""

    keys: list[bytes]
    floor: int
    work: int


class NumberColumn(Column[int]):
    """A column of numbers that finds its lowest ones, without a heap of all keys.

    Each page has a *floor*, below which it has no number, and the pages are sorted by it. A write only ever lowers a
    floor, which is rare for times. A search raises those that it finds too low. `floor` is the lowest of all.
    """

    def __init__(self, index: Index) -> None:
        super().__init__(index, 0)
        self.floor = NO_NUMBER
        self._floors: dict[int, int] = {}  # by page, also for `RECENT`
        self._sorted_floors: SortedMap | None = None  # each dry run of a transaction makes a table, and needs none

    @property
    def _order(self) -> SortedMap:
        """Its keys are a floor and the number of its page."""
        if self._sorted_floors is None:
            self._sorted_floors = SortedMap()
        return self._sorted_floors

    def _new_cells(self, values: list[int]) -> Cells[int]:
        return NumberCells(self._token, array("Q", values))

    def put(self, key: bytes, value: int) -> bool:
        page = self._index.find(key) >> SLOT_BITS if self._index.length and key not in self.recent else RECENT
        floor = self._floors.get(page)
        if floor is None or value < floor:
            self._set_floor(page, value)
        return super().put(key, value)

    def set_page(self, page: int, values: list[int]) -> None:
        super().set_page(page, values)
        self._set_floor(page, _lowest_of(values))

    def copy_to(self, other: Column[int]) -> None:
        """As for any column. The copy gets the lowest floor only, and so cannot find its lowest numbers."""
        super().copy_to(other)
        assert isinstance(other, NumberColumn)
        other.floor = self.floor

    def floor_of(self, page: int) -> int:
        return self._floors.get(page, NO_NUMBER)

    def _set_floor(self, page: int, floor: int) -> None:
        old = self._floors.pop(page, None)
        if old is not None:
            self._order.remove(_sort_key(old, page))
        if floor != NO_NUMBER:
            self._floors[page] = floor
            self._order.put(_sort_key(floor, page), b"")
        if floor < self.floor:
            self.floor = floor
        elif old == self.floor:
            self.floor = self._floors[self._first_pages(1)[0]] if self._floors else NO_NUMBER

    def _first_pages(self, count: int) -> list[int]:
        sort_keys, _ = self._order.between(0, min(count, self._order.length))
        return [int.from_bytes(sort_key[_NUMBER_BYTES:], "big") for sort_key in sort_keys]

    def _numbers_in(self, page: int) -> list[int]:
        return self._cells[page].values() if page else list(self.recent.values())

    def _keys_in(self, page: int, slots: list[int]) -> list[bytes]:
        if page:
            names = self._index.pages[page]
            return [names.key_at(slot) for slot in slots]
        keys = list(self.recent)
        return [keys[slot] for slot in slots]

    def take_lowest(self) -> bytes | None:
        """Remove the number that equals `floor`, and return its key. If there is none, raise a floor instead."""
        (page,) = self._first_pages(1)
        numbers, key = self._numbers_in(page), None
        if self.floor in numbers:
            slot = numbers.index(self.floor)
            (key,) = self._keys_in(page, [slot])
            self.remove(key)
            numbers[slot] = 0
        self._set_floor(page, _lowest_of(numbers))
        return key

    def up_to(self, limit: int, work_max: int, skipped: Collection[Any]) -> Lowest:
        """Find keys whose numbers are at most `limit`, except `skipped` ones. Each key or page is one unit of work.

        Skipped keys are work beyond `work_max`. Otherwise each search could end at the same ones.
        """
        found: list[tuple[int, bytes]] = []
        floor, work, skipped_count = NO_NUMBER, 0, 0
        due_count = self._order.rank(_sort_key(limit + 1, RECENT))
        for page in self._first_pages(min(due_count, work_max + len(skipped)) + 1):
            if self._floors[page] > limit or work >= work_max + skipped_count:
                floor = min(floor, self._floors[page])
                break
            numbers = self._numbers_in(page)
            slots, above = _split_at(numbers, limit)
            lowest = min([numbers[slot] for slot in slots]) if slots else above
            if lowest != self._floors[page]:
                self._set_floor(page, lowest)
            keys = self._keys_in(page, slots) if slots else []
            taken = [(numbers[slot], key) for slot, key in zip(slots, keys, strict=True) if key not in skipped]
            found += taken
            skipped_count += len(slots) - len(taken)
            floor, work = min(floor, above), work + max(1, len(slots))
        found.sort()
        if len(found) > work_max:
            floor = min(floor, found[work_max][0])
        return Lowest([key for _, key in found[:work_max]], floor, work)


def _sort_key(floor: int, page: int) -> bytes:
    return floor.to_bytes(_NUMBER_BYTES, "big") + page.to_bytes(_PAGE_BYTES, "big")


def _lowest_of(numbers: list[int]) -> int:
    return min(filter(None, numbers), default=NO_NUMBER)


def _split_at(numbers: list[int], limit: int) -> tuple[list[int], int]:
    """Return the slots of the numbers up to a limit, and the lowest number above it."""
    slots: list[int] = []
    above = 0
    for slot, number in enumerate(numbers):
        if number > limit:
            if number < above or not above:
                above = number
        elif number:
            slots.append(slot)
    return slots, above or NO_NUMBER
