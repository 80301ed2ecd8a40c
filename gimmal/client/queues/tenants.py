"""The client side of operating the tenants of a queue: lists, purges, pauses and resumes them, in all shards."""

import math
from collections import Counter
from types import EllipsisType
from typing import Any

from gimmal.client.calls.arguments import key_bytes, key_text
from gimmal.client.calls.commands import Key
from gimmal.client.calls.flows import Flow
from gimmal.client.calls.numbers import Duration, seconds
from gimmal.client.queues.admin import call_in_group
from gimmal.client.queues.shards import QueueShards
from gimmal.errors import InvalidArgument
from gimmal.store.queues.commands import PURGE
from gimmal.store.queues.tenant_commands import LIST_TENANTS, PAUSE_TENANT, RESUME_TENANT
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.queue_settings import given_of


def name_of(call: str, tenant: Key | None) -> bytes:
    """Return the name of the tenant to which a call is limited.

    The whole queue is `...`, and not None: that is the `tenant` of a message without one, which callers pass on.
    """
    if tenant is None:
        raise InvalidArgument(
            f"{call}: tenant is None, as for a message without a tenant; name a tenant, or leave out the argument to "
            f"{call} the whole queue"
        )
    return key_bytes("tenant", tenant)


def _call_all(shards: QueueShards, command: Command) -> Flow[dict[int, Any]]:
    found = yield from shards.find()
    return (yield from call_in_group(shards, [(shard, command) for shard in range(found.shard_count)]))


def largest(shards: QueueShards, group: bytes, count: int) -> Flow[dict[Any, dict[str, Any]]]:
    """Return the tenants with the largest backlogs. With several shards, a second round counts those in all of them."""
    pages = yield from _call_all(shards, (LIST_TENANTS, group, count, ()))
    if not pages:
        raise shards.no_group(group)
    if len(pages) > 1:
        named = tuple(_summed(pages, limits.LISTED_TENANTS_MAX))
        pages = yield from call_in_group(shards, [(shard, (LIST_TENANTS, group, 0, named)) for shard in pages])
    return {key_text(tenant): counts for tenant, counts in _summed(pages, count).items()}


def _summed(pages: dict[int, Any], count: int) -> dict[bytes, dict[str, Any]]:
    backlogs, ends_ms = Counter[bytes](), Counter[bytes]()
    for page in pages.values():
        for tenant, backlog, until_ms in page:
            backlogs[tenant] += backlog
            ends_ms[tenant] = max(ends_ms[tenant], until_ms)
    listed = [tenant for tenant, backlog in backlogs.items() if backlog or ends_ms[tenant]]
    first = sorted(listed, key=lambda tenant: (-backlogs[tenant], tenant))[:count]
    return {tenant: {"backlog": backlogs[tenant], "paused_until": ends_ms[tenant] / 1000 or None} for tenant in first}


def purge(shards: QueueShards, group: bytes, tenant: bytes) -> Flow[int]:
    """Delete the waiting messages of a tenant in batches, about as many as there are now: producers may add more."""
    command = PURGE, group, tenant
    replies = yield from _call_all(shards, command)
    if not replies:
        raise shards.no_group(group)
    total, left = 0, {shard: purged + remaining for shard, (purged, remaining) in replies.items()}
    while replies:
        for shard, (purged, _) in replies.items():
            total += purged
            left[shard] = left[shard] - purged if purged else 0
        again = [(shard, command) for shard, (_, remaining) in replies.items() if remaining and left[shard] > 0]
        replies = yield from call_in_group(shards, again)
    return total


def pause(shards: QueueShards, tenant: Key | EllipsisType, duration: Duration | None) -> Flow[object]:
    """Return the flow that pauses a tenant, or the whole queue."""
    duration_s = math.inf if duration is None else seconds("seconds", duration, above_zero=True, may_be_infinite=True)
    if tenant is ...:
        if duration is not None:
            raise InvalidArgument("seconds ends only the pause of a tenant: give a tenant, or call resume later")
        return shards.update(given_of(paused=1))
    duration_ms = math.ceil(min(duration_s * 1000, limits.TTL_MS_MAX))
    return _call_all(shards, (PAUSE_TENANT, name_of("pause", tenant), duration_ms))


def resume(shards: QueueShards, tenant: Key | EllipsisType) -> Flow[object]:
    """Return the flow that resumes a tenant, or the whole queue."""
    if tenant is ...:
        return shards.update(given_of(paused=0))
    return _call_all(shards, (RESUME_TENANT, name_of("resume", tenant)))
