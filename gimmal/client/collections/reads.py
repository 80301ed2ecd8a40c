"""Builds the client's reads of hashes, sets, sorted sets and lists, and its removals of ranges.

Those that may need several pages are flows.

All pages of a range show the same version of its key (`gimmal.node.data.read_snapshots`). A scan has no such state:
each of its pages continues after the last member of the one before.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple, TypeAlias, TypeVar

from gimmal.client.calls.arguments import key_text
from gimmal.client.calls.commands import Commands, encode_key
from gimmal.client.calls.flows import Flow
from gimmal.client.calls.numbers import integer, score
from gimmal.client.collections.writes import encode_member, item_batches
from gimmal.client.core.calls import Call
from gimmal.client.values.encoding import Values, unreadable
from gimmal.errors import Conflict, FeatureNotEnabled, GimmalError, InvalidArgument, TooLarge
from gimmal.store import keys as kv, members
from gimmal.store.collection import HASH, LIST, SCORE_BYTES, SET, SORTED_SET, STREAM, kind_in, pack_score, score_of
from gimmal.store.key_state import version_of
from gimmal.store.sorted_map import Columns
from gimmal.store.transactions.bulk import REMOVE_RANGE_AT_ONCE
from gimmal.wire import limits
from gimmal.wire.quoting import quoted, with_key

T = TypeVar("T")

KeyType: TypeAlias = Literal["none", "string", "hash", "set", "zset", "stream", "list", "unknown"]
TYPES: Final[dict[int | None, KeyType]] = {
    None: "none",
    0: "string",
    HASH: "hash",
    SET: "set",
    SORTED_SET: "zset",
    STREAM: "stream",
    LIST: "list",
}
"""The name that Redis has for each kind of key."""

_ATTEMPTS_MAX: Final = 5
"""How often a read of a range begins. It begins again if its key has changed, and the leader has not kept it."""


class MemberRange(NamedTuple):
    """A part of a collection, as `gimmal.store.members` defines it. The default is all of it."""

    low: bytes = b""
    high: bytes | None = None
    start: int = 0
    stop: int | None = None
    is_reverse: bool = False


ALL: Final = MemberRange()


class Contents(NamedTuple):
    """What a key contains. For a collection, `value` is a dict of fields, a set, a dict of scores, or a list."""

    kind: int
    value: Any
    version: int


def by_rank(
    start: object, end: object, *, desc: bool = False, names: tuple[str, str] = ("start", "end")
) -> MemberRange:
    """Return the range with the ranks from `start` to `end`, inclusive. Negative ranks count from the end."""
    stop = min(integer(names[1], end) + 1, limits.INTEGER_MAX)
    return MemberRange(start=integer(names[0], start), stop=stop or None, is_reverse=bool(desc))


def by_score(low: object, high: object, start: object = None, num: object = None, *, desc: bool = False) -> MemberRange:
    """Return the range with the scores from `low` to `high`, inclusive: `num` members after the first `start`."""
    if (start is None) != (num is None):
        raise InvalidArgument("start and num must be given together; num=-1 stands for all further members")
    first = 0 if start is None else integer("start", start, 0)
    count = -1 if num is None else integer("num", num)
    above = int.from_bytes(pack_score(score("max", high))) + 1
    stop = None if count < 0 else min(first + count, limits.INTEGER_MAX)
    return MemberRange(pack_score(score("min", low)), above.to_bytes(SCORE_BYTES), first, stop, bool(desc))


# -- one command --------------------------------------------------------------------------------------------------


def kind_of(commands: Commands, key: object) -> Call[int | None]:
    """Return the call for the kind of a key (`KIND_NAMES`); None if there is no such key."""
    return commands.one((members.KIND, encode_key(key)))


def type_name(kind: int | None) -> KeyType:
    """Return the name for a result of `kind_of`. A later release may have further kinds."""
    return TYPES.get(kind, "unknown")


def header(commands: Commands, key: object) -> Call[Contents | None]:
    """Return the call for a key of any kind; None if it does not exist. The value of a collection is None."""

    def decode(results: list[Any]) -> Contents | None:
        if (record := results[0]) is None:
            return None
        kind = kind_in(record)
        return Contents(kind, None if kind else commands.value_of(key, record), version_of(record))

    return commands.one((kv.GET, encode_key(key)), decode)


def count(commands: Commands, key: object, kind: int, member_range: MemberRange = ALL) -> Call[int]:
    """Return the call for the number of members in a range."""

    def decode(results: list[Any]) -> int:
        ((total, _, _),) = results
        return int(total)

    return commands.one(members.range_command(encode_key(key), kind, member_range, limit=0), decode)


def value_of(commands: Commands, key: object, kind: int, member: object, decode: Callable[[Any], T]) -> Call[T]:
    """Return the call for one member. `decode` gets its stored value, or None."""
    command = members.GET_MEMBERS, encode_key(key), kind, (encode_member(member),)
    return commands.one(command, lambda results: decode(results[0][0]))


def rank(commands: Commands, key: object, member: object, *, desc: bool) -> Call[tuple[int, float] | None]:
    """Return the call for the rank and the score of a member."""

    def decode(results: list[Any]) -> tuple[int, float] | None:
        if results[0] is None:
            return None
        before, after, value = results[0]
        return after if desc else before, score_of(value)

    return commands.one((members.RANK, encode_key(key), SORTED_SET, encode_member(member)), decode)


def names_for(key: object, stored: Iterable[bytes]) -> list[Any]:
    """Return stored fields or members in the type of their key, which is the one in which they were written."""
    if isinstance(key, bytes):
        return list(stored)
    try:
        return list(map(bytes.decode, stored))
    except UnicodeDecodeError:
        problem = f"cannot read key {quoted(key)}: a field or member of it is not UTF-8"
        raise with_key(InvalidArgument(f"{problem}; pass the key as bytes, to get all of them as bytes"), key) from None


def field_value(values: Values, key: object, field: object, default: Any, data: bytes | None) -> Any:
    """Return the value of a field from its stored bytes, or the default if it has none."""
    try:
        return default if data is None else values.decode(data)
    except GimmalError as error:
        raise with_key(unreadable(f"field {quoted(field)} of key {quoted(key)}", error), key) from error


def item_value(values: Values, key: object, data: bytes) -> Any:
    """Return an item of a list from its stored bytes."""
    (item,) = item_values(values, key, [data])
    return item


def field_values(values: Values, key: object, fields: Sequence[object], stored: Sequence[bytes]) -> list[Any]:
    """Return the values of fields from their stored bytes."""
    with suppress(GimmalError):
        return decoded(values, stored)
    return [field_value(values, key, field, None, data) for field, data in zip(fields, stored, strict=True)]  # names it


def item_values(values: Values, key: object, stored: Sequence[bytes]) -> list[Any]:
    """Return the items of a list from their stored bytes."""
    try:
        return decoded(values, stored)
    except GimmalError as error:
        raise with_key(unreadable(f"an item of key {quoted(key)}", error), key) from error


def decoded(values: Values, stored: Sequence[bytes]) -> list[Any]:
    """Return many values. They are read in pages: more would exceed the limits of one value, and the CPU's cache."""
    found = values.decode_all(stored[: limits.MEMBERS_MAX])
    for start in range(limits.MEMBERS_MAX, len(stored), limits.MEMBERS_MAX):
        found += values.decode_all(stored[start : start + limits.MEMBERS_MAX])
    return found


# -- several commands ---------------------------------------------------------------------------------------------


def stored_values(commands: Commands, key: object, kind: int, names: Iterable[object]) -> Flow[list[bytes | None]]:
    """Return the stored values of members; None for a missing one. One command reads them if they fit into it."""
    data, wanted = encode_key(key), tuple(map(encode_member, names))
    found: list[bytes | None] = []
    if 0 < len(wanted) <= limits.ATOMIC_MAX and sum(map(len, wanted)) <= limits.FIELD_AND_VALUE_BYTES_MAX:
        command = members.GET_MEMBERS, data, kind, wanted[: limits.MEMBERS_MAX]
        more = wanted[limits.MEMBERS_MAX :]
        try:
            found += yield commands.one(members.MORE_MEMBERS.added_to(command, more) if more else command)
        except FeatureNotEnabled:  # during an upgrade, the read goes in parts, as in the previous release
            if not more:
                raise
    while batch := wanted[len(found) : len(found) + limits.MEMBERS_MAX]:
        found += yield commands.one((members.GET_MEMBERS, data, kind, next(item_batches(batch, limits.PAGE_BYTES_MAX))))
    return found


def stored_items(commands: Commands, key: object, kind: int, member_range: MemberRange) -> Flow[Columns]:
    """Return the sort keys in a range at one moment, and the stored values of a hash or list."""
    front = members.READ_RANGE, encode_key(key), kind, tuple(member_range)
    for _ in range(_ATTEMPTS_MAX):
        version, total, first_keys, first_values = yield commands.one((*front, 0, 0))
        sort_keys, values = list(first_keys), list(first_values)
        while len(sort_keys) < total:
            page = yield commands.one((*front, version, len(sort_keys)))
            if page is None or page[1] != total:  # a restore can bring back a version with a part of its members
                break
            sort_keys += page[2]
            values += page[3]
        else:
            return sort_keys, values
    advice = "" if kind == LIST else ", or use hscan_iter, sscan_iter or zscan_iter"
    error = Conflict(
        f"read of {total:,} members of key {quoted(key)}: it has changed during each of {_ATTEMPTS_MAX} attempts; read "
        f"at most {limits.SNAPSHOT_MEMBERS_MAX:,} members at once{advice}"
    )
    raise with_key(error, key)


def _one_or_several(first: Any, more: tuple[object, ...]) -> list[Any]:
    return [first, *more] if isinstance(first, str | bytes) else [*first, *more]


def smismember(commands: Commands, key: object, members: Any, more: tuple[object, ...]) -> Flow[list[bool]]:
    """Return for each member whether a set has it. `members` is one member or several."""
    found = yield from stored_values(commands, key, SET, _one_or_several(members, more))
    return [data is not None for data in found]


def hmget(commands: Commands, values: Values, key: object, fields: Any, more: tuple[object, ...]) -> Flow[list[Any]]:
    """Return the values of fields. `fields` is one field or several."""
    names = _one_or_several(fields, more)
    found = yield from stored_values(commands, key, HASH, names)
    return [field_value(values, key, name, None, data) for name, data in zip(names, found, strict=True)]


def hgetall(commands: Commands, values: Values, key: object, kind: int = HASH) -> Flow[dict[Any, Any]]:
    """Return the fields of a hash with their values, or the ids of a stream with their entries."""
    names, stored = yield from stored_items(commands, key, kind, ALL)
    return dict(zip(names_for(key, names), field_values(values, key, names, stored), strict=True))


def smembers(commands: Commands, key: object) -> Flow[set[Any]]:
    """Return the members of a set."""
    names, _ = yield from stored_items(commands, key, SET, ALL)
    return set(names_for(key, names))


def scored(commands: Commands, key: object, member_range: MemberRange) -> Flow[dict[Any, float]]:
    """Return the members in a range with their scores, in its order."""
    return dict((yield from zrange(commands, key, member_range, withscores=True)))


def zrange(commands: Commands, key: object, member_range: MemberRange, *, withscores: bool) -> Flow[list[Any]]:
    """Return the members in a range of a sorted set, or (member, score) for each."""
    sort_keys, _ = yield from stored_items(commands, key, SORTED_SET, member_range)
    names = names_for(key, [sort_key[SCORE_BYTES:] for sort_key in sort_keys])
    return list(zip(names, map(score_of, sort_keys), strict=True)) if withscores else names


def lrange(commands: Commands, values: Values, key: object, member_range: MemberRange) -> Flow[list[Any]]:
    """Return the items in a range of a list."""
    _, stored = yield from stored_items(commands, key, LIST, member_range)
    return item_values(values, key, stored)


def contents(commands: Commands, values: Values, key: object) -> Flow[Contents | None]:
    """Return all that a key of any kind contains, or None. The version is that before the members were read.

    It is for tools that show any key. So each field or member is a str, or bytes if it is not UTF-8.
    """
    key = encode_key(key)
    found: Contents | None = yield header(commands, key)
    if found is None or not found.kind:
        return found
    value: object
    if found.kind in (HASH, STREAM):
        value = yield from hgetall(commands, values, key, found.kind)
    elif found.kind == SET:
        value = yield from smembers(commands, key)
    elif found.kind == LIST:
        value = yield from lrange(commands, values, key, ALL)
    else:
        value = yield from scored(commands, key, ALL)
    return found._replace(value=with_text_names(value)) if value else None


def scanned_contents(commands: Commands, values: Values, key: object) -> Flow[Contents | None]:
    """As `contents`, but a collection that is too large for a snapshot, and changes, is read with a `Scan`."""
    try:
        return (yield from contents(commands, values, key))
    except Conflict:
        found: Contents | None = yield header(commands, key)
    if found is None or not found.kind:
        return found
    scan, items = Scan(commands, values, encode_key(key), found.kind), []
    while scan.is_open:
        items += scan.take((yield scan.next_call()))
    value = items if found.kind == LIST else set(items) if found.kind == SET else dict(items)
    return found._replace(value=with_text_names(value)) if items else None


def with_text_names(collection: Any) -> Any:
    """Return a collection that was read with its key as bytes, with a str for each name that is UTF-8."""
    if isinstance(collection, dict):
        return {key_text(name): value for name, value in collection.items()}
    return set(map(key_text, collection)) if isinstance(collection, set) else collection


def remove_range(commands: Commands, key: object, member_range: MemberRange, kind: int = SORTED_SET) -> Flow[int]:
    """Remove the members in an ascending range, and return their number."""
    data, total = encode_key(key), 0
    while True:
        try:
            limit = limits.MEMBERS_MAX
            removed: int = yield commands.one((members.REMOVE_RANGE, data, kind, tuple(member_range)))
        except TooLarge:
            limit = members.LARGEST_REMOVED_MAX
            removed = yield commands.one((REMOVE_RANGE_AT_ONCE, data, kind, tuple(member_range), limit))
        total += removed
        start, stop = member_range.start, member_range.stop
        if removed < limit or -removed <= start < 0:
            return total
        # The removed members were after a start that counts from the end, and before a stop that counts from the front.
        member_range = member_range._replace(
            start=start + removed if start < 0 else start, stop=stop - removed if stop and stop > 0 else stop
        )


class MemberCursor(NamedTuple):
    """The names that a scan has yet to read.

    It ends at the name that was the last one when it began. Otherwise it could follow a writer for ever.
    """

    low: bytes = b""
    last: bytes | None = None

    def after(self, names: Sequence[bytes], last_now: object) -> "MemberCursor | None":
        """Return the cursor after a result of SCAN_MEMBERS; None at the end."""
        last = last_now if self.last is None and isinstance(last_now, bytes) else self.last
        if not last_now or (last is not None and names[-1] >= last):
            return None
        return MemberCursor(names[-1] + b"\0", last)


class Scan:
    """A pass over a collection in the order of its names. It finds each member that exists throughout exactly once."""

    def __init__(self, commands: Commands, values: Values, key: object, kind: int) -> None:
        self.is_open = True
        self._commands = commands
        self._values = values
        self._key = key
        self._kind = kind
        self._cursor = MemberCursor()

    def next_call(self) -> Call[list[Any]]:
        """Return the call for the next page. Only `take` moves on, so a call that is cancelled loses nothing."""
        command = members.SCAN_MEMBERS, encode_key(self._key), self._kind, self._cursor.low
        return self._commands.one(command, list)

    def take(self, results: list[Any]) -> list[Any]:
        """Take the results of `next_call`. Return members or items; (field, value) or (member, score) for each."""
        last_name, names, stored = results[0]
        page = self._decode(names, stored)
        following = self._cursor.after(names, last_name)
        self.is_open, self._cursor = following is not None, following or self._cursor
        return page

    def _decode(self, names: Sequence[bytes], stored: Sequence[bytes]) -> list[Any]:
        if self._kind == SET:
            return names_for(self._key, names)
        if self._kind == LIST:
            return item_values(self._values, self._key, stored)
        is_scored = self._kind == SORTED_SET
        found = map(score_of, stored) if is_scored else field_values(self._values, self._key, names, stored)
        return list(zip(names_for(self._key, names), found, strict=True))
