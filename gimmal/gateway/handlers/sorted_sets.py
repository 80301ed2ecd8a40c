"""The gateway's handlers for Redis sorted sets, such as ZADD and ZRANGE."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from gimmal import errors
from gimmal.client.collections import reads, writes
from gimmal.client.collections.reads import MemberRange
from gimmal.gateway.arguments import at_least, end_and_count, integer, one_of, options_of, score, wait_seconds
from gimmal.gateway.context import CommandContext
from gimmal.gateway.handlers.keys import replacing
from gimmal.gateway.handlers.members import drawn, putting, remove_range, removing
from gimmal.gateway.outcomes import Blocked, Outcome, Writes
from gimmal.gateway.resp import NoArray, Reply, ReplyError, Unsupported
from gimmal.store.collection import SCORE_BYTES, SORTED_SET, pack_score, score_of
from gimmal.wire import limits

_ZADD_OPTIONS: Final = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")

Scored = list[tuple[bytes, float]]


async def zadd(context: CommandContext, key: bytes, first: bytes, second: bytes, *more: bytes) -> Outcome:
    """Set scores and return the number of new members. With INCR, add to a score and return it, or nil."""
    arguments = first, second, *more
    count = next(
        (index for index, argument in enumerate(arguments) if argument.upper() not in _ZADD_OPTIONS), len(arguments)
    )
    options, arguments = options_of(arguments[:count], _ZADD_OPTIONS, ()), arguments[count:]
    if not arguments or len(arguments) % 2:
        raise ReplyError("ERR syntax error: each member follows its score")
    one_of(options, b"NX", b"XX")
    one_of(options, b"NX", b"GT", b"LT")
    pairs = [(member, score(argument)) for argument, member in zip(arguments[::2], arguments[1::2], strict=True)]
    nx, xx, gt, lt, ch, is_increment = (name in options for name in _ZADD_OPTIONS)
    flags = writes.zadd_flags(nx=nx, xx=xx, gt=gt, lt=lt, ch=ch and not is_increment)
    if not is_increment:
        return putting(key, SORTED_SET, [(member, pack_score(number)) for member, number in pairs], flags)
    if len(pairs) > 1:
        raise ReplyError("ERR INCR option supports a single increment-element pair")
    return _adding(key, *pairs[0], flags)


async def zincrby(context: CommandContext, key: bytes, amount: bytes, member: bytes) -> Outcome:
    """Add to a score and return it."""
    return _adding(key, member, score(amount), 0)


def _adding(key: bytes, member: bytes, amount: float, flags: int) -> Writes:
    return Writes(
        [writes.zincrby(key, amount, member, None, flags)],
        lambda results: None if results[0] is None else score_of(results[0]),
        texts={errors.InvalidArgument: "ERR resulting score is not a number (NaN)"},
    )


async def zmscore(context: CommandContext, key: bytes, member: bytes, *more: bytes) -> list[Reply]:
    """Return the scores of members."""
    found = await context.read(reads.stored_values(context.commands, key, SORTED_SET, (member, *more)))
    return [None if data is None else score_of(data) for data in found]


async def zscore(context: CommandContext, key: bytes, member: bytes) -> Reply:
    """Return the score of a member."""
    return (await zmscore(context, key, member))[0]


async def zrank(context: CommandContext, key: bytes, member: bytes, *rest: bytes, desc: bool = False) -> Reply:
    """Return the rank of a member, with WITHSCORE also its score."""
    with_score = b"WITHSCORE" in options_of(rest, (b"WITHSCORE",), ())
    found = await context.read(reads.rank(context.commands, key, member, desc=desc))
    return found if found is None or with_score else found[0]


async def zrandmember(context: CommandContext, key: bytes, count: bytes | None = None, *rest: bytes) -> Reply:
    """Return a random member, or an array of `count`."""
    flags = options_of(rest, (b"WITHSCORES",), ())
    sort_keys = await drawn(context, key, SORTED_SET, 1 if count is None else integer(count))
    found = [(sort_key[SCORE_BYTES:], score_of(sort_key)) for sort_key in sort_keys]
    return next((member for member, _ in found), None) if count is None else range_reply(context, found, flags)


def storing(key: bytes, found: Scored) -> Writes:
    """Return the writes that replace a key by a sorted set."""
    return replacing(key, SORTED_SET, [(member, pack_score(number)) for member, number in found])


# -- ranges -----------------------------------------------------------------------------------------------------


def _by_score(low: bytes, high: bytes) -> MemberRange:
    """Return the range between two scores. One that begins with `(` is excluded."""

    def bound(argument: bytes, *, is_above: bool) -> bytes:
        text = argument.removeprefix(b"(") or b"0"
        packed = pack_score(score(text, "ERR min or max is not a float", may_overflow=True))
        return (int.from_bytes(packed) + 1).to_bytes(SCORE_BYTES) if is_above else packed

    return MemberRange(bound(low, is_above=low.startswith(b"(")), bound(high, is_above=not high.startswith(b"(")))


async def _by_name(context: CommandContext, key: bytes, low: bytes, high: bytes) -> MemberRange:
    """Return the range between two names. Redis defines it only if all members have the same score."""
    if not all(argument in (b"-", b"+") or argument.startswith((b"(", b"[")) for argument in (low, high)):
        raise ReplyError("ERR min or max not valid string range item")
    context.isolate()
    packed = b"" if {low, high} <= {b"-", b"+"} else await _only_score(context, key)

    def bound(argument: bytes, *, is_above: bool) -> bytes:
        return {b"-": b"", b"+": b"\xff" * SCORE_BYTES}.get(
            argument, packed + argument[1:] + (b"\0" if is_above else b"")
        )

    return MemberRange(bound(low, is_above=low.startswith(b"(")), bound(high, is_above=high.startswith(b"[")))


async def _only_score(context: CommandContext, key: bytes) -> bytes:
    """Return the packed score that all members have; no bytes for a missing key. Raises ReplyError if they differ."""
    ends = await scored(context, key, MemberRange(stop=1)) + await scored(
        context, key, MemberRange(stop=1, is_reverse=True)
    )
    if len(scores := {pack_score(number) for _, number in ends}) > 1:
        raise Unsupported("ERR cannot select a range of names: the scores differ; give all members the same score")
    return b"".join(scores)


async def scored(context: CommandContext, key: bytes, member_range: MemberRange) -> Scored:
    """Return the members in a range with their scores."""
    sort_keys, _ = await context.read_items(key, SORTED_SET, member_range)
    return [(sort_key[SCORE_BYTES:], score_of(sort_key)) for sort_key in sort_keys]


def _with_scores(found: Scored, *, is_nested: bool) -> Reply:
    return found if is_nested else [part for pair in found for part in pair]


def range_reply(context: CommandContext, found: Scored, flags: Collection[bytes]) -> Reply:
    """Return members, with their scores if the flags have WITHSCORES."""
    if b"WITHSCORES" not in flags:
        return [member for member, _ in found]
    return _with_scores(found, is_nested=context.protocol == 3)


async def zlexcount(context: CommandContext, key: bytes, low: bytes, high: bytes) -> Reply:
    """Return the number of members in a range of names."""
    return await context.count_members(key, SORTED_SET, await _by_name(context, key, low, high))


async def zcount(context: CommandContext, key: bytes, low: bytes, high: bytes) -> Reply:
    """Return the number of members in a range of scores."""
    return await context.count_members(key, SORTED_SET, _by_score(low, high))


async def zrange(context: CommandContext, key: bytes, first: bytes, last: bytes, *rest: bytes) -> Reply:
    """Return the members in a range of ranks, scores (BYSCORE) or names (BYLEX). With REV, `first` is the highest."""
    flags, limit = _range_options(rest, b"BYSCORE", b"BYLEX", b"REV", b"WITHSCORES")
    return range_reply(context, await _range(context, key, first, last, flags, limit), flags)


async def zrangestore(
    context: CommandContext, destination: bytes, key: bytes, first: bytes, last: bytes, *rest: bytes
) -> Outcome:
    """Replace a key by a range of a sorted set, and return its size."""
    context.isolate()
    flags, limit = _range_options(rest, b"BYSCORE", b"BYLEX", b"REV")
    return storing(destination, await _range(context, key, first, last, flags, limit))


async def zrange_with(
    implied: tuple[bytes, ...], context: CommandContext, key: bytes, first: bytes, last: bytes, *rest: bytes
) -> Reply:
    """Execute one of the older forms of ZRANGE, whose name implies options."""
    flags, limit = _range_options(rest, b"WITHSCORES")
    return range_reply(context, await _range(context, key, first, last, {*flags, *implied}, limit), flags)


async def zremrangebyscore(context: CommandContext, key: bytes, low: bytes, high: bytes) -> Outcome:
    """Remove the members in a range of scores and return their number."""
    return await remove_range(context, key, SORTED_SET, _by_score(low, high))


async def zremrangebylex(context: CommandContext, key: bytes, low: bytes, high: bytes) -> Outcome:
    """Remove the members in a range of names and return their number."""
    found = await scored(context, key, await _by_name(context, key, low, high))
    return removing(key, SORTED_SET, [member for member, _ in found])


async def zremrangebyrank(context: CommandContext, key: bytes, first: bytes, last: bytes) -> Outcome:
    """Remove the members in a range of ranks and return their number."""
    return await remove_range(context, key, SORTED_SET, reads.by_rank(integer(first), integer(last)))


def _range_options(arguments: Iterable[bytes], *allowed: bytes) -> tuple[set[bytes], tuple[int, int] | None]:
    """Return the flags of a range, and the offset and the count of its LIMIT."""
    flags, limit, rest = set[bytes](), None, iter(arguments)
    for argument in rest:
        if argument.upper() == b"LIMIT":
            offset, count = next(rest, None), next(rest, None)
            if offset is None or count is None:
                raise ReplyError("ERR syntax error: option 'LIMIT' needs an offset and a count")
            limit = integer(offset), integer(count)
        else:
            flags.update(options_of([argument], allowed, ()))
    return flags, limit


async def _range(
    context: CommandContext, key: bytes, first: bytes, last: bytes, flags: set[bytes], limit: tuple[int, int] | None
) -> Scored:
    desc = b"REV" in flags
    one_of(flags, b"BYLEX", b"WITHSCORES")
    if order := one_of(flags, b"BYSCORE", b"BYLEX"):
        offset, count = limit or (0, -1)
        offset, count = (0, 0) if offset < 0 else (offset, count)  # as in Redis, this selects nothing
        stop = None if count < 0 else min(offset + count, limits.INTEGER_MAX)
        low, high = (last, first) if desc else (first, last)
        member_range = _by_score(low, high) if order == b"BYSCORE" else await _by_name(context, key, low, high)
        member_range = member_range._replace(start=offset, stop=stop)
    elif limit is None or limit[1] == -1:  # Redis then ignores the offset
        member_range = reads.by_rank(integer(first), integer(last))
    else:
        raise ReplyError("ERR syntax error, LIMIT is only supported in combination with BYSCORE or BYLEX")
    return await scored(context, key, member_range._replace(is_reverse=desc))


# -- pops -------------------------------------------------------------------------------------------------------


def _popping(context: CommandContext, key: bytes, found: Scored, reply: Reply) -> Writes:
    if found:
        context.on_pop()
    return replace(removing(key, SORTED_SET, [member for member, _ in found]), reply=lambda _: reply)


async def zpop(context: CommandContext, key: bytes, count: bytes | None = None, *, desc: bool) -> Outcome:
    """Remove and return the members with the lowest scores, or with the highest."""
    wanted = 1 if count is None else at_least(0, count, "value")
    context.isolate()
    found = await scored(context, key, MemberRange(stop=wanted, is_reverse=desc))
    return _popping(context, key, found, _with_scores(found, is_nested=count is not None and context.protocol == 3))


async def bzpop(context: CommandContext, key: bytes, second: bytes, *more: bytes, desc: bool) -> Outcome:
    """Wait for a member of one of several sorted sets, and return it after its key. The timeout comes last."""
    arguments = [key, second, *more]
    return Blocked(arguments[:-1], partial(_pop_first, arguments[:-1], desc=desc), wait_seconds(arguments[-1]))


async def zmpop(context: CommandContext, key_count: bytes, key: bytes, second: bytes, *more: bytes) -> Outcome:
    """Return the first of several keys that has members, and an array of those that are removed."""
    return await (await bzmpop(context, b"0", key_count, key, second, *more)).attempt(context) or NoArray()


async def bzmpop(
    context: CommandContext, timeout: bytes, key_count: bytes, key: bytes, second: bytes, *more: bytes
) -> Blocked:
    """Wait for members; otherwise as ZMPOP."""
    keys, rest = await context.counted_keys(key_count, key, second, *more)
    end, count = end_and_count(rest, b"MIN", b"MAX")
    return Blocked(keys, partial(_pop_first, keys, desc=end == b"MAX", count=count), wait_seconds(timeout))


async def _pop_first(
    keys: Sequence[bytes], context: CommandContext, *, desc: bool, count: int | None = None
) -> Outcome:
    context.isolate()
    for key in keys:
        if found := await scored(context, key, MemberRange(stop=count or 1, is_reverse=desc)):
            name = (await context.database()).name_of(key)
            return _popping(context, key, found, [name, found] if count else [name, *found[0]])
    return None
