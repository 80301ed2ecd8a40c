"""The reads and writes that hashes, sets, sorted sets and streams have in common."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from random import SystemRandom

from gimmal.client.collections import reads, writes
from gimmal.client.collections.reads import Window
from gimmal.client.commands import encode_key
from gimmal.gateway.outcomes import Outcome, Writes
from gimmal.gateway.resp import REPLY_BYTES_MAX, WORD_OVERHEAD_BYTES, Reply, too_large
from gimmal.gateway.words import portions
from gimmal.gateway.work import Work
from gimmal.store.collection import SCORE_BYTES, SORTED_SET
from gimmal.store.transactions.bulk import REMOVE_WINDOW
from gimmal.wire import limits


def putting(key: bytes, kind: int, pairs: Sequence[tuple[bytes, bytes]], flags: int = 0) -> Writes:
    """Return the writes that give members their stored values. The reply is the number of new ones."""
    return Writes([writes.put(key, kind, part, None, flags) for part in portions(pairs)], sum, is_divisible=True)


def removing(key: bytes, kind: int, names: Sequence[bytes]) -> Writes:
    """Return the writes that remove members. The reply is the number of those that existed."""
    return Writes([writes.remove(key, kind, part) for part in portions(names)], sum, is_divisible=True)


async def remove(kind: int, work: Work, key: bytes, member: bytes, *more: bytes) -> Outcome:
    """Remove members and return how many existed."""
    return replace(removing(key, kind, (member, *more)), may_remove_job=kind == SORTED_SET)


async def drawn(work: Work, key: bytes, kind: int, wanted: int) -> list[bytes]:
    """Return the sort keys of up to `wanted` random members. With a negative number, members may repeat."""
    if -wanted * WORD_OVERHEAD_BYTES > REPLY_BYTES_MAX:
        raise too_large()
    work.isolate()
    all_ranks, rng = range(await work.read(reads.count(work.commands, key, kind))), SystemRandom()
    if not all_ranks:
        return []
    ranks = rng.choices(all_ranks, k=-wanted) if wanted < 0 else rng.sample(all_ranks, min(wanted, len(all_ranks)))
    by_rank: dict[int, bytes] = {}
    for _, group in groupby(sorted(ranks), lambda rank: rank // limits.MEMBERS_MAX):  # one read for neighbours
        near = list(group)
        sort_keys, _ = await work.read(reads.stored_items(work.commands, key, kind, reads.by_rank(near[0], near[-1])))
        by_rank.update(enumerate(sort_keys, near[0]))
    return [by_rank[rank] for rank in ranks if rank in by_rank]  # one is missing only before a conflict


async def count(kind: int, work: Work, key: bytes) -> Reply:
    """Return the number of members."""
    return await work.read(reads.count(work.commands, key, kind))


async def remove_window(work: Work, key: bytes, kind: int, window: Window) -> Outcome:
    """Remove the members in an ascending window and return their number."""
    if work.is_plain:
        return await work.connection.run(reads.remove_range(work.commands, key, window, kind))
    if not work.is_at_level_1:
        return Writes([(REMOVE_WINDOW, encode_key(key), kind, tuple(window), limits.INTEGER_MAX)])
    sort_keys, _ = await work.read(reads.stored_items(work.commands, key, kind, window))
    return removing(key, kind, [sort_key[SCORE_BYTES if kind == SORTED_SET else 0 :] for sort_key in sort_keys])
