"""Options that users bring from Redis are refused by name, unless `test_caches.py` shows that they are honoured."""

import inspect
from collections.abc import Callable
from typing import Any

import pytest
from cachelib import RedisCache as CachelibRedis
from django.core.exceptions import ImproperlyConfigured
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results.backends.redis import RedisBackend as DramatiqRedis
from flask import Flask
from flask_caching import Cache
from limits.aio.storage import RedisStorage as AsyncLimitsRedis
from limits.storage import RedisStorage as LimitsRedis

import gimmal
from gimmal.contrib import cachelib, django, dramatiq, limits, taskiq

URL = "gimmal://127.0.0.1:1"


def options_of(backend: type) -> set[str]:
    """Return the named options of a class for Redis, and two of those that it passes to redis-py."""
    parameters = inspect.signature(backend).parameters.values()
    return {one.name for one in parameters if one.kind is not one.VAR_KEYWORD} | {"socket_timeout", "password"}


@pytest.mark.parametrize(
    ("adapter", "options"),
    [
        (cachelib.GimmalCache, options_of(CachelibRedis) - {"default_timeout", "ignore_delete_many_errors"}),
        (dramatiq.GimmalBroker, options_of(RedisBroker) - {"url", "middleware", "namespace"}),
        (dramatiq.GimmalResultBackend, options_of(DramatiqRedis) - {"url", "namespace", "encoder"}),
        (limits.GimmalStorage, options_of(LimitsRedis) - {"uri", "wrap_exceptions"}),
        (limits.AsyncGimmalStorage, options_of(AsyncLimitsRedis) - {"uri", "wrap_exceptions"}),
        (taskiq.GimmalBroker, {"max_connection_pool_size", "consumer_group_name", "maxlen", "idle_timeout"}),
        (taskiq.GimmalResultBackend, {"keep_results", "result_ex_time", "result_px_time", "prefix_str"}),
    ],
)
def test_an_adapter_refuses_the_options_for_redis(adapter: Callable[..., Any], options: set[str]) -> None:
    for name in sorted(options - {"key_prefix"}):
        with pytest.raises(TypeError, match=name):
            adapter(URL, **{name: 1})


@pytest.mark.parametrize(
    "name",
    [
        *("CLIENT_CLASS", "CLOSE_CONNECTION", "COMPRESSOR", "CONNECTION_FACTORY", "CONNECTION_POOL_CLASS"),
        *("CONNECTION_POOL_KWARGS", "PARSER_CLASS", "PASSWORD", "PICKLE_VERSION", "REDIS_CLIENT_CLASS"),
        *("REDIS_CLIENT_KWARGS", "REPLICA_READ_ONLY", "SENTINELS", "SENTINEL_KWARGS", "SOCKET_CONNECT_TIMEOUT"),
        *("SOCKET_TIMEOUT", "USERNAME", "MAX_ENTRIES", "db", "parser_class", "pool_class", "socket_timeout"),
    ],
)
def test_django_refuses_an_option_without_its_value(name: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=name) as caught:
        django.GimmalCache(URL, {"OPTIONS": {name: "hunter2"}})
    assert "hunter2" not in str(caught.value)


def test_django_accepts_the_default_client_of_django_redis() -> None:
    django.GimmalCache(URL, {"OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient"}})


def test_flask_caching_cannot_drop_the_key_prefix() -> None:
    config = {"CACHE_TYPE": "gimmal.contrib.cachelib.GimmalCache", "CACHE_OPTIONS": {"url": URL}}
    with pytest.raises(gimmal.ConfigError, match="CACHE_KEY_PREFIX"):
        Cache(Flask("a"), config={**config, "CACHE_KEY_PREFIX": "staging:"})


def test_a_function_is_no_key_prefix() -> None:
    prefix: Any = lambda: "tenant:"  # noqa: E731
    with pytest.raises(gimmal.ConfigError, match="key prefix"):
        cachelib.GimmalCache(URL, key_prefix=prefix)
