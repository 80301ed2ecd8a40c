"""The gateway's handlers for unions, intersections and differences of sets, such as SINTER and ZUNIONSTORE.

The gateway reads all members, and combines them itself.
"""

import math
from collections.abc import Callable, Sequence
from operator import add
from typing import Final, TypeAlias

from gimmal.client.collections import reads
from gimmal.gateway.arguments import at_least, options_of, score
from gimmal.gateway.context import CommandContext
from gimmal.gateway.handlers.keys import replacing
from gimmal.gateway.handlers.sets import in_order_of_redis, members_of
from gimmal.gateway.handlers.sorted_sets import Scored, range_reply, scored, storing
from gimmal.gateway.outcomes import Outcome
from gimmal.gateway.resp import Reply, ReplyError, Unordered
from gimmal.store.collection import SET

Operation: TypeAlias = Callable[..., set[bytes]]
"""`set.union`, `set.intersection` or `set.difference`."""

_AGGREGATES: Final[dict[bytes, Callable[[float, float], float]]] = {b"SUM": add, b"MIN": min, b"MAX": max}


async def _of_sets(operation: Operation, context: CommandContext, keys: Sequence[bytes]) -> list[bytes]:
    context.isolate_reads(keys)
    found = set(await members_of(context, keys[0]))
    for key in keys[1:]:
        found = operation(found, await members_of(context, key))
    return sorted(found)


async def sets(operation: Operation, context: CommandContext, key: bytes, *more: bytes) -> Reply:
    """Return the members of a combination of sets."""
    return Unordered(in_order_of_redis(await _of_sets(operation, context, (key, *more))))


async def store_sets(
    operation: Operation, context: CommandContext, destination: bytes, key: bytes, *more: bytes
) -> Outcome:
    """Replace a key by a combination of sets, and return its size."""
    context.isolate()
    return replacing(destination, SET, [(name, b"") for name in await _of_sets(operation, context, (key, *more))])


async def _of_sorted_sets(
    operation: Operation, context: CommandContext, keys: Sequence[bytes], rest: Sequence[bytes], *flags: bytes
) -> tuple[Scored, dict[bytes, bytes]]:
    """Return the members of a combination in their order, and the options. A member of a set has the score 1."""
    context.isolate_reads(keys)
    score_by_key = {}
    for key in dict.fromkeys(keys):
        if await context.read(reads.kind_of(context.commands, key)) == SET:
            score_by_key[key] = dict.fromkeys(await members_of(context, key), 1.0)
        else:
            score_by_key[key] = dict(await scored(context, key, reads.ALL))
    arguments, weights, is_weighted = (
        [argument.upper() for argument in rest],
        [1.0] * len(keys),
        operation != set.difference,
    )
    if is_weighted and b"WEIGHTS" in arguments:
        start = arguments.index(b"WEIGHTS") + 1
        weights = [
            score(argument, "ERR weight value is not a float") for argument in arguments[start : start + len(keys)]
        ]
        del arguments[start - 1 : start + len(keys)]
    options = options_of(arguments, flags, [b"AGGREGATE"] if is_weighted else [])
    aggregate = _AGGREGATES.get(options.get(b"AGGREGATE", b"SUM"))
    if aggregate is None or len(weights) < len(keys):
        raise ReplyError("ERR syntax error: each key needs a weight, and AGGREGATE is SUM, MIN or MAX")
    names, totals = (
        operation(set(score_by_key[keys[0]]), *[score_by_key[key] for key in keys[1:]]),
        dict[bytes, float](),
    )
    # Redis begins with the smallest set, and the last bit of a sum depends on the order.
    for key, weight in sorted(zip(keys, weights, strict=True), key=lambda pair: len(score_by_key[pair[0]])):
        for name in names.intersection(score_by_key[key]):
            weighted = _or_zero(score_by_key[key][name] * weight)
            totals[name] = _or_zero(aggregate(totals[name], weighted)) if name in totals else weighted
    return [(name, total) for total, name in sorted((total, name) for name, total in totals.items())], options


def _or_zero(number: float) -> float:
    return 0.0 if math.isnan(number) else number  # as in Redis, for the sum of opposite infinities


async def sorted_sets(
    operation: Operation, context: CommandContext, key_count: bytes, key: bytes, *more: bytes
) -> Reply:
    """Return the members of a combination of sorted sets."""
    keys, rest = await context.counted_keys(key_count, key, *more)
    return range_reply(context, *await _of_sorted_sets(operation, context, keys, rest, b"WITHSCORES"))


async def store_sorted_sets(
    operation: Operation, context: CommandContext, destination: bytes, key_count: bytes, key: bytes, *more: bytes
) -> Outcome:
    """Replace a key by a combination of sorted sets, and return its size."""
    context.isolate()
    found, _ = await _of_sorted_sets(operation, context, *await context.counted_keys(key_count, key, *more))
    return storing(destination, found)


async def intercard(kind: int, context: CommandContext, key_count: bytes, key: bytes, *more: bytes) -> Reply:
    """Return the size of an intersection, or its LIMIT if that is less."""
    keys, rest = await context.counted_keys(key_count, key, *more)
    limit = at_least(0, options_of(rest, (), (b"LIMIT",)).get(b"LIMIT", b"0"), "LIMIT") or None
    if kind == SET:
        return len((await _of_sets(set.intersection, context, keys))[:limit])
    found, _ = await _of_sorted_sets(set.intersection, context, keys, ())
    return len(found[:limit])
