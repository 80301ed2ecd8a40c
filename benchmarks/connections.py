"""Connects gimmal, redis-py and valkey-glide, which several suites use.

redis-py has the settings that were fastest with hiredis on two cores: RESP2, no socket timeout, and at most 32 calls of
an asyncio client in flight. Each saved 10 to 17 % of its CPU time. gimmal has its default settings.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import glide
import glide_sync
import redis
import redis.asyncio

import gimmal
from benchmarks.harness.rows import Session, WrongReplyError
from benchmarks.processes import LOOPBACK

REDIS_IN_FLIGHT_MAX = 32
GLIDE_TIMEOUT_MS = 5_000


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


async def connect_glide(session: Session) -> Any:
    """Return a blocking or asyncio client of valkey-glide, for one server or for a cluster."""
    library: Any = glide_sync if session.is_blocking else glide
    addresses = [library.NodeAddress(LOOPBACK, port) for port in session.servers.ports]
    if len(addresses) == 1:
        kind, configuration = library.GlideClient, library.GlideClientConfiguration
    else:
        kind, configuration = library.GlideClusterClient, library.GlideClusterClientConfiguration
    client = await session.awaitable(kind.create)(configuration(addresses, request_timeout=GLIDE_TIMEOUT_MS))
    session.stack.push_async_callback(session.awaitable(client.close))
    return client


def check_wait(confirmed: int, followers: int) -> None:
    """Fail unless the reply to a WAIT says that all followers have the writes."""
    if confirmed < followers:
        raise WrongReplyError("WAIT", confirmed, followers)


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


class PipelinePerTurn:
    """Sends the commands that tasks give an asyncio redis-py in one turn of the event loop as one pipeline.

    redis-py does not do that by itself, but it is the fastest way to use it from many tasks. With `followers`, each
    pipeline ends with a WAIT for them.
    """

    def __init__(self, client: Any, followers: int = 0) -> None:
        self._client = client
        self._followers = followers
        self._commands: list[tuple[object, ...]] = []
        self._replies: asyncio.Task[list[Any]]

    async def call(self, *command: object) -> Any:
        """Return the reply to a command."""
        index = len(self._commands)
        if not index:
            self._replies = asyncio.create_task(self._send())
        self._commands.append(command)
        return (await self._replies)[index]

    async def _send(self) -> list[Any]:
        commands, self._commands = self._commands, []
        if self._followers:
            commands.append(("WAIT", self._followers, 0))
        replies: list[Any] = await pipelined(self._client, commands)
        if self._followers:
            check_wait(replies[-1], self._followers)
        return replies
