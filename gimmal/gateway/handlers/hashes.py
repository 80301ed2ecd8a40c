"""Commands on hashes. The values of fields are stored as those of strings."""

from dataclasses import replace

from gimmal import errors
from gimmal.client.collections import reads, writes
from gimmal.gateway.handlers.members import putting
from gimmal.gateway.outcomes import Outcome, Writes
from gimmal.gateway.resp import OK, Reply
from gimmal.gateway.words import decimal_of, decimal_sum, integer, pairs_of, value_of, word_of
from gimmal.gateway.work import Work
from gimmal.store.collection import HASH
from gimmal.store.keys import NX


def _setting(work: Work, key: bytes, pairs: list[tuple[bytes, bytes]], flags: int = 0) -> Writes:
    return putting(key, HASH, [(field, work.values.encode(value_of(word))) for field, word in pairs], flags)


async def hset(work: Work, key: bytes, field: bytes, word: bytes, *more: bytes) -> Outcome:
    """Set fields and return the number of new ones."""
    return _setting(work, key, pairs_of("hset", (field, word, *more)))


async def hmset(work: Work, key: bytes, field: bytes, word: bytes, *more: bytes) -> Outcome:
    """Set fields."""
    return replace(_setting(work, key, pairs_of("hmset", (field, word, *more))), reply=lambda _: OK)


async def hsetnx(work: Work, key: bytes, field: bytes, word: bytes) -> Outcome:
    """Set a field; return 0 if it exists."""
    return _setting(work, key, [(field, word)], NX)


async def hmget(work: Work, key: bytes, field: bytes, *more: bytes) -> list[bytes | None]:
    """Return the values of several fields."""
    found = await work.read(reads.stored_values(work.commands, key, HASH, (field, *more)))
    return [None if data is None else word_of(work.values.decode(data)) for data in found]


async def hget(work: Work, key: bytes, field: bytes) -> bytes | None:
    """Return the value of a field."""
    return (await hmget(work, key, field))[0]


async def hexists(work: Work, key: bytes, field: bytes) -> Reply:
    """Return whether a field exists."""
    return await work.read(reads.value_of(work.commands, key, HASH, field, lambda data: data is not None))


async def hgetall(work: Work, key: bytes) -> dict[bytes, Reply]:
    """Return all fields with their values."""
    fields, stored = await work.read(reads.stored_items(work.commands, key, HASH, reads.ALL))
    return {field: word_of(work.values.decode(data)) for field, data in zip(fields, stored, strict=True)}


async def hkeys(work: Work, key: bytes) -> Reply:
    """Return all fields."""
    fields, _ = await work.read(reads.stored_items(work.commands, key, HASH, reads.ALL))
    return fields


async def hvals(work: Work, key: bytes) -> Reply:
    """Return the values of all fields."""
    return list((await hgetall(work, key)).values())


async def hincrby(work: Work, key: bytes, field: bytes, amount: bytes) -> Outcome:
    """Add to the integer in a field and return it."""
    return Writes(
        [writes.hincrby(key, field, integer(amount), None)],
        lambda results: work.values.decode(results[0]),
        texts={errors.NotAnInteger: "ERR hash value is not an integer"},
    )


async def hincrbyfloat(work: Work, key: bytes, field: bytes, amount: bytes) -> Outcome:
    """Add to the decimal number in a field and return it."""
    decimal_of(amount)  # as in Redis, this error comes before one about the key
    work.isolate()
    new = decimal_sum(await hget(work, key, field), amount, "ERR hash value is not a float")
    return replace(_setting(work, key, [(field, new)]), reply=lambda _: new)
