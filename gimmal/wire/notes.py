"""Compares stored values apart from their notes of unset fields, which `gimmal.client.values.unset` writes.

A note is the last entry of a map: the key `NOTE`, and a text with keys. Equal models have other bytes if other fields
were given: their notes differ, and an unset None is left out. So a stored value *matches* a searched one if their bytes
are the same but for notes, and for a None under a key that is only in the note of the searched one.

Nodes compare by this rule while they apply entries, so it must never change. It decodes nothing, and takes any bytes.
A hash that ignores notes would be quicker, but each push would have to parse its item for that.
"""

from typing import Final

from gimmal.wire.items import has_more_items, read_marker

NOTE: Final[str] = "$gimmal:unset"
NOTE_BYTES: Final[bytes] = NOTE.encode()
SEPARATOR: Final[str] = "\t"
NONE: Final[bytes] = b"\xc0"

PARTS_MAX: Final = 10_000
"""Entries of lists and maps in a value that a node searches for, and keys in its notes. Each takes it a microsecond."""

_DEPTH_MAX: Final = 101
_TEXTS_MAX: Final = 16  # that `may_be_in` looks for
_NOTE_KEY: Final = bytes([0xA0 + len(NOTE_BYTES)]) + NOTE_BYTES
_TEXT_HEADER_BYTES: Final = dict.fromkeys(range(0xA0, 0xC0), 1) | {0xD9: 2, 0xDA: 3, 0xDB: 5}
_CONTAINERS: Final = frozenset([*range(0x80, 0xA0), *range(0xDC, 0xE0)])

_OPEN: Final = 0
_ENTRY: Final = 1
_CLOSE: Final = 2


class _Map:
    """A map of the searched value: its entries besides the note, and the keys under which a match may have None."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.optional: set[bytes] = set()


class _Step:
    """Bytes that a match has next, and the place in a map that follows them."""

    def __init__(self, text: bytes, place: int, within: _Map) -> None:
        self.text = text
        self.place = place
        self.within = within


class Pattern:
    """A searched value. Raises ValueError or IndexError unless it is msgpack."""

    def __init__(self, value: bytes) -> None:
        self._value = value
        self._steps: list[_Step] = []
        self._start = 0  # of the bytes that are in no step yet
        if self._add(0, 0) != len(value):
            raise ValueError("not one value")
        self._end = value[self._start :]
        self._steps = _merged(self._steps)
        self._texts = [text for text in dict.fromkeys([step.text for step in self._steps]) if text][:_TEXTS_MAX]

    @property
    def has_maps(self) -> bool:
        """Whether other bytes can match."""
        return bool(self._steps)

    def _add(self, start: int, depth: int) -> int:
        """Add the steps for the object at a position, and return its end."""
        if depth > _DEPTH_MAX:
            raise ValueError("too deep")
        value = self._value
        position, count, is_map = read_marker(value, start)
        if not is_map:
            for _ in range(count):
                position = self._add(position, depth + 1)
            return position
        if position - start != _header_bytes(count):
            raise ValueError("no encoder writes such a header")
        within, keys = _Map(count), set[bytes]()
        self._add_step(_OPEN, within, start, position)
        for index in range(count):
            if index == count - 1 and (end := _end_of_note(value, position)):
                within.count -= 1
                self._set_optional(within, _text_at(value, position + len(_NOTE_KEY), end), keys)
                self._add_step(_CLOSE, within, position, end)
                return end
            self._add_step(_ENTRY, within, position, position)
            end = self._add(position, depth + 1)
            if value[position] in _TEXT_HEADER_BYTES:
                keys.add(_text_at(value, position, end))
            position = self._add(end, depth + 1)
        self._add_step(_CLOSE, within, position, position)
        return position

    def _add_step(self, place: int, within: _Map, start: int, end: int) -> None:
        """Add a place, for which a match may have other bytes than those from `start` to `end`."""
        self._steps.append(_Step(self._value[self._start : start], place, within))
        self._start = end

    def _set_optional(self, within: _Map, note: bytes, keys: set[bytes]) -> None:
        within.optional = set(note.split(SEPARATOR.encode())) - keys

    def may_be_in(self, joined: bytes) -> bool:
        """Return False if none of the values that were joined matches. That is much quicker than `matches` for each."""
        for text in self._texts:  # noqa: SIM110 - compiled, `all` would not stop early
            if text not in joined:
                return False
        return True

    def matches(self, stored: bytes) -> bool:
        """Return whether a stored value equals the searched one."""
        try:
            return stored == self._value or self._matches(stored)
        except IndexError:  # it is cut off
            return False

    def _matches(self, stored: bytes) -> bool:
        position = further = 0  # the entries of the innermost map that the searched one lacks
        outer: list[int] = []
        for step in self._steps:
            if step.text and not stored.startswith(step.text, position):
                return False
            position += len(step.text)
            if step.place == _OPEN:
                end, count, is_map = read_marker(stored, position)
                if not is_map or count < step.within.count or end - position != _header_bytes(count):
                    return False
                position = end
                outer.append(further)
                further = count - step.within.count
                continue
            while further and (end := _end_of_none(stored, position, step.within.optional)):
                position, further = end, further - 1
            if step.place == _CLOSE:
                if further:
                    position = _end_of_note(stored, position)
                    if further > 1 or not position:
                        return False
                further = outer.pop()
        return stored[position:] == self._end


def _merged(steps: list[_Step]) -> list[_Step]:
    """Return the steps without the places at which no match differs."""
    kept: list[_Step] = []
    texts: list[bytes] = []
    for step in steps:
        texts.append(step.text)
        if step.place != _ENTRY or step.within.optional:
            kept.append(_Step(b"".join(texts), step.place, step.within))
            texts = []
    return kept


def _header_bytes(count: int) -> int:
    """Return the size of the shortest header of a map. With only these, values without notes match by their bytes."""
    return 1 if count < 16 else 3 if count < 2**16 else 5


def _text_at(data: bytes, start: int, end: int) -> bytes:
    return data[start + _TEXT_HEADER_BYTES[data[start]] : end]


def _end_of_note(data: bytes, position: int) -> int:
    """Return where the entry at a position ends if it is a note; else 0."""
    start = position + len(_NOTE_KEY)
    if data.startswith(_NOTE_KEY, position) and data[start] in _TEXT_HEADER_BYTES:
        return read_marker(data, start)[0]
    return 0


def _end_of_none(data: bytes, position: int, keys: set[bytes]) -> int:
    """Return where the entry at a position ends if it has None under one of some keys; else 0."""
    if not keys or data[position] not in _TEXT_HEADER_BYTES:
        return 0
    end = read_marker(data, position)[0]
    return end + 1 if data.startswith(NONE, end) and _text_at(data, position, end) in keys else 0


def is_container(value: bytes) -> bool:
    """Return whether a stored value is a list or a map. No other one can have a note."""
    return bool(value) and value[0] in _CONTAINERS


def has_note(value: bytes) -> bool:
    """Return False if a stored value has no note."""
    return is_container(value) and NOTE_BYTES in value


def is_small(value: bytes) -> bool:
    """Return whether a value is within `PARTS_MAX`. A node searches for another one by its bytes alone."""
    return len(value) <= PARTS_MAX or not (
        has_more_items(value, PARTS_MAX) or (NOTE_BYTES in value and value.count(SEPARATOR.encode()) > PARTS_MAX)
    )


def pattern_of(value: bytes) -> Pattern | None:
    """Return the pattern for a searched value; None if only the same bytes match."""
    if not is_container(value):
        return None
    try:
        pattern = Pattern(value)
    except (ValueError, IndexError):
        return None
    return pattern if pattern.has_maps else None
