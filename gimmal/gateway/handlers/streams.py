"""The gateway's handlers for Redis streams, such as XADD and XREAD. Consumer groups are not supported.

A stream is a collection whose members are ids: 8 bytes of milliseconds and 8 of a sequence number, so that their order
is that of the entries. The value of each is the list of its fields and values. The empty member has the highest id that
was ever added. It also keeps a stream without entries in existence, as in Redis.
"""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from gimmal.client.collections import reads
from gimmal.client.collections.reads import MemberRange
from gimmal.gateway.arguments import TTL_MAX_S, integer, options_of, pairs_of
from gimmal.gateway.context import CommandContext
from gimmal.gateway.handlers.members import putting, remove_range, removing
from gimmal.gateway.outcomes import Blocked, Outcome, then
from gimmal.gateway.resp import NoArray, Reply, ReplyError
from gimmal.store.collection import STREAM
from gimmal.store.transactions.bulk import REMOVE_RANGE_AT_ONCE

_ID_BYTES: Final = 16
_SEQUENCES: Final = 2**64
_ID_MAX: Final = _SEQUENCES**2 - 1
_LAST_ID: Final = b""
_ENTRIES: Final = MemberRange(bytes(_ID_BYTES))
_ID: Final = re.compile(rb"(\d{1,20})(?:-(\d{1,20}))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"

_TRIMMED_TOGETHER: Final = 100
_TRIMMED_MAX: Final = 500
"""With `~`, a transaction removes entries in hundreds as Redis does, and no more than fit well into it."""


def _id_of(argument: bytes, missing_sequence: int = 0) -> int:
    found = _ID.fullmatch(argument)
    if found is None or max(int(part) for part in found.groups(b"0")) >= _SEQUENCES:
        raise ReplyError(_INVALID_ID)
    return int(found[1]) * _SEQUENCES + (missing_sequence if found[2] is None else int(found[2]))


def _text(entry_id: int) -> bytes:
    return b"%d-%d" % divmod(entry_id, _SEQUENCES)


def _member(entry_id: int) -> bytes:
    return entry_id.to_bytes(_ID_BYTES)


async def _last_id(context: CommandContext, key: bytes) -> int | None:
    """Return the highest id that a stream has ever had; None if the key does not exist."""
    (data,) = await context.read(reads.stored_values(context.commands, key, STREAM, [_LAST_ID]))
    return None if data is None else int.from_bytes(context.values.decode(data))


async def _entries(context: CommandContext, key: bytes, member_range: MemberRange) -> list[Reply]:
    ids, stored = await context.read_items(key, STREAM, member_range)
    return [[_text(int.from_bytes(one)), context.values.decode(data)] for one, data in zip(ids, stored, strict=True)]


# -- adding and removing ----------------------------------------------------------------------------------------


@dataclass
class _Options:
    """The options of XADD and XTRIM. `limit` is the maximum number of removed entries; None for an exact trim."""

    creates: bool = True
    max_length: int | None = None
    min_id: int | None = None
    limit: int | None = None
    given_limit: int = 0  # by LIMIT; 0 for none

    def read_threshold(self, name: bytes, rest: Iterator[bytes]) -> None:
        """Take the arguments after MAXLEN or MINID."""
        if self.member_range(0) is not None:
            raise ReplyError("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
        if (threshold := _argument(rest)) in (b"~", b"="):
            self.limit, threshold = _TRIMMED_MAX if threshold == b"~" else None, _argument(rest)
        if name == b"MINID":
            self.min_id = _id_of(threshold)
        elif integer(threshold) < 0:
            raise ReplyError("ERR The MAXLEN argument must be >= 0.")
        else:
            self.max_length = integer(threshold)

    def member_range(self, added: int) -> MemberRange | None:
        """Return the entries to remove, if so many are about to be added."""
        if self.max_length is not None:
            return _ENTRIES._replace(stop=min(0, added - self.max_length) or None)
        return None if self.min_id is None else _ENTRIES._replace(high=_member(self.min_id))


def _argument(rest: Iterator[bytes]) -> bytes:
    if (argument := next(rest, None)) is None:
        raise ReplyError("ERR syntax error: an option needs a value")
    return argument


def _options(arguments: Sequence[bytes]) -> tuple[_Options, list[bytes]]:
    """Return the options at the start of some arguments, and the remaining arguments."""
    options, rest, limit, others = _Options(), iter(arguments), None, list[bytes]()
    for argument in rest:
        if argument.upper() == b"NOMKSTREAM":
            options.creates = False
        elif argument.upper() == b"LIMIT":
            if (limit := integer(_argument(rest))) < 0:
                raise ReplyError("ERR The LIMIT argument must be >= 0.")
        elif argument.upper() in (b"MAXLEN", b"MINID"):
            options.read_threshold(argument.upper(), rest)
        else:
            others = [argument, *rest]
    if limit is not None:
        if options.limit is None:
            raise ReplyError("ERR syntax error, LIMIT cannot be used without the special ~ option")
        options.limit, options.given_limit = min(options.limit, limit or options.limit), limit
    return options, others


async def _trimmed(context: CommandContext, key: bytes, options: _Options, added: int) -> list[bytes]:
    """Return the members that the options remove."""
    if (member_range := options.member_range(added)) is None:
        return []
    if options.limit is not None:
        count = min(options.limit, await context.count_members(key, STREAM, member_range))
        if count < _TRIMMED_TOGETHER:
            return []
        member_range = _ENTRIES._replace(stop=count - count % _TRIMMED_TOGETHER)
    ids, _ = await context.read_items(key, STREAM, member_range)
    return ids


def _new_id(argument: bytes, last: int) -> int:
    if last == _ID_MAX:
        raise ReplyError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if argument == b"*":
        return max(last + 1, time.time_ns() // 1_000_000 * _SEQUENCES)
    new = _id_of(argument.removesuffix(b"-*"))
    if argument.endswith(b"-*") and new // _SEQUENCES == (last + 1) // _SEQUENCES:
        return last + 1
    if new <= last:
        raise ReplyError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    return new


async def xadd(context: CommandContext, key: bytes, first: bytes, second: bytes, third: bytes, *more: bytes) -> Outcome:
    """Add an entry, optionally remove old ones, and return its id."""
    options, others = _options((first, second, third, *more))
    pairs_of("xadd", others[1:])
    wanted, *fields = others
    if wanted != b"*" and not _id_of(wanted.replace(b"-*", b"-1")):
        raise ReplyError("ERR The ID specified in XADD must be greater than 0-0")
    context.isolate()
    last = await _last_id(context, key)
    if last is None and not options.creates:
        return None
    new = _new_id(wanted, last or 0)
    pairs = [(_LAST_ID, context.values.encode(_member(new)))]
    if options.limit is not None or (options.max_length != 0 and new >= (options.min_id or 0)):
        pairs.append((_member(new), context.values.encode(fields)))
    removed = [] if last is None else await _trimmed(context, key, options, 1)
    return then(_text(new), *putting(key, STREAM, pairs).commands, *removing(key, STREAM, removed).commands)


async def xtrim(context: CommandContext, key: bytes, first: bytes, second: bytes, *more: bytes) -> Outcome:
    """Remove old entries and return their number."""
    options, others = _options((first, second, *more))
    if others or not options.creates or (member_range := options.member_range(0)) is None:
        raise ReplyError("ERR syntax error: expected MAXLEN or MINID")
    if options.limit is None or (context.is_plain and not options.given_limit):  # `~` allows an exact trim too
        return await remove_range(context, key, STREAM, member_range)
    if not context.is_plain:
        return removing(key, STREAM, await _trimmed(context, key, options, 0))
    total = 0
    while step := min(_TRIMMED_MAX, options.given_limit - total):
        call = context.commands.one((REMOVE_RANGE_AT_ONCE, key, STREAM, tuple(member_range), step))
        total += (removed := await context.connection.run(call))
        if removed < step:
            break
    return total


async def xdel(context: CommandContext, key: bytes, entry_id: bytes, *more: bytes) -> Outcome:
    """Remove entries and return how many existed."""
    try:
        return removing(key, STREAM, [_member(_id_of(argument)) for argument in (entry_id, *more)])
    except ReplyError:
        if await _last_id(context, key) is None:  # as in Redis, the key is examined before the ids
            return 0
        raise


# -- reads ------------------------------------------------------------------------------------------------------


async def xlen(context: CommandContext, key: bytes) -> Reply:
    """Return the number of entries."""
    return await context.count_members(key, STREAM, _ENTRIES)


def _bound(argument: bytes, *, is_end: bool) -> int:
    """Return the first or the last id of a range. An argument that begins with `(` is excluded."""
    if argument in (b"-", b"+"):
        return 0 if argument == b"-" else _ID_MAX
    entry_id = _id_of(argument.removeprefix(b"("), _SEQUENCES - 1 if is_end else 0)
    if argument.startswith(b"("):
        entry_id += -1 if is_end else 1
    if not 0 <= entry_id <= _ID_MAX:
        raise ReplyError(f"ERR invalid {'end' if is_end else 'start'} ID for the interval")
    return entry_id


async def xrange(
    context: CommandContext, key: bytes, first: bytes, last: bytes, *rest: bytes, desc: bool = False
) -> Reply:
    """Return the entries in a range of ids. In descending order, `first` is the highest."""
    low, high = _bound(last if desc else first, is_end=False), _bound(first if desc else last, is_end=True)
    options = options_of(rest, (), (b"COUNT",))
    count = integer(options[b"COUNT"]) if options else None
    if count is not None and count <= 0:
        return [] if await _last_id(context, key) is None else NoArray()
    return await _entries(context, key, MemberRange(_member(low), _member(high) + b"\0", 0, count, desc))


async def xread(context: CommandContext, first: bytes, second: bytes, third: bytes, *more: bytes) -> Outcome:
    """Return the entries after an id for each of several streams; with BLOCK, wait for one."""
    arguments = first, second, third, *more
    start = next(
        (index for index in range(0, len(arguments), 2) if arguments[index].upper() == b"STREAMS"), len(arguments)
    )
    options, named = options_of(arguments[:start], (), (b"COUNT", b"BLOCK")), arguments[start + 1 :]
    count = max(0, integer(options.get(b"COUNT", b"0"))) or None
    if (wait_ms := integer(options.get(b"BLOCK", b"0"))) < 0:
        raise ReplyError("ERR timeout is negative")
    if not named or len(named) % 2:
        raise ReplyError("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    keys = list(map((await context.database()).key_of, named[: len(named) // 2]))
    if b"BLOCK" not in options:
        context.isolate_reads(keys)
    after = [
        (key, await _start(context, key, argument)) for key, argument in zip(keys, named[len(keys) :], strict=True)
    ]
    attempt = partial(_read_after, after, count)
    if b"BLOCK" not in options:
        return await attempt(context) or NoArray()
    return Blocked(keys, attempt, min(wait_ms / 1000, TTL_MAX_S) or TTL_MAX_S)


async def _start(context: CommandContext, key: bytes, argument: bytes) -> int:
    """Return the id after which XREAD begins. As in Redis, an error about the key comes before one about the id."""
    last = None if _ID.fullmatch(argument) else await _last_id(context, key)
    return last or 0 if argument == b"$" else _id_of(argument)


async def _read_after(after: Sequence[tuple[bytes, int]], count: int | None, context: CommandContext) -> Reply:
    context.isolate_reads([key for key, _ in after])
    database, found = await context.database(), list[tuple[bytes, Reply]]()
    for key, entry_id in after:
        if entries := await _entries(context, key, MemberRange(_member(entry_id) + b"\0", stop=count)):
            found.append((key.removeprefix(database.prefix), entries))
    by_name: Mapping[bytes, Reply] = dict(found)
    return (by_name if context.protocol == 3 else found) or None
