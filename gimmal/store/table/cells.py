"""The values that the keys of one page have in one column. An empty value, or 0, means that a key has none."""

from array import array
from itertools import accumulate
from typing import Final, Generic, TypeVar

V = TypeVar("V")

INLINE_BYTES_MAX = 511
"""A longer value stays an object of its own, which costs little in proportion. Reads and snapshots do not copy it."""

UNUSED_BYTES_MIN = 512
"""Fewer unused bytes are not worth the time to free them."""

_LENGTH_BITS: Final = 9
_LENGTH_MASK: Final = (1 << _LENGTH_BITS) - 1


class Cells(Generic[V]):
    """A value for each slot. Only the column that is its `owner` may change it: copies of the table share it."""

    def __init__(self, owner: object) -> None:
        self.owner = owner

    def get(self, slot: int) -> V:
        raise NotImplementedError

    def put(self, slot: int, value: V) -> int:
        """Set the value of a slot. Return the length of its old one, where a number has 1, or 0 if it had none."""
        raise NotImplementedError

    def values(self) -> list[V]:
        raise NotImplementedError

    def copy(self, owner: object) -> "Cells[V]":
        raise NotImplementedError

    def object_count(self) -> int:
        """Return about how many objects are freed with these cells."""
        return 1


class NumberCells(Cells[int]):
    """Natural numbers, in an array."""

    def __init__(self, owner: object, numbers: "array[int]") -> None:
        super().__init__(owner)
        self._numbers = numbers

    def get(self, slot: int) -> int:
        return self._numbers[slot]

    def put(self, slot: int, value: int) -> int:
        old, self._numbers[slot] = self._numbers[slot], value
        return 1 if old else 0

    def values(self) -> list[int]:
        return self._numbers.tolist()

    def copy(self, owner: object) -> Cells[int]:
        return NumberCells(owner, self._numbers[:])


class BytesCells(Cells[bytes]):
    """Short values in one buffer, and long ones beside it. A value that grows moves to the end of the buffer.

    Copies share the buffer, and so only append to it. Otherwise a few scattered writes during a backup would double the
    memory of all pages.
    """

    def __init__(self, owner: object, values: list[bytes]) -> None:
        super().__init__(owner)
        self._fill(values)

    def _fill(self, values: list[bytes]) -> None:
        self._long: dict[int, bytes] = {}
        lengths: list[int] = list(map(len, values))
        if max(lengths, default=0) > INLINE_BYTES_MAX:
            self._long = {slot: value for slot, value in enumerate(values) if len(value) > INLINE_BYTES_MAX}
            values = [b"" if slot in self._long else value for slot, value in enumerate(values)]
            lengths = list(map(len, values))
        self._data = bytearray().join(values)
        starts: list[int] = list(accumulate(lengths, initial=0))
        self._spans = array("I", [starts[slot] << _LENGTH_BITS | length for slot, length in enumerate(lengths)])
        self._unused_bytes = 0
        self._is_shared = False

    def get(self, slot: int) -> bytes:
        span: int = self._spans[slot]
        start, length = span >> _LENGTH_BITS, span & _LENGTH_MASK
        return b"" + self._data[start : start + length] if length else self._long.get(slot, b"")  # `bytes()` is slower

    def put(self, slot: int, value: bytes) -> int:
        span: int = self._spans[slot]
        start, old_length, length = span >> _LENGTH_BITS, span & _LENGTH_MASK, len(value)
        fits = 0 < length <= old_length and not self._is_shared
        if fits:
            self._data[start : start + length] = value
            if length == old_length:
                return length
        replaced_length = old_length or len(self._long.pop(slot, b""))
        if length > INLINE_BYTES_MAX:
            self._long[slot], length = value, 0
        elif length and not fits:
            self._unused_bytes += length
            start = len(self._data)
            self._data += value
        self._spans[slot] = start << _LENGTH_BITS | length
        self._unused_bytes += old_length - length
        # A buffer stays shared when the other copies are gone, so its gaps have to be closed sooner.
        is_wasteful = (8 if self._is_shared and length else 3) * self._unused_bytes > len(self._data)
        if is_wasteful and self._unused_bytes >= UNUSED_BYTES_MIN:
            self._fill(self.values())
        return replaced_length

    def values(self) -> list[bytes]:
        data = bytes(self._data)
        spans: list[int] = self._spans.tolist()
        values = [data[span >> _LENGTH_BITS : (span >> _LENGTH_BITS) + (span & _LENGTH_MASK)] for span in spans]
        for slot, value in self._long.items():
            values[slot] = value
        return values

    def copy(self, owner: object) -> Cells[bytes]:
        copy = BytesCells(owner, [])
        copy._data, copy._spans, copy._long = self._data, self._spans[:], self._long.copy()
        copy._unused_bytes, copy._is_shared = self._unused_bytes, True
        return copy

    def object_count(self) -> int:
        return 1 + len(self._long)
