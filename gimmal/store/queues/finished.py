"""What a consumer group remembers of the messages that it has finished.

`FinishedMessages` has their last tokens, with which the group refuses the late ACK of an earlier delivery. It keeps
them for as long as it exists. So they are in arrays, which take a seventh of the memory of a dictionary.

`Endings` has how they have ended, for `Queue.get`.
"""

import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from gimmal.store.footprint import Footprint, shrink
from gimmal.wire import limits

FINISHED_BYTES: Final = 24
"""Memory of one message."""

UNKNOWN: Final = 0
COMPLETED: Final = 1
CANCELLED: Final = 2
EXPIRED: Final = 3
"""How a message has ended. Its byte in `Endings` has this in the low bits, and its attempts in the others."""

_ENDING_BITS: Final = 2
_TOO_MANY_ATTEMPTS: Final = 0xFF >> _ENDING_BITS

BLOCK_LENGTH: Final = 128
BLOCKS_MAX: Final = limits.ENDINGS_MAX // BLOCK_LENGTH
BLOCK_BYTES: Final = 380
"""Memory of a block of `Endings`. It is less than a settled message frees, so an ACK never needs room."""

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


class _Block:
    """A byte for each of `BLOCK_LENGTH` consecutive messages, and when the latest of them has ended, in Unix ms."""

    __slots__ = ("at_ms", "codes")

    def __init__(self, at_ms: int, codes: bytes) -> None:
        self.at_ms = at_ms
        self.codes = bytearray(codes)


class Endings:
    """How the latest messages of a group have ended, and after how many attempts.

    Messages end roughly in the order of their numbers, so blocks of consecutive numbers take 3 bytes for each. A block
    counts until `ENDINGS_MS` after its last change. The blocks are in that order, and a new one drops outdated ones.
    """

    __slots__ = ("_blocks",)

    def __init__(self) -> None:
        self._blocks: dict[int, _Block] = {}  # by their first number, divided by `BLOCK_LENGTH`

    @property
    def size_bytes(self) -> int:
        """The memory that the blocks have counted."""
        return BLOCK_BYTES * len(self._blocks)

    def add(self, number: int, ending: int, attempts: int, now_ms: int, footprint: Footprint) -> None:
        """Record the end of a message."""
        index = number // BLOCK_LENGTH
        block = self._blocks.get(index)
        if block is None:
            self._make_room(now_ms, footprint)
            self.load(index, now_ms, bytes(BLOCK_LENGTH), footprint)
            block = self._blocks[index]
        elif block.at_ms != now_ms:
            block.at_ms = now_ms
            self._blocks[index] = self._blocks.pop(index)
        stored = attempts if attempts < _TOO_MANY_ATTEMPTS else _TOO_MANY_ATTEMPTS  # `min` would slow down each ack
        block.codes[number % BLOCK_LENGTH] = stored << _ENDING_BITS | ending

    def _make_room(self, now_ms: int, footprint: Footprint) -> None:
        blocks = self._blocks
        while blocks:
            oldest = next(iter(blocks))
            if len(blocks) < BLOCKS_MAX and now_ms < blocks[oldest].at_ms + limits.ENDINGS_MS:
                return
            del blocks[oldest]
            shrink(blocks)
            footprint.pin(-BLOCK_BYTES)

    def get(self, number: int, now_ms: int) -> tuple[int, int | None]:
        """Return how a message has ended, and its attempts if they are known."""
        block = self._blocks.get(number // BLOCK_LENGTH)
        if block is None or block.at_ms + limits.ENDINGS_MS <= now_ms:
            return UNKNOWN, None
        attempts, ending = divmod(block.codes[number % BLOCK_LENGTH], 1 << _ENDING_BITS)
        return ending, None if ending == UNKNOWN or attempts == _TOO_MANY_ATTEMPTS else attempts

    def freeze(self) -> list[tuple[int, int, bytes]]:
        """Return the arguments of `load` for each block, the oldest first."""
        return [(index, block.at_ms, bytes(block.codes)) for index, block in self._blocks.items()]

    def load(self, index: int, at_ms: int, codes: bytes, footprint: Footprint) -> bool:
        """Add a block. Return False if it exists, or there are too many."""
        if index in self._blocks or len(self._blocks) >= BLOCKS_MAX:
            return False
        self._blocks[index] = _Block(at_ms, codes)
        footprint.pin(BLOCK_BYTES)
        return True
