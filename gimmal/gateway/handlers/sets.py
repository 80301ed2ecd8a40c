"""Commands on sets."""

from gimmal.client.collections import reads
from gimmal.gateway.handlers.members import drawn, putting, removing
from gimmal.gateway.outcomes import Outcome, then
from gimmal.gateway.resp import Reply, Unordered
from gimmal.gateway.words import at_least, integer
from gimmal.gateway.work import Work
from gimmal.store.collection import SET


async def sadd(work: Work, key: bytes, member: bytes, *more: bytes) -> Outcome:
    """Add members and return the number of new ones."""
    return putting(key, SET, [(name, b"") for name in (member, *more)])


async def smismember(work: Work, key: bytes, member: bytes, *more: bytes) -> list[bool]:
    """Return for each member whether a set has it."""
    found = await work.read(reads.stored_values(work.commands, key, SET, (member, *more)))
    return [data is not None for data in found]


async def sismember(work: Work, key: bytes, member: bytes) -> Reply:
    """Return whether a set has a member."""
    return (await smismember(work, key, member))[0]


async def members_of(work: Work, key: bytes) -> list[bytes]:
    """Return all members in the order of their names."""
    names, _ = await work.read(reads.stored_items(work.commands, key, SET, reads.ALL))
    return names


async def smembers(work: Work, key: bytes) -> Reply:
    """Return all members."""
    return Unordered(await members_of(work, key))


async def srandmember(work: Work, key: bytes, count: bytes | None = None) -> Reply:
    """Return a random member, or an array of `count`."""
    names = await drawn(work, key, SET, 1 if count is None else integer(count))
    return next(iter(names), None) if count is None else names


async def spop(work: Work, key: bytes, count: bytes | None = None) -> Outcome:
    """Remove and return a random member, or up to `count`."""
    if names := await drawn(work, key, SET, 1 if count is None else at_least(0, count, "value")):
        work.on_pop()
    return then(next(iter(names), None) if count is None else Unordered(names), *removing(key, SET, names).commands)


async def smove(work: Work, source: bytes, destination: bytes, member: bytes) -> Outcome:
    """Move a member to another set; return 0 if the source lacks it."""
    work.isolate()
    if await work.read(reads.count(work.commands, source, SET)):
        await work.read(reads.count(work.commands, destination, SET))  # checks its type
    if not (is_found := await sismember(work, source, member)) or source == destination:
        return is_found
    return then(1, *removing(source, SET, [member]).commands, *putting(destination, SET, [(member, b"")]).commands)
