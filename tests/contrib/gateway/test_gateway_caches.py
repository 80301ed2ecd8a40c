"""aiocache and dogpile.cache need no adapter: their own backends for Redis work through the gateway."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiocache import Cache
from aiocache.lock import OptimisticLock, OptimisticLockError, RedLock
from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Call to deprecated:DeprecationWarning")]


@asynccontextmanager
async def redis_cache(port: int) -> AsyncIterator[Any]:
    async with Cache(Cache.REDIS, port=port, db=2, namespace="shop", timeout=60) as cache:
        await cache.clear()
        yield cache


def test_aiocache_stores_counts_and_clears(port: int) -> None:
    async def use() -> None:
        async with redis_cache(port) as cache:
            await cache.set("a", [1], ttl=600)
            await cache.multi_set([("b", 2), ("c", 3)], ttl=600.5)
            assert await cache.multi_get(["a", "b", "absent"]) == [[1], 2, None]
            assert 0 < await cache.raw("ttl", "shop:c") <= 601
            assert await cache.expire("c", 0)
            assert await cache.raw("ttl", "shop:c") == -1
            assert await cache.increment("b", 5) == 7
            with pytest.raises(ValueError, match="already exists"):
                await cache.add("a", 0)
            assert await cache.delete("a") == 1
            await cache.clear(namespace="shop")
            assert not await cache.exists("b")

    asyncio.run(use())


def test_the_locks_of_aiocache_run_their_scripts(port: int) -> None:
    async def use() -> None:
        async with redis_cache(port) as cache:
            async with RedLock(cache, "a", lease=600):
                assert await cache.exists("a-lock")
            assert not await cache.exists("a-lock")
            await cache.set("a", 1)
            async with OptimisticLock(cache, "a") as lock:
                await lock.cas(2, ttl=600)
                with pytest.raises(OptimisticLockError):
                    await lock.cas(3)
            assert await cache.get("a") == 2

    asyncio.run(use())


def test_dogpile_creates_a_value_once_under_its_lock(client: Any) -> None:
    arguments = {
        "connection_pool": client.connection_pool,
        "redis_expiration_time": 600,
        "distributed_lock": True,
        "thread_local_lock": False,
    }
    region: Any = make_region().configure("dogpile.cache.redis", arguments=arguments)
    assert region.get_or_create("a", client.keys) == [b"_locka"]
    assert region.get_or_create("a", list) == [b"_locka"]
    assert client.keys() == [b"a"]
    region.set_multi({"b": 2, "c": 3})
    assert 0 < client.ttl("b") <= 600
    region.delete_multi(["a", "c"])
    assert region.get_multi(["a", "b", "c"]) == [NO_VALUE, 2, NO_VALUE]
