"""Starts the servers and clients of a family of rows, each when the first row needs it."""

import asyncio
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any

import redis
import redis.asyncio

import gimmal
from benchmarks.matrix.commands import Shell
from benchmarks.matrix.rows import Step
from benchmarks.processes import LOOPBACK, cpu_seconds, spawn, wait_for_ports
from benchmarks.servers import Gimmal, ReplicatedRedis, Servers
from gimmal.client.local.directory import StoreDirectory
from gimmal.system.ports import free_ports

_WARM_KEYS = [f"warm{number}" for number in range(150)]  # reading them opens the read port of each node


class Store:
    """A blocking client, and the processes that serve it. `filled` has the fills that have run."""

    def __init__(self, client: Any, pids: Sequence[int]) -> None:
        self.client, self.pids = client, pids
        self.filled: set[Step] = set()

    def cpu_seconds(self) -> float:
        """Return the CPU time of the servers and of their children, such as the gateway's workers for scripts."""
        tasks = [task for pid in self.pids for task in Path(f"/proc/{pid}/task").iterdir()]
        children = [int(child) for task in tasks for child in (task / "children").read_text().split()]
        return sum(map(cpu_seconds, [*self.pids, *children]))

    @cached_property
    def resting_share(self) -> float:
        """The share of a core that the servers use without clients: the least of some samples."""
        shares = []
        for _ in range(3 if self.pids else 0):
            before_s, began = self.cpu_seconds(), time.perf_counter()
            time.sleep(0.5)
            shares.append((self.cpu_seconds() - before_s) / (time.perf_counter() - began))
        return min(shares, default=0.0)


class _Redis(redis.Redis):
    is_replicated = False


class Stores(ExitStack):
    """Everything that one family uses. It ends with the context."""

    def ours(self, interface: str) -> tuple[Store, Any]:
        """Return the store of gimmal for an interface, and the client that is timed."""
        store: Store = getattr(self, f"_{'sync' if interface == 'aio' else interface}")
        return store, self._aio if interface == "aio" else store.client

    def peer(self, interface: str) -> tuple[Store, Any]:
        """Return the store of the peer for an interface, and the client that is timed."""
        store: Store = getattr(self, f"_{'sync' if interface in ('aio', 'gw') else interface}_peer")
        return store, self._aio_peer if interface == "aio" else store.client

    @cached_property
    def runner(self) -> asyncio.Runner:
        """The event loop of the asyncio clients."""
        return self.enter_context(asyncio.Runner())

    def _directory(self) -> Path:
        return Path(self.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))

    @cached_property
    def _nodes(self) -> Servers:
        return Gimmal().start(self)

    @cached_property
    def _redis(self) -> Servers:
        return ReplicatedRedis().start(self)

    @cached_property
    def _sync(self) -> Store:
        return Store(_warmed(self.enter_context(gimmal.connect(self._nodes.url, timeout=60))), self._nodes.pids)

    @cached_property
    def _sync_peer(self) -> Store:
        client = self.enter_context(_Redis(LOOPBACK, self._redis.ports[0], socket_timeout=None, max_connections=1_000))
        client.config_set("client-output-buffer-limit", "replica 0 0 0")
        client.is_replicated = True
        return Store(client, self._redis.pids)

    @cached_property
    def _aio(self) -> Any:
        async def connect() -> Any:
            db = await gimmal.connect_async(self._nodes.url, timeout=60)
            for key in _WARM_KEYS:
                await db.get(key)
            return db

        db = self.runner.run(connect())
        self.callback(lambda: self.runner.run(db.close()))
        return db

    @cached_property
    def _aio_peer(self) -> Any:
        runner, client = self.runner, redis.asyncio.Redis.from_url(self._redis.url, socket_timeout=None)
        self.callback(lambda: runner.run(client.aclose()))
        return client

    @cached_property
    def _gw(self) -> Store:
        (port,) = free_ports(1)
        options = f"--seeds={self._nodes.url}", f"--listen={LOOPBACK}:{port}", "--timeout=60"
        pid = spawn(self, [sys.executable, "-m", "gimmal", "redis", *options])
        wait_for_ports(port)
        client = self.enter_context(_Redis(LOOPBACK, port, socket_timeout=None, max_connections=1_000))
        return Store(_warmed(client), [*self._nodes.pids, pid])

    @cached_property
    def _local(self) -> Store:
        db = self.enter_context(gimmal.open(path := self._directory(), timeout=60))
        node = StoreDirectory(path).find_node()
        assert node is not None
        return Store(db, [node.pid])

    @cached_property
    def _local_peer(self) -> Store:
        import diskcache  # noqa: PLC0415

        return Store(self.enter_context(diskcache.Cache(self._directory(), sqlite_synchronous=2, size_limit=2**33)), [])

    @cached_property
    def _django(self) -> Store:
        return Store(_django_cache("gimmal.contrib.django.GimmalCache", self._nodes.url), self._nodes.pids)

    @cached_property
    def _django_peer(self) -> Store:
        return Store(_django_cache("django.core.cache.backends.redis.RedisCache", self._redis.url), self._redis.pids)

    @cached_property
    def _cli(self) -> Store:
        return Store(Shell(self._nodes.url, self._directory()), self._nodes.pids)

    @cached_property
    def _cli_peer(self) -> Store:
        return Store(Shell(self._redis.url, self._directory()), self._redis.pids)


def _warmed(client: Any) -> Any:
    for key in _WARM_KEYS:
        client.get(key)
    return client


def _django_cache(backend: str, url: str) -> Any:
    from django.conf import settings  # noqa: PLC0415
    from django.utils.module_loading import import_string  # noqa: PLC0415

    if not settings.configured:
        settings.configure()
    return _warmed(import_string(backend)(url, {}))
