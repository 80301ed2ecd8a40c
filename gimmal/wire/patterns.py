"""Glob matching: finds all patterns that match a channel or a key, by Redis's rules (`PSUBSCRIBE`, `KEYS`).

`*` stands for any bytes, `?` for one, `[a-c]` for one of several, `[^a-c]` for any other. A backslash escapes the next
byte. Every byte string is a pattern.

All patterns form one automaton, whose state is an integer: each pattern has `_SLOT_BYTES` of it, and bit n of them is
set if the first n parts of the pattern match the name so far. So the cost for a name is its length times the number of
patterns, whatever these are. There is no backtracking.
"""

from collections.abc import Iterator
from typing import Final, Generic, TypeVar

from gimmal.wire import limits

T = TypeVar("T")

_SLOT_BYTES: Final = limits.CHANNEL_BYTES_MAX // 8 + 1
_LAST: Final = limits.CHANNEL_BYTES_MAX
"""The bit of a slot that is set if the whole pattern matches. Shorter patterns start at a higher bit."""

_ANY: Final = frozenset(range(256))
_SIGN: Final = 0x80
_STAR, _ANY_BYTE, _OPEN, _CLOSE, _NOT, _TO, _ESCAPE = b"*?[]^-\\"

_WORDS_PER_STEP: Final = 16
"""Patterns that cost as much as the Python code of one step."""


class Patterns(Generic[T]):
    """Patterns and what belongs to each, such as its stream."""

    def __init__(self) -> None:
        self._slots: dict[bytes, int] = {}
        self._free: list[int] = []
        self._values: list[T | None] = []  # by slot
        self._accepts = [0] * 256  # for each byte the states that it continues
        self._repeats = 0  # the states before a `*`: any byte keeps them
        self._starts = 0

    def __len__(self) -> int:
        return len(self._slots)

    def __iter__(self) -> Iterator[T]:
        """Yield the values, in the order of their patterns."""
        return (value for slot in self._slots.values() if (value := self._values[slot]) is not None)

    def get(self, pattern: bytes) -> T | None:
        """Return the value of a pattern, or None."""
        slot = self._slots.get(pattern)
        return None if slot is None else self._values[slot]

    def add(self, pattern: bytes, value: T) -> None:
        """Add a pattern that is not there yet."""
        if self._free:
            slot = self._free.pop()
            self._values[slot] = value
        else:
            slot = len(self._values)
            self._values.append(value)
        self._slots[pattern] = slot
        self._toggle(pattern, slot)

    def remove(self, pattern: bytes) -> None:
        """Remove a pattern."""
        slot = self._slots.pop(pattern)
        self._values[slot] = None
        self._free.append(slot)
        self._toggle(pattern, slot)

    def cost_of(self, name: bytes) -> int:
        """Return the relative cost of `matching`: 250,000 take about 5 ms."""
        return len(name) * (len(self._values) + _WORDS_PER_STEP) if self._slots else 0

    def matching(self, name: bytes) -> list[T]:
        """Return the values of all patterns that match a name."""
        if not self._slots:
            return []
        accepts, repeats, state = self._accepts, self._repeats, self._starts
        for byte in name:
            state = (state & accepts[byte]) << 1 | state & repeats
        last = state.to_bytes(len(self._values) * _SLOT_BYTES, "little")[_LAST // 8 :: _SLOT_BYTES]
        return [value for value, is_matched in zip(self._values, last, strict=True) if is_matched and value is not None]

    def _toggle(self, pattern: bytes, slot: int) -> None:
        """Add the automaton of a pattern in an empty slot, or remove it."""
        parts = list(parsed(pattern))
        state = 1 << (_LAST - sum(part is not None for part in parts))
        accepts = [0] * 256
        repeats, start = 0, state
        for part in parts:
            if part is None:
                repeats |= state
            else:
                for byte in part:
                    accepts[byte] |= state
                state <<= 1
        shift = slot * _SLOT_BYTES * 8
        for byte, states in enumerate(accepts):
            if states:
                self._accepts[byte] ^= states << shift
        self._repeats ^= repeats << shift
        self._starts ^= start << shift


def parsed(pattern: bytes) -> Iterator[frozenset[int] | None]:
    """Yield for each part of a pattern the bytes that match it, or None for a `*`."""
    position, end = 0, len(pattern)
    while position < end:
        byte = pattern[position]
        position += 1
        if byte == _STAR:
            yield None
        elif byte == _ANY_BYTE:
            yield _ANY
        elif byte == _OPEN:
            part, position = _parsed_set(pattern, position)
            yield part
        else:
            if byte == _ESCAPE and position < end:
                byte = pattern[position]
                position += 1
            yield frozenset([byte])


def _parsed_set(pattern: bytes, position: int) -> tuple[frozenset[int], int]:
    """Return the bytes of the set that begins after a `[`, and the position after it. A set may lack its `]`."""
    end = len(pattern)
    is_negated = position < end and pattern[position] == _NOT
    position += is_negated
    found: set[int] = set()
    while position < end and pattern[position] != _CLOSE:
        byte = pattern[position]
        if byte == _ESCAPE and position + 1 < end:
            position += 1
            found.add(pattern[position])
        elif position + 2 < end and pattern[position + 1] == _TO:
            position += 2
            found.update(_between(byte, pattern[position]))
        else:
            found.add(byte)
        position += 1
    return _ANY - found if is_negated else frozenset(found), position + 1


def _between(first: int, last: int) -> Iterator[int]:
    """Yield the bytes of a range, in either order. As in Redis, bytes are signed: 0x80 is the lowest."""
    low, high = sorted((first ^ _SIGN, last ^ _SIGN))
    return (byte ^ _SIGN for byte in range(low, high + 1))
