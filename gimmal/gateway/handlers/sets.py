"""Commands on sets."""

from collections.abc import Callable

from gimmal.client.collections import reads
from gimmal.gateway.handlers.members import putting
from gimmal.gateway.outcomes import Outcome
from gimmal.gateway.resp import Reply, Unordered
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


async def _members(work: Work, key: bytes) -> list[bytes]:
    names, _ = await work.read(reads.stored_items(work.commands, key, SET, reads.ALL))
    return names


async def smembers(work: Work, key: bytes) -> Reply:
    """Return all members."""
    return Unordered(await _members(work, key))


async def combine(operation: Callable[..., set[bytes]], work: Work, key: bytes, *more: bytes) -> Reply:
    """Return the union, the intersection or the difference of sets."""
    work.isolate_reads((key, *more))
    found = set(await _members(work, key))
    for name in more:
        found = operation(found, await _members(work, name))
    return Unordered(sorted(found))
