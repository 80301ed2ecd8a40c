"""Processes that stand for web servers: their clients hold a channel for each user, in gimmal, Redis or NATS."""

import asyncio
import os
import resource
import signal
import socket
import subprocess
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, suppress
from typing import Any, TypeAlias

import nats
import redis.asyncio

import gimmal
from benchmarks.processes import python_call, start_child

Unsubscribe: TypeAlias = Callable[[], Awaitable[object]]
Subscribe: TypeAlias = Callable[[str], Awaitable[Unsubscribe]]
"""Subscribes to a channel, and returns when the server has confirmed that."""

_PROCESSES_MAX = 4
_USERS_AT_ONCE = 20  # of each client


def channel_of(user: int) -> str:
    return f"user:{uuid.uuid5(uuid.NAMESPACE_OID, str(user))}"


@asynccontextmanager
async def _gimmal(url: str) -> AsyncIterator[Subscribe]:
    async def subscribe(channel: str) -> Unsubscribe:
        return (await db.subscribe(channel)).unsubscribe

    async with gimmal.connect_async(url) as db:
        yield subscribe


@asynccontextmanager
async def _redis(url: str) -> AsyncIterator[Subscribe]:
    async def confirmed(command: Awaitable[object]) -> None:
        async with reading:
            await command
            await pubsub.get_message(timeout=None)

    async def subscribe(channel: str) -> Unsubscribe:
        await confirmed(pubsub.subscribe(channel))
        return lambda: confirmed(pubsub.unsubscribe(channel))

    reading = asyncio.Lock()
    client: Any = redis.asyncio.Redis.from_url(url)
    async with client, client.pubsub() as pubsub:
        yield subscribe


@asynccontextmanager
async def _nats(url: str) -> AsyncIterator[Subscribe]:
    async def subscribe(channel: str) -> Unsubscribe:
        subscription = await client.subscribe(channel)
        await client.flush()
        return subscription.unsubscribe

    async with await nats.connect(url) as client:
        yield subscribe


def connect(url: str) -> AbstractAsyncContextManager[Subscribe]:
    """Connect a client of the system that the scheme of a URL names."""
    return {"gimmal": _gimmal, "redis": _redis, "nats": _nats}[url.partition(":")[0]](url)


def hold(url: str, clients: list[int], channels: int) -> None:
    """Subscribe, print a line, and close the clients at SIGTERM. SIGUSR1 breaks all connections."""

    async def subscribe_all(stack: AsyncExitStack, client: int) -> list[Unsubscribe]:
        subscribe = await stack.enter_async_context(connect(url))
        names = [channel_of(client * channels + user) for user in range(channels)]
        held: list[Unsubscribe] = []
        while len(held) < channels:
            held += await asyncio.gather(*map(subscribe, names[len(held) : len(held) + _USERS_AT_ONCE]))
        return held

    async def run() -> None:
        loop, stopped = asyncio.get_running_loop(), asyncio.Event()
        loop.add_signal_handler(signal.SIGTERM, stopped.set)
        loop.add_signal_handler(signal.SIGUSR1, _break_connections)
        async with AsyncExitStack() as stack:
            held = await asyncio.gather(*(subscribe_all(stack, client) for client in clients))
            print(len(held), flush=True)
            await stopped.wait()

    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    asyncio.run(run())


def _break_connections() -> None:
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # it is no socket, or not connected
            connection = socket.socket(fileno=int(name))
            try:
                if connection.family != socket.AF_UNIX:
                    connection.shutdown(socket.SHUT_RDWR)
            finally:
                connection.detach()


class Holders:
    """So many `clients` with so many `channels` each. The constructor returns when all have subscribed."""

    def __init__(self, stack: ExitStack, url: str, clients: int, channels: int) -> None:
        self._children = []
        for first in range(min(clients, _PROCESSES_MAX)):
            command = python_call(__name__, "hold", url, list(range(first, clients, _PROCESSES_MAX)), channels)
            child = stack.enter_context(start_child(command, subprocess.PIPE))
            stack.callback(child.kill)
            self._children.append(child)
        if not all(child.stdout is not None and child.stdout.readline() for child in self._children):
            raise RuntimeError("a client has failed to subscribe")

    def send_signal(self, number: signal.Signals) -> None:
        for child in self._children:
            child.send_signal(number)
