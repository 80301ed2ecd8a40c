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

Most collections are small, and their objects would take ten times the memory of their contents. So a small one can be
packed into a single bytes object, and counts as that. `gimmal.store.collection_table` decides when it is.
"""

import math
import struct
from collections.abc import Iterator
from itertools import chain
from operator import add
from typing import Final, NamedTuple, TypeAlias
from zlib import crc32

from gimmal.store import blocks
from gimmal.store.positions import is_position
from gimmal.store.sorted_map import SortedMap
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree, unpack_tree
from gimmal.wire.notes import NOTE_BYTES, has_note

HASH: Final = 1
SET: Final = 2
SORTED_SET: Final = 3
STREAM: Final = 4
LIST: Final = 5
KIND_NAMES: Final = {0: "value", HASH: "hash", SET: "set", SORTED_SET: "sorted set", STREAM: "stream", LIST: "list"}
"""The kinds of keys. 0 is the kind of a key that is no collection."""

SCORE_BYTES: Final = 8

_MARKER: Final = 0xC1  # the one byte with which no msgpack object begins
_MARKED_RECORD_BYTES: Final = 10
_DOUBLE: Final = struct.Struct(">d")
_INVERTED: Final = bytes(range(255, -1, -1))
_CHECKSUM_MASK: Final = 2**60 - 1

SMALL_MEMBERS_MAX = 64
_SMALL_CONTENT_BYTES_MAX: Final = 4_096
"""A collection within both limits is *small*."""

_PACKED_BYTES: Final = 48
_PACKED_MEMBER_BYTES: Final = 6
"""Memory of a packed collection with its place in the key table, and of a member in it, besides the contents.

A member takes only 4 bytes, but 6 in a snapshot, and a node reserves disk space by what is counted. An item in a page
counts the same. It takes 5 bytes, and 4 in a `Filter`, but its position mostly takes none.
"""

_HEAD: Final = struct.Struct(">BBHQ")  # the fields of `Summary`

_COLLECTION_BYTES: Final = 160
_MAP_BYTES: Final = 380
"""Memory of a collection and its place in `Keys.collections`, and of each of its maps with one short block."""

_OBJECT_BYTES: Final = 41
_SLOTS_BYTES: Final = 18
"""Memory of a bytes object besides its content, on average, and of the two places of a key and a value in a block."""

_APART_BYTES: Final = 50
"""What an item adds that is too long to be joined in its page."""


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


def empty_bytes(kind: int) -> int:
    """Return the memory of a collection without its members."""
    return _COLLECTION_BYTES + _MAP_BYTES * (2 if kind == SORTED_SET else 1)


def member_bytes(kind: int, member: bytes, value: bytes) -> int:
    """Return the memory of a member with its value."""
    content_bytes = len(member) + len(value)
    if kind == SORTED_SET:
        return 2 * (content_bytes + _SLOTS_BYTES) + 3 * _OBJECT_BYTES
    if kind == LIST:
        return content_bytes + _PACKED_MEMBER_BYTES + (_APART_BYTES if len(value) > blocks.JOINED_BYTES_MAX else 0)
    return content_bytes + _SLOTS_BYTES + _OBJECT_BYTES * (2 if len(value) > 1 else 1)  # Python shares shorter ones


class Summary(NamedTuple):
    """The head of a packed collection. Behind it are the members and their values, as two lists of msgpack.

    Snapshots have this form, so it is a stored format.
    """

    kind: int
    length: int
    content_bytes: int
    checksum: int


def summary_of(packed: bytes) -> Summary:
    """Return the head of a packed collection. Raises ValueError unless it is that of a small one."""
    if len(packed) > _HEAD.size:
        kind, length, content_bytes, checksum = _HEAD.unpack_from(packed)
        if 0 < length <= SMALL_MEMBERS_MAX and content_bytes <= min(len(packed), _SMALL_CONTENT_BYTES_MAX):
            return Summary(kind, length, content_bytes, checksum)
    raise ValueError("malformed packed collection")


def packed_bytes(length: int, content_bytes: int) -> int:
    """Return the memory that a small collection counts."""
    return _PACKED_BYTES + content_bytes + _PACKED_MEMBER_BYTES * length


class Collection:
    """The members of one key. `members` maps them to their values; the keys of `order` are their sort keys.

    A sorted set also has an `index`, whose keys are the members after their scores. A small one builds it only when it
    is needed. A list has pages once it is not small (`gimmal.store.blocks`). The other kinds do not, because a write
    at any place of a page takes six times as long.
    """

    __slots__ = (
        "_content_bytes",
        "_index",
        "_objects_bytes",
        "_packed",
        "checksum",
        "generation",
        "kind",
        "members",
        "noted_count",
    )

    def __init__(
        self, kind: int, generation: int, members: SortedMap, sums: tuple[int, int, int] | None = None
    ) -> None:
        self.kind = kind
        self.generation = generation  # it may change only while this is `Collections.generation`
        self.members = members
        # The checksum depends on the members and their values only, not on the writes that led to them.
        self.checksum, self._content_bytes, self._objects_bytes = sums or (0, 0, 0)
        self.noted_count = 0  # of the items of a list that have notes of unset fields: `gimmal.wire.notes`
        self._index: SortedMap | None = None
        self._packed = b""  # unless it has changed since

    def is_small(self) -> bool:
        """Return whether it can be packed."""
        return self.members.length <= SMALL_MEMBERS_MAX and self._content_bytes <= _SMALL_CONTENT_BYTES_MAX

    @property
    def content_bytes(self) -> int:
        """The size of its members and values. Unlike `size_bytes`, it is the same in all releases."""
        return self._content_bytes

    @property
    def size_bytes(self) -> int:
        """The memory that it counts."""
        if self.is_small():
            return packed_bytes(self.members.length, self._content_bytes)
        return self._large_bytes()

    def _large_bytes(self) -> int:
        """Return the memory that it counts unless it is small. Only from the first call on do writes keep that up."""
        if not self._objects_bytes:
            self._objects_bytes = empty_bytes(self.kind)
            for member, value in self.members.items():
                self._objects_bytes += member_bytes(self.kind, member, value)
        return self._objects_bytes

    def growth(self, count: int, size_bytes: int) -> int:
        """Return what a write adds at most, by its number of members, and the `member_bytes` that they add."""
        stays_small = self.members.length + count <= SMALL_MEMBERS_MAX
        if not size_bytes or (stays_small and self._content_bytes + size_bytes <= _SMALL_CONTENT_BYTES_MAX):
            return size_bytes
        return self._large_bytes() + size_bytes - self.size_bytes

    @property
    def order(self) -> SortedMap:
        """The map whose keys are the sort keys."""
        return self.index() if self.kind == SORTED_SET else self.members

    def index(self) -> SortedMap:
        """Return the second map of a sorted set."""
        if self._index is None:
            names, values = self.members.between(0, self.members.length)
            keys = sorted(map(add, values, names))
            self._index = SortedMap(keys, [b""] * len(keys))
        return self._index

    def copy(self, generation: int) -> "Collection":
        """Return a copy, as `SortedMap.copy` does."""
        sums = self.checksum, self._content_bytes, self._objects_bytes
        copy = Collection(self.kind, generation, self.members.copy(), sums)
        copy.noted_count = self.noted_count
        copy._index = None if self._index is None else self._index.copy()
        return copy

    def pack(self) -> bytes:
        """Return a small collection as one object, for `unpack`. `Summary` has the format."""
        if not self._packed:
            head = _HEAD.pack(self.kind, self.members.length, self._content_bytes, self.checksum)
            self._packed = head + pack_tree(self.members.between(0, self.members.length))
        return self._packed

    @staticmethod
    def unpack(packed: bytes, generation: int) -> "Collection":
        kind, _, content_bytes, checksum = _HEAD.unpack_from(packed)
        names, values = unpack_tree(packed[_HEAD.size :])
        new = Collection(kind, generation, SortedMap(list(names), list(values)), (checksum, content_bytes, 0))
        new._packed = packed
        if kind == LIST and NOTE_BYTES in packed:
            new.noted_count = sum(map(has_note, values))
        return new

    def put(self, member: bytes, value: bytes) -> None:
        """Add a member, or replace its value."""
        old = self.members.put(member, value)
        if old is not None:
            self._forget(member, old)
        self._count(member, value, 1)
        if self._index is not None:
            self._index.put(value + member, b"")
        elif self.kind == SORTED_SET and not self.is_small():
            self.index()
        elif self.kind == LIST and not self.members.is_paged and not self.is_small():
            self.members = self.members.paged()

    def remove(self, member: bytes) -> None:
        """Remove an existing member."""
        self._forget(member, self.members.remove(member))

    def _forget(self, member: bytes, value: bytes) -> None:
        if self._index is not None:
            self._index.remove(value + member)
        self._count(member, value, -1)

    def free(self) -> Iterator[None]:
        """Return steps that release the members, as `SortedMap.free` does."""
        return self.members.free() if self._index is None else chain(self.members.free(), self._index.free())

    def _count(self, member: bytes, value: bytes, sign: int) -> None:
        self._packed = b""
        self._content_bytes += sign * (len(member) + len(value))
        if self.kind == LIST and has_note(value):
            self.noted_count += sign
        if self._objects_bytes:
            self._objects_bytes += sign * member_bytes(self.kind, member, value)
        # A CRC is linear: without the square, the sum could stay the same when two members exchange their values.
        crc = crc32(value, crc32(member, len(member))) >> 2
        self.checksum = (self.checksum + sign * crc * crc) & _CHECKSUM_MASK
