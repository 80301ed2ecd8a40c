"""Builds the commands that only tests write out in full. The other builders stand beside their rows in the package."""

from typing import Any

from gimmal.store import key_scans, keys as kv
from gimmal.store.queues import commands as queue_commands
from gimmal.types import Command


def set_many_command(pairs: tuple[bytes, ...], *, ttl_ms: int = 0) -> Command:
    return kv.SET_MANY, pairs, ttl_ms


def scan_command(prefix: bytes, *, position: int = 0, token: int = 0) -> Command:
    return key_scans.SCAN, prefix, position, token


def count_command(prefix: bytes, *, position: int = 0, token: int = 0) -> Command:
    return key_scans.COUNT, prefix, position, token


def delete_prefix_command(prefix: bytes, *, position: int = 0, token: int = 0) -> Command:
    return kv.DELETE_PREFIX, prefix, position, token


def consume_command(
    shard: bytes,
    group: bytes,
    identity: tuple[bytes, bytes],
    *,
    request: int,
    count: int,
    wait_ms: int = 0,
    lease_ms: int = 0,
    credit: int = 0,
) -> Command:
    return queue_commands.CONSUME, shard, group, identity, request, (count, wait_ms, lease_ms, credit)


def nack_command(
    shard: bytes,
    group: bytes,
    client: bytes,
    deliveries: tuple[Any, ...],
    *,
    reason: bytes,
    requeue: bool = True,
    delay_ms: int | None = None,
) -> Command:
    return queue_commands.NACK, shard, group, client, deliveries, (requeue, delay_ms), reason
