"""The blocks of a `gimmal.store.sorted_map.SortedMap`: its inner blocks, and two forms of leaves.

A plain leaf has an object for each key and value. It is quick at any place, but an object takes 49 bytes besides its
content. A `Page` joins its keys and its values, so it is compact, and quick at its ends. No result depends on the form.
"""

from array import array
from bisect import bisect_left
from io import BytesIO
from typing import Any, Final
from zlib import crc32

from gimmal.wire.notes import Pattern

NO_COUNTS: Final[list[int]] = []  # of each leaf; never written to
_NOTHING: Final[list[Any]] = []  # never written to

JOINED_BYTES_MAX = 254
"""A page keeps longer keys and values as objects, because each write to it copies the joined ones."""

_HASHED_BYTES: Final = 512  # at each end of a value, so that a filter of large ones takes no longer to build
_SCANNED_BYTES_MAX: Final = 1_024  # longer values are quicker to compare with a pattern one by one than to scan
_SPREAD: Final = 663_608_943  # 2**30 / golden ratio
_APART: Final = 255
_NUMBER_BYTES: Final = 8
_BYTES: Final = [bytes([number]) for number in range(256)]


def _hash_of(value: bytes) -> int:
    """Return 32 bits. Different values with the same ones only cost a search a comparison."""
    return crc32(value if len(value) <= 2 * _HASHED_BYTES else value[:_HASHED_BYTES] + value[-_HASHED_BYTES:])


class Filter:
    """A Bloom filter of the values below a block, with 4 bytes for each. It rarely mistakes an absent value.

    Copies of the block share it: their additions only cost each other a needless search. It knows nothing of removals,
    so it is dropped when `changes_left` are used up.
    """

    __slots__ = ("_words", "changes_left")

    def __init__(self, count: int) -> None:
        self._words = array("I", bytes(4 * count))
        self.changes_left = count // 2

    def add(self, value: bytes) -> None:
        code = _hash_of(value)
        self._words[code % len(self._words)] |= _bits_of(code)

    def may_have(self, value: bytes) -> bool:
        code = _hash_of(value)
        bits = _bits_of(code)
        return self._words[code % len(self._words)] & bits == bits


def _bits_of(code: int) -> int:
    low = code * _SPREAD >> 24 & 0xFFFFF
    return 1 << (low & 31) | 1 << (low >> 5 & 31) | 1 << (low >> 10 & 31) | 1 << (low >> 15)


class Block:
    """A plain leaf has keys, with their values as `items`.

    An inner block has its children as `items`, and for each the number of its keys and the lowest one, which is not
    used for the first child. Only the root can be empty. A map may change the blocks that have its `stamp`.
    A parent of leaves gets a `filter` if its values are searched often.
    """

    __slots__ = ("counts", "filter", "items", "keys", "stamp")

    def __init__(self, keys: list[bytes], items: list[Any], counts: list[int], stamp: int) -> None:
        self.keys = keys
        self.items = items
        self.counts = counts
        self.stamp = stamp
        self.filter: Filter | None = None

    def width(self) -> int:
        """Return the number of its children, or that of the keys of a leaf."""
        return len(self.keys)

    def length(self) -> int:
        """Return the number of keys in or below it."""
        return sum(self.counts) if self.counts else self.width()

    def key_at(self, index: int) -> bytes:
        return self.keys[index]

    def part(self, start: int, stop: int, stamp: int) -> "Block":
        return Block(self.keys[start:stop], self.items[start:stop], self.counts[start:stop] or NO_COUNTS, stamp)

    def copy(self, stamp: int) -> "Block":
        copy = self.part(0, self.width(), stamp)
        copy.filter = self.filter
        return copy

    def merged(self, right: "Block", stamp: int) -> "Block":
        return Block(self.keys + right.keys, self.items + right.items, self.counts + right.counts or NO_COUNTS, stamp)

    # The rest is for leaves, and does what the methods of the map do.

    def rank(self, key: bytes) -> int:
        return bisect_left(self.keys, key)

    def get(self, key: bytes) -> bytes | None:
        index: int = bisect_left(self.keys, key)
        return self.items[index] if index < len(self.keys) and self.keys[index] == key else None

    def keys_between(self, start: int, stop: int) -> list[bytes]:
        return self.keys[start:stop]

    def values_between(self, start: int, stop: int) -> list[bytes]:
        return self.items[start:stop]

    def indexes_of(self, value: bytes) -> list[int]:
        return _indexes_in(self.items, value)

    def indexes_matching(self, pattern: Pattern) -> list[int]:
        return [index for index, one in enumerate(self.values_between(0, self.width())) if pattern.matches(one)]

    def put(self, key: bytes, value: bytes) -> bytes | None:
        keys, values = self.keys, self.items
        index: int = bisect_left(keys, key)
        if index < len(keys) and keys[index] == key:
            old: bytes = values[index]
            values[index] = value
            return old
        keys.insert(index, key)
        values.insert(index, value)
        return None

    def remove(self, key: bytes) -> bytes:
        index: int = bisect_left(self.keys, key)
        assert self.keys[index] == key, "only an existing key is removed"
        del self.keys[index]
        value: bytes = self.items.pop(index)
        return value


def _indexes_in(values: list[bytes], value: bytes) -> list[int]:
    return [index for index, one in enumerate(values) if one == value] if value in values else _NOTHING


class Column:
    """A short sequence of byte strings, joined as `data`, with a byte for the size of each. Long ones are `apart`."""

    __slots__ = ("apart", "data", "sizes")

    def __init__(self, sizes: bytes, data: bytes, apart: list[bytes]) -> None:
        self.sizes = sizes
        self.data = data
        self.apart = apart or _NOTHING  # it is replaced, never changed

    def _offset(self, index: int) -> int:
        """Return where a string begins in `data`. It takes no time at either end."""
        sizes = self.sizes
        is_left = 2 * index <= len(sizes)
        passed = sizes[:index] if is_left else sizes[index:]
        size_bytes: int = sum(passed) - (_APART * passed.count(_APART) if self.apart else 0)
        return size_bytes if is_left else len(self.data) - size_bytes

    def _apart_before(self, index: int) -> int:
        return self.sizes.count(_APART, 0, index) if self.apart else 0

    def at(self, index: int) -> bytes:
        size = self.sizes[index]
        if size == _APART:
            return self.apart[self._apart_before(index)]
        offset = self._offset(index)
        return self.data[offset : offset + size]

    def between(self, start: int, stop: int) -> list[bytes]:
        reader, sizes = BytesIO(self.data), self.sizes[start:stop]  # it shares the data, and is quicker than slices
        reader.seek(self._offset(start))
        if not self.apart:
            return list(map(reader.read, sizes))
        apart = iter(self.apart[self._apart_before(start) :])
        return [next(apart) if size == _APART else reader.read(size) for size in sizes]

    def part(self, start: int, stop: int) -> "Column":
        apart = self.apart[self._apart_before(start) : self._apart_before(stop)]
        return Column(self.sizes[start:stop], self.data[self._offset(start) : self._offset(stop)], apart)

    def followed_by(self, right: "Column") -> "Column":
        return Column(self.sizes + right.sizes, self.data + right.data, self.apart + right.apart)

    def insert(self, index: int, string: bytes) -> None:
        size = len(string)
        if size > JOINED_BYTES_MAX:
            size, place = _APART, self._apart_before(index)
            self.apart = [*self.apart[:place], string, *self.apart[place:]]
        else:
            offset = len(self.data) if index == len(self.sizes) else self._offset(index)
            self.data = self.data[:offset] + string + self.data[offset:]
        self.sizes = self.sizes[:index] + _BYTES[size] + self.sizes[index:]

    def pop(self, index: int) -> bytes:
        size = self.sizes[index]
        if size == _APART:
            place = self._apart_before(index)
            string, self.apart = self.apart[place], self.apart[:place] + self.apart[place + 1 :]
        else:
            data, offset = self.data, self._offset(index) if index else 0
            string, self.data = data[offset : offset + size], data[:offset] + data[offset + size :]
        self.sizes = self.sizes[:index] + self.sizes[index + 1 :]
        return string


class Page(Block):
    """A leaf whose keys and values are columns. It has no `keys` and `items`.

    While its keys are consecutive numbers of 8 bytes, as pushes to a list make them, it stores only the `first`, and
    `names` is None. `marks` has a byte of the hash of each value, so that a search compares few of them.
    """

    __slots__ = ("first", "marks", "names", "values")

    def __init__(self, first: int, names: Column | None, values: Column, marks: bytes, stamp: int) -> None:
        super().__init__(_NOTHING, _NOTHING, NO_COUNTS, stamp)
        self.first = first
        self.names = names
        self.values = values
        self.marks = marks

    def width(self) -> int:
        return len(self.marks)

    def key_at(self, index: int) -> bytes:
        return (self.first + index).to_bytes(_NUMBER_BYTES, "big") if self.names is None else self.names.at(index)

    def part(self, start: int, stop: int, stamp: int) -> Block:
        names = None if self.names is None else self.names.part(start, stop)
        return Page(self.first + start, names, self.values.part(start, stop), self.marks[start:stop], stamp)

    def merged(self, right: Block, stamp: int) -> Block:
        assert isinstance(right, Page), "the leaves of a map have one form"
        is_consecutive = self.names is None and right.names is None and self.first + self.width() == right.first
        names = None if is_consecutive else self._stored_names().followed_by(right._stored_names())
        return Page(self.first, names, self.values.followed_by(right.values), self.marks + right.marks, stamp)

    def _stored_names(self) -> Column:
        if self.names is not None:
            return self.names
        count = len(self.marks)
        return Column(_BYTES[_NUMBER_BYTES] * count, b"".join(self.keys_between(0, count)), _NOTHING)

    def rank(self, key: bytes) -> int:
        count = len(self.marks)
        if self.names is None and len(key) == _NUMBER_BYTES:
            return max(0, min(count, int.from_bytes(key, "big") - self.first))
        if not count or key > self.key_at(count - 1):
            return count
        return 0 if key <= self.key_at(0) else bisect_left(range(count), key, 1, count - 1, key=self.key_at)

    def _has_at(self, index: int, key: bytes) -> bool:
        return index < len(self.marks) and self.key_at(index) == key

    def get(self, key: bytes) -> bytes | None:
        index = self.rank(key)
        return self.values.at(index) if self._has_at(index, key) else None

    def keys_between(self, start: int, stop: int) -> list[bytes]:
        if self.names is not None:
            return self.names.between(start, stop)
        keys: list[bytes] = []
        stop = min(stop, len(self.marks))
        while start < stop:  # a run of keys that differ in their last byte takes a quarter of the time of `key_at`
            key = self.key_at(start)
            prefix, lasts = key[:-1], _BYTES[key[-1] : key[-1] + stop - start]
            keys += [prefix + last for last in lasts]
            start += len(lasts)
        return keys

    def values_between(self, start: int, stop: int) -> list[bytes]:
        return self.values.between(start, stop)

    def indexes_of(self, value: bytes) -> list[int]:
        marks, mark = self.marks, _hash_of(value) & 255
        index = marks.find(mark)
        if index < 0:
            return _NOTHING
        if marks.count(mark) > len(marks) // 8:
            return _indexes_in(self.values.between(0, len(marks)), value)
        found: list[int] = []
        while index >= 0:
            if self.values.at(index) == value:
                found.append(index)
            index = marks.find(mark, index + 1)
        return found

    def indexes_matching(self, pattern: Pattern) -> list[int]:
        apart = self.values.apart
        is_long = sum(map(len, apart)) > _SCANNED_BYTES_MAX * len(apart)
        may_match = is_long or pattern.may_be_in(b"".join([self.values.data, *apart]) if apart else self.values.data)
        return super().indexes_matching(pattern) if may_match else _NOTHING

    def put(self, key: bytes, value: bytes) -> bytes | None:
        index, marks, mark = self.rank(key), self.marks, _BYTES[_hash_of(value) & 255]
        old = None
        if self._has_at(index, key):
            old, self.marks = self.values.pop(index), marks[:index] + mark + marks[index + 1 :]
        else:
            self._insert_key(index, key)
            self.marks = marks[:index] + mark + marks[index:]
        self.values.insert(index, value)
        return old

    def _insert_key(self, index: int, key: bytes) -> None:
        if self.names is None and len(key) == _NUMBER_BYTES:
            number = int.from_bytes(key, "big")
            if number == self.first + index:
                return
            if number == self.first - 1 or not self.marks:
                self.first = number
                return
        self.names = self._stored_names()
        self.names.insert(index, key)

    def remove(self, key: bytes) -> bytes:
        index, marks = self.rank(key), self.marks
        assert self._has_at(index, key), "only an existing key is removed"
        if self.names is not None or 0 < index < len(marks) - 1:
            self.names = self._stored_names()
            self.names.pop(index)
        elif not index:
            self.first += 1
        self.marks = marks[:index] + marks[index + 1 :]
        return self.values.pop(index)


def empty_page() -> Page:
    """Return the first leaf of a map of pages."""
    return Page(0, None, Column(b"", b"", _NOTHING), b"", 0)
