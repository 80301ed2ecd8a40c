"""Properties of the adapters for caches and rate limits that the suites of their frameworks do not test."""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from dogpile.cache import make_region
from flask import Flask
from flask_caching import Cache
from limits import parse
from limits.errors import StorageError
from limits.strategies import STRATEGIES

import gimmal
from gimmal.contrib import aiocache, cachelib, django, dogpile, limits
from gimmal.contrib.entries import Namespace
from gimmal.ports import free_ports
from gimmal.testing import LocalCluster


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with LocalCluster(nodes=1, partitions=16) as cluster:
        url = f"gimmal://{cluster.seeds}/?timeout=30"
        with gimmal.shared(url):
            yield url


def test_every_name_has_its_own_key(url: str) -> None:
    key = Namespace("p:").key
    long = "x" * 5_000
    names: list[str | bytes] = ["", "\ud800", long, long + "y", key(long).removeprefix(b"p:")]
    gimmal.shared(url).set_many({key(name): 1 for name in names})
    assert gimmal.shared(url).count("p:") == len(names)


def test_clearing_a_cache_keeps_other_keys(url: str) -> None:
    gimmal.shared(url).set("other", 1)
    django.GimmalCache(url, {}).clear()
    cachelib.GimmalCache(url).clear()
    limits.GimmalStorage(url).reset()
    asyncio.run(aiocache.GimmalCache(url, timeout=None).clear())
    assert gimmal.shared(url).exists("other")
    with pytest.raises(gimmal.ConfigError, match="prefix"):
        cachelib.GimmalCache(url, key_prefix="")


@pytest.mark.parametrize("serializer", [json, "django.core.signing.JSONSerializer"])
def test_django_stores_values_with_its_serializer(url: str, serializer: object) -> None:
    cache = django.GimmalCache(url, {"OPTIONS": {"serializer": serializer, "namespace": "json:"}})
    values = {"none": None, "true": True, "large": 2**63, "counter": -(2**63)}
    cache.set_many(values)
    assert cache.get_many(values) == values
    assert cache.client.get("json::1:true") == b"true"


def test_django_counts_atomically_in_async_code(url: str) -> None:
    async def count() -> list[int]:
        return await asyncio.gather(*(cache.aincr("hits") for _ in range(10)))

    cache = django.GimmalCache(url, {})
    cache.set("hits", 0, timeout=None)
    assert sorted(asyncio.run(count())) == list(range(1, 11))
    assert cache.client.ttl("django::1:hits") == -1


def test_a_django_lock_outlasts_versions_and_clear(url: str) -> None:
    old, new = (django.GimmalCache(url, {"VERSION": version}) for version in (1, 2))
    with old.lock("report", lease=600):
        new.clear()
        assert not new.lock("report", timeout=0).acquire()
    assert new.lock("report", timeout=0).acquire()


def test_wrong_settings_are_named(url: str) -> None:
    with pytest.raises(ImproperlyConfigured, match="LOCATION"):
        django.GimmalCache("", {})
    with pytest.raises(ImproperlyConfigured, match="pool_class"):
        django.GimmalCache(url, {"OPTIONS": {"pool_class": ""}})
    with pytest.raises(gimmal.ConfigError, match="url"):
        dogpile.GimmalBackend({"host": "a"})


def test_cachelib_memoizes_for_flask(url: str) -> None:
    cache: Any = Cache(
        Flask("a"), config={"CACHE_TYPE": "gimmal.contrib.cachelib.GimmalCache", "CACHE_OPTIONS": {"url": url}}
    )
    numbers = iter(range(10))
    number = cache.memoize()(lambda: next(numbers))
    assert [number(), number()] == [0, 0]
    cache.delete_memoized(number)
    assert number() == 1


def test_aiocache_reads_counters_and_clears_one_namespace(url: str) -> None:
    async def check() -> None:
        user, users = (aiocache.GimmalCache(url, namespace=name, timeout=None) for name in ("user", "users"))
        await user.set("a", 1)
        await users.multi_set([("a", 1), ("b", 2**63), ("c", "1")])
        await users.increment("a")
        await user.clear("user")
        assert await users.multi_get("abc") == [2, 2**63, "1"]
        assert not await user.exists("a")

    asyncio.run(check())


def test_dogpile_returns_a_value_whose_lock_expired(url: str, caplog: pytest.LogCaptureFixture) -> None:
    region = make_region().configure("gimmal", arguments={"url": url, "distributed_lock": True, "ttl": 600})
    assert region.get_or_create("slow", lambda: gimmal.shared(url).delete("lock:dogpile:slow")) is True
    assert "lock expired" in caplog.text
    assert gimmal.shared(url).ttl("dogpile:slow") > 0


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_limits_hold_for_concurrent_hits(url: str, strategy: str) -> None:
    limiter, limit = STRATEGIES[strategy](limits.GimmalStorage(url)), parse("10/year")
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: limiter.hit(limit, "ada"), range(30))) == 10
    db = gimmal.shared(url)
    assert min(map(db.ttl, db.scan("limits:"))) > 0


def test_limits_report_an_unreachable_cluster() -> None:
    storage = limits.GimmalStorage(f"gimmal://127.0.0.1:{free_ports(1)[0]}/?timeout=0.05", wrap_exceptions=True)
    assert not storage.check()
    with pytest.raises(StorageError):
        storage.incr("a", 1)
