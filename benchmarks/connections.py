"""Connects gimmal and redis-py, which several suites use.

redis-py has the settings that were fastest with hiredis on two cores: RESP2, no socket timeout, and at most 32 calls of
an asyncio client in flight. Each saved 10 to 17 % of its CPU time. gimmal has its default settings.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import redis
import redis.asyncio

import gimmal
from benchmarks.harness.rows import Session
from benchmarks.processes import LOOPBACK

REDIS_IN_FLIGHT_MAX = 32


async def connect_gimmal(session: Session) -> Any:
    """Return a `Client` or an `AsyncClient`."""
    if session.is_blocking:
        return session.stack.enter_context(gimmal.connect(session.servers.url))
    return await session.stack.enter_async_context(gimmal.connect_async(session.servers.url))


async def connect_redis(session: Session) -> Any:
    """Return a blocking or asyncio `Redis` for one server, or a `RedisCluster` for several."""
    library: Any = redis if session.is_blocking else redis.asyncio
    kind = library.Redis if len(session.servers.ports) == 1 else library.RedisCluster
    client = kind(host=LOOPBACK, port=session.servers.ports[0], protocol=2, socket_timeout=None)
    if session.is_blocking:
        return session.stack.enter_context(client)
    return await session.stack.enter_async_context(client)


def redis_calls(session: Session, *calls: Callable[..., Any]) -> list[Any]:
    """Return calls of one redis-py client as coroutine functions, with a common limit on those in flight."""
    gate = asyncio.Semaphore(REDIS_IN_FLIGHT_MAX)

    def gated(call: Callable[..., Any]) -> Any:
        async def wrapper(*arguments: object) -> Any:
            async with gate:
                return await call(*arguments)

        return wrapper

    return [session.awaitable(call) if session.is_blocking else gated(call) for call in calls]


def pipelined(client: Any, commands: Iterable[tuple[object, ...]]) -> Any:
    """Send Redis commands in one round trip, without a transaction."""
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute()
