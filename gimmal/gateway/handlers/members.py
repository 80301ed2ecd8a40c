"""The reads and writes that the gateway's handlers for hashes, sets, sorted sets and streams share."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from random import SystemRandom

from gimmal.client.calls.commands import encode_key
from gimmal.client.collections import reads, writes
from gimmal.client.collections.parts import parts_of, total_of
from gimmal.client.collections.reads import MemberRange
from gimmal.gateway.context import CommandContext
from gimmal.gateway.outcomes import Outcome, Writes
from gimmal.gateway.resp import ARGUMENT_OVERHEAD_BYTES, REPLY_BYTES_MAX, Reply, too_large
from gimmal.store.collection import SORTED_SET
from gimmal.store.transactions.bulk import REMOVE_RANGE_AT_ONCE
from gimmal.types import Command
from gimmal.wire import limits


def in_parts(command: Command) -> Writes:
    """Return the writes for one that names any number of members or items."""
    return Writes(parts_of(command), partial(total_of, command[0]), is_divisible=True)


def putting(key: bytes, kind: int, pairs: Sequence[tuple[bytes, bytes]], flags: int = 0) -> Writes:
    """Return the writes that give members their stored values. The reply is the number of new ones."""
    return in_parts(writes.put(key, kind, list(pairs), None, flags)) if pairs else Writes([], sum)


def removing(key: bytes, kind: int, names: Sequence[bytes]) -> Writes:
    """Return the writes that remove members. The reply is the number of those that existed."""
    return in_parts(writes.remove(key, kind, names)) if names else Writes([], sum)


async def remove(kind: int, context: CommandContext, key: bytes, member: bytes, *more: bytes) -> Outcome:
    """Remove members and return how many existed."""
    return replace(removing(key, kind, (member, *more)), may_remove_job=kind == SORTED_SET)


async def drawn(context: CommandContext, key: bytes, kind: int, wanted: int) -> list[bytes]:
    """Return the sort keys of up to `wanted` random members. With a negative number, members may repeat."""
    if -wanted * ARGUMENT_OVERHEAD_BYTES > REPLY_BYTES_MAX:
        raise too_large()
    context.isolate()
    all_ranks, rng = range(await context.count_members(key, kind)), SystemRandom()
    if not all_ranks:
        return []
    ranks = rng.choices(all_ranks, k=-wanted) if wanted < 0 else rng.sample(all_ranks, min(wanted, len(all_ranks)))
    by_rank: dict[int, bytes] = {}
    for _, group in groupby(sorted(ranks), lambda rank: rank // limits.MEMBERS_MAX):  # one read for neighbours
        near = list(group)
        sort_keys, _ = await context.read_items(key, kind, reads.by_rank(near[0], near[-1]))
        by_rank.update(enumerate(sort_keys, near[0]))
    return [by_rank[rank] for rank in ranks if rank in by_rank]  # one is missing only before a conflict


async def count(kind: int, context: CommandContext, key: bytes) -> Reply:
    """Return the number of members."""
    return await context.count_members(key, kind)


async def remove_range(context: CommandContext, key: bytes, kind: int, member_range: MemberRange) -> Outcome:
    """Remove the members in an ascending range and return their number."""
    if context.is_plain:
        return await context.connection.run(reads.remove_range(context.commands, key, member_range, kind))
    return Writes([(REMOVE_RANGE_AT_ONCE, encode_key(key), kind, tuple(member_range), limits.INTEGER_MAX)])
