"""The gateway's handlers for Redis hashes, such as HSET and HGETALL. Field values are stored like strings."""

from dataclasses import replace

from gimmal import errors
from gimmal.client.collections import reads, writes
from gimmal.gateway.arguments import decimal_of, decimal_sum, integer, pairs_of, string_of, strings_of, value_of
from gimmal.gateway.context import CommandContext
from gimmal.gateway.handlers.members import putting
from gimmal.gateway.outcomes import Outcome, Writes
from gimmal.gateway.resp import OK, Reply
from gimmal.store.collection import HASH
from gimmal.store.keys import NX


def _setting(context: CommandContext, key: bytes, pairs: list[tuple[bytes, bytes]], flags: int = 0) -> Writes:
    return putting(key, HASH, [(field, context.values.encode(value_of(string))) for field, string in pairs], flags)


async def hset(context: CommandContext, key: bytes, field: bytes, string: bytes, *more: bytes) -> Outcome:
    """Set fields and return the number of new ones."""
    return _setting(context, key, pairs_of("hset", (field, string, *more)))


async def hmset(context: CommandContext, key: bytes, field: bytes, string: bytes, *more: bytes) -> Outcome:
    """Set fields."""
    return replace(_setting(context, key, pairs_of("hmset", (field, string, *more))), reply=lambda _: OK)


async def hsetnx(context: CommandContext, key: bytes, field: bytes, string: bytes) -> Outcome:
    """Set a field; return 0 if it exists."""
    return _setting(context, key, [(field, string)], NX)


async def hmget(context: CommandContext, key: bytes, field: bytes, *more: bytes) -> list[bytes | None]:
    """Return the values of several fields."""
    found = await context.read(reads.stored_values(context.commands, key, HASH, (field, *more)))
    return [None if data is None else string_of(context.values.decode(data)) for data in found]


async def hget(context: CommandContext, key: bytes, field: bytes) -> bytes | None:
    """Return the value of a field."""
    return (await hmget(context, key, field))[0]


async def hexists(context: CommandContext, key: bytes, field: bytes) -> Reply:
    """Return whether a field exists."""
    return await context.read(reads.value_of(context.commands, key, HASH, field, lambda data: data is not None))


async def hgetall(context: CommandContext, key: bytes) -> dict[bytes, Reply]:
    """Return all fields with their values."""
    fields, stored = await context.read_items(key, HASH)
    return dict(zip(fields, strings_of(reads.decoded(context.values, stored)), strict=True))


async def hkeys(context: CommandContext, key: bytes) -> Reply:
    """Return all fields."""
    fields, _ = await context.read_items(key, HASH)
    return fields


async def hvals(context: CommandContext, key: bytes) -> Reply:
    """Return the values of all fields."""
    return list((await hgetall(context, key)).values())


async def hincrby(context: CommandContext, key: bytes, field: bytes, amount: bytes) -> Outcome:
    """Add to the integer in a field and return it."""
    return Writes(
        [writes.hincrby(key, field, integer(amount), None)],
        lambda results: context.values.decode(results[0]),
        texts={errors.NotAnInteger: "ERR hash value is not an integer"},
    )


async def hincrbyfloat(context: CommandContext, key: bytes, field: bytes, amount: bytes) -> Outcome:
    """Add to the decimal number in a field and return it."""
    decimal_of(amount)  # as in Redis, this error comes before one about the key
    context.isolate()
    new = decimal_sum(await hget(context, key, field), amount, "ERR hash value is not a float")
    return replace(_setting(context, key, [(field, new)]), reply=lambda _: new)
