"""The one data structure behind hashes, sets, sorted sets, streams and lists: ordered members with values.

    kind          value of a member                sort key
    hash          the stored value of the field    the member
    set           empty                            the member
    sorted set    the score, in 8 bytes            the score and the member
    stream        the stored entry                 the member, which is an id (`gimmal.gateway.handlers.streams`)
    list          the stored item                  the member, which is a position (`gimmal.store.positions`)

The key of a collection has a record like any other, whose value is a `marker`. So it has a version and an expiry time,
and is scanned, deleted and evicted like any other. `gimmal.store.members` and `gimmal.store.lists` have the
commands.
"""

import math
import struct
from collections.abc import Iterator
from hashlib import blake2b
from itertools import chain
from typing import Final, TypeAlias
from zlib import crc32

from gimmal.store.positions import is_position
from gimmal.store.sorted_map import SortedMap
from gimmal.wire import limits

HASH: Final = 1
SET: Final = 2
SORTED_SET: Final = 3
STREAM: Final = 4
LIST: Final = 5
KIND_NAMES: Final = {0: "value", HASH: "hash", SET: "set", SORTED_SET: "sorted set", STREAM: "stream", LIST: "list"}
"""The kinds of keys. 0 is the kind of a key that is no collection."""

SCORE_BYTES: Final = 8
DIGEST_BYTES: Final = 16

_MARKER: Final = 0xC1  # the one byte with which no msgpack object begins
_MARKED_RECORD_BYTES: Final = 10
_DOUBLE: Final = struct.Struct(">d")
_INVERTED: Final = bytes(range(255, -1, -1))
_CHECKSUM_MASK: Final = 2**60 - 1
ABOVE_POSITIONS: Final = b"\xff"
_NO_MAP: Final = SortedMap()  # never written to

_COLLECTION_BYTES: Final = 160
_MAP_BYTES: Final = 610
"""Memory of a collection and its place in `Keys.collections`, and of each of its maps with one short block."""

_OBJECT_BYTES: Final = 41
_SLOTS_BYTES: Final = 18
"""Memory of a bytes object besides its content, on average, and of the two places of a key and a value in a block."""


MemberChanges: TypeAlias = dict[bytes, bytes | None]
"""The new value of each member that a write changes; None removes the member."""


def marker(kind: int) -> bytes:
    """Return the value in the record of a collection."""
    return bytes((_MARKER, kind))


def kind_in(record: bytes) -> int:
    """Return the kind of collection that a record marks, or 0. Clients use it; a node asks `Keys.collections`."""
    is_marked = len(record) == _MARKED_RECORD_BYTES and record[-2] == _MARKER and record[-1] in KIND_NAMES
    return record[-1] if is_marked else 0


def has_later_kind(record: bytes) -> bool:
    """Return whether a record marks a kind of collection that only a later release has."""
    return len(record) == _MARKED_RECORD_BYTES and record[-2] == _MARKER and record[-1] not in KIND_NAMES


def pack_score(score: float) -> bytes:
    """Return bytes that have the order of the scores. -0.0 becomes 0.0."""
    data = _DOUBLE.pack(score or 0.0)
    return data.translate(_INVERTED) if data[0] & 0x80 else bytes((data[0] | 0x80,)) + data[1:]


def score_of(data: bytes) -> float:
    """Return the score with which a value or a sort key begins."""
    double = bytes((data[0] & 0x7F,)) + data[1:SCORE_BYTES] if data[0] & 0x80 else data.translate(_INVERTED)
    score: float = _DOUBLE.unpack_from(double)[0]
    return score


_LOWEST_SCORE: Final = pack_score(-math.inf)
_HIGHEST_SCORE: Final = pack_score(math.inf)


def is_value(kind: int, value: bytes) -> bool:
    """Return whether a member of a collection of this kind can have a value. NaN is no score."""
    if kind == SORTED_SET:
        return len(value) == SCORE_BYTES and _LOWEST_SCORE <= value <= _HIGHEST_SCORE
    return 0 < len(value) <= limits.VALUE_BYTES_MAX if has_values(kind) else not value


def is_member(kind: int, member: bytes) -> bool:
    """Return whether a collection of this kind can have a member."""
    return is_position(member) if kind == LIST else len(member) <= limits.MEMBER_BYTES_MAX


def has_values(kind: int) -> bool:
    """Return whether the members of a kind have values that their sort keys do not show."""
    return kind in (HASH, STREAM, LIST)


def digest_of(item: bytes) -> bytes:
    """Return the short name of an item of a list. Nobody can find two items with the same."""
    return blake2b(item, digest_size=DIGEST_BYTES).digest()


def empty_bytes(kind: int) -> int:
    """Return the memory of a collection without its members."""
    return _COLLECTION_BYTES + _MAP_BYTES * (2 if kind in (SORTED_SET, LIST) else 1)


def member_bytes(kind: int, member: bytes, value: bytes) -> int:
    """Return the memory of a member with its value."""
    content_bytes = len(member) + len(value)
    if kind == SORTED_SET:
        return 2 * (content_bytes + _SLOTS_BYTES) + 3 * _OBJECT_BYTES
    if kind == LIST:
        return content_bytes + DIGEST_BYTES + len(member) + 2 * _SLOTS_BYTES + 3 * _OBJECT_BYTES
    return content_bytes + _SLOTS_BYTES + _OBJECT_BYTES * (2 if len(value) > 1 else 1)  # Python shares shorter ones


class Collection:
    """The members of one key. `members` maps them to their values; the keys of `order` are their sort keys.

    A list finds its items in `by_item`, whose keys are the digest of an item and its position.
    """

    __slots__ = ("by_item", "checksum", "generation", "kind", "members", "order", "size_bytes")

    def __init__(self, kind: int, generation: int) -> None:
        self.kind = kind
        self.generation = generation  # it may change only while this is `Keys.generation`
        self.members = SortedMap()
        self.order = SortedMap() if kind == SORTED_SET else self.members
        self.by_item = SortedMap() if kind == LIST else _NO_MAP
        self.size_bytes = empty_bytes(kind)
        self.checksum = 0  # depends on the members and their values only, not on the writes that led to them

    def copy(self, generation: int) -> "Collection":
        """Return a copy, as `SortedMap.copy` does."""
        copy = Collection(self.kind, generation)
        copy.members = self.members.copy()
        copy.order = self.order.copy() if self.kind == SORTED_SET else copy.members
        copy.by_item = self.by_item.copy() if self.kind == LIST else _NO_MAP
        copy.size_bytes, copy.checksum = self.size_bytes, self.checksum
        return copy

    def put(self, member: bytes, value: bytes) -> None:
        """Add a member, or replace its value."""
        old = self.members.put(member, value)
        if self.kind == SORTED_SET:
            if old is not None:
                self.order.remove(old + member)
            self.order.put(value + member, b"")
        elif self.kind == LIST:
            if old is not None:
                self.by_item.remove(digest_of(old) + member)
            self.by_item.put(digest_of(value) + member, b"")
        if old is not None:
            self._count(member, old, -1)
        self._count(member, value, 1)

    def remove(self, member: bytes) -> None:
        """Remove an existing member."""
        old = self.members.remove(member)
        if self.kind == SORTED_SET:
            self.order.remove(old + member)
        elif self.kind == LIST:
            self.by_item.remove(digest_of(old) + member)
        self._count(member, old, -1)

    def positions_of(self, item: bytes, count: int, *, is_reverse: bool) -> list[bytes]:
        """Return the positions of the first `count` equal items of a list, or of the last ones, from that end."""
        digest = digest_of(item)
        found = self.by_item.keys_within(digest, digest + ABOVE_POSITIONS, count, is_reverse=is_reverse)
        return [entry[DIGEST_BYTES:] for entry in found]

    def indexes_of(self, item: bytes, skipped: int, count: int, *, is_reverse: bool) -> list[int]:
        """Return the indexes of `count` equal items of a list after the first `skipped`, from the right if reversed."""
        digest = digest_of(item)
        low, high = self.by_item.rank(digest), self.by_item.rank(digest + ABOVE_POSITIONS)
        count = min(count, high - low - skipped)
        if count <= 0:
            return []
        start = high - skipped - count if is_reverse else low + skipped
        found, _ = self.by_item.between(start, start + count)
        indexes = [self.members.rank(entry[DIGEST_BYTES:]) for entry in found]
        return indexes[::-1] if is_reverse else indexes

    def free(self) -> Iterator[None]:
        """Return steps that release the members, as `SortedMap.free` does."""
        return chain(self.members.free(), (self.order if self.kind == SORTED_SET else self.by_item).free())

    def _count(self, member: bytes, value: bytes, sign: int) -> None:
        self.size_bytes += sign * member_bytes(self.kind, member, value)
        # A CRC is linear: without the square, the sum could stay the same when two members exchange their values.
        crc = crc32(value, crc32(member, len(member))) >> 2
        self.checksum = (self.checksum + sign * crc * crc) & _CHECKSUM_MASK
