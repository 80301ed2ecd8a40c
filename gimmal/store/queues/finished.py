"""The last tokens of settled messages, with which a consumer group refuses the late ACK of an earlier delivery.

A group keeps them for as long as it exists. So they are in arrays, which take a seventh of the memory of a dictionary.
"""

import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

FINISHED_BYTES: Final = 24
"""Memory of one message."""

_NUMBER: Final = struct.Struct(">Q")


class FinishedMessages:
    """A token for each of some message numbers.

    `_numbers` is sorted, and `_tokens` has the same order. `_by_age` has the numbers in the order of their addition, as
    bytes, because these are searched faster than an array.
    """

    __slots__ = ("_by_age", "_numbers", "_tokens")

    def __init__(self) -> None:
        self._numbers = array("Q")
        self._tokens = array("Q")
        self._by_age = bytearray()

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[int]:
        """Yield the numbers, the oldest first."""
        for (number,) in _NUMBER.iter_unpack(bytes(self._by_age)):
            yield number

    def __contains__(self, number: int) -> bool:
        return self._find(number)[1]

    def _find(self, number: int) -> tuple[int, bool]:
        """Return the place of a number in `_numbers`, and whether it is there."""
        place = bisect_left(self._numbers, number)
        return place, place < len(self._numbers) and self._numbers[place] == number

    def get(self, number: int, default: int) -> int:
        """Return the token of a message, or `default` if it is not here."""
        place, is_found = self._find(number)
        return self._tokens[place] if is_found else default

    def put(self, number: int, token: int) -> None:
        """Set the token of a message. One that is here already keeps its age."""
        place, is_found = self._find(number)
        if is_found:
            self._tokens[place] = token
            return
        self._numbers.insert(place, number)
        self._tokens.insert(place, token)
        self._by_age += _NUMBER.pack(number)

    def oldest(self) -> int:
        """Return the number that was added first. There must be one."""
        return int(_NUMBER.unpack_from(self._by_age)[0])

    def remove(self, number: int) -> bool:
        """Remove a message. Return False if it is not here."""
        place, is_found = self._find(number)
        if is_found:
            packed = _NUMBER.pack(number)
            start = self._by_age.index(packed)
            while start % _NUMBER.size:  # the match spans two numbers
                start = self._by_age.index(packed, start + 1)
            del self._numbers[place], self._tokens[place], self._by_age[start : start + _NUMBER.size]
        return is_found

    def copy(self) -> "FinishedMessages":
        """Return an independent copy."""
        other = FinishedMessages()
        other._numbers, other._tokens, other._by_age = self._numbers[:], self._tokens[:], self._by_age[:]
        return other
