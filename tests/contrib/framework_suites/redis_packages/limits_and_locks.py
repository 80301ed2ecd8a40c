"""Rate limits and locks. Several instances of an application share each, so one that counts in memory would fail."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor

from redis_packages.pacing import STEPS, async_steps, steps

LIMIT = 10
_INSTANCES = 4
_REQUESTS = 21  # the limit is reached while the node is killed


def _assert_limit_is_exact(browsers):
    statuses = [browsers[step % _INSTANCES].get("/").status_code for step in steps(_REQUESTS)]
    assert statuses == [200] * LIMIT + [429] * (_REQUESTS - LIMIT), statuses


def flask_limiter(url):
    from flask import Flask
    from flask_limiter import Limiter

    def instance():
        app = Flask("site")
        app.limiter = Limiter(lambda: "ada", app=app, storage_uri=url, default_limits=[f"{LIMIT}/day"])
        app.add_url_rule("/", "home", lambda: "hello")
        return app.test_client()

    _assert_limit_is_exact([instance() for _ in range(_INSTANCES)])


def slowapi(url):
    from fastapi import FastAPI, Request
    from fastapi.testclient import TestClient
    from slowapi import Limiter

    def instance():
        app, limiter = FastAPI(), Limiter(lambda: "ada", storage_uri=url, strategy="moving-window")

        @app.get("/")
        @limiter.limit(f"{LIMIT}/day")
        def home(request: Request):
            return "hello"

        return TestClient(app)

    _assert_limit_is_exact([instance() for _ in range(_INSTANCES)])


async def litellm_limit(url):
    os.environ["LITELLM_RATE_LIMIT_WINDOW_SIZE"] = "3600"  # instead of a minute, which could end during the test
    import litellm.proxy.proxy_server  # noqa: F401 - or the first request imports it, while connections time out
    from litellm.caching.caching import DualCache, RedisCache
    from litellm.proxy.hooks.parallel_request_limiter_v3 import ParallelRequestLimiterHook, should_rate_limit
    from litellm.proxy.utils import InternalUsageCache

    caches = [DualCache(redis_cache=RedisCache(url=url)) for _ in range(_INSTANCES)]
    limiters = [ParallelRequestLimiterHook(InternalUsageCache(cache)) for cache in caches]
    key = {"key": "api_key", "value": "ada", "rate_limit": {"requests_per_unit": LIMIT}}
    codes = [
        (await should_rate_limit(limiters[step % _INSTANCES], [key]))["overall_code"]
        async for step in async_steps(_REQUESTS)
    ]
    codes += [(await should_rate_limit(limiter, [key]))["overall_code"] for limiter in limiters for _ in range(LIMIT)]
    assert codes == ["OK"] * LIMIT + ["OVER_LIMIT"] * (len(codes) - LIMIT), codes


def _assert_lock_excludes(client, new_lock):
    def increment(_):
        with new_lock():
            count = int(client.get("count") or 0)
            time.sleep(0.01)  # without the lock, the other thread would read the same count
            client.set("count", count + 1)

    with ThreadPoolExecutor(2) as pool:
        for _ in steps(STEPS // 2):
            list(pool.map(increment, range(2)))
    assert int(client.get("count")) == STEPS


def redis_py(url):
    import redis.asyncio

    client = redis.from_url(url)
    _assert_lock_excludes(client, lambda: client.lock("import", timeout=600))
    with client.lock("import", timeout=600) as lock:
        assert lock.extend(6_000)
        assert client.ttl("import") > 6_000
        assert lock.reacquire()
        assert client.ttl("import") <= 600

    async def in_asyncio():
        async with redis.asyncio.from_url(url) as other, other.lock("import", timeout=600, blocking=False) as lock:
            assert await lock.extend(6_000, replace_ttl=True)
            assert await lock.reacquire()

    asyncio.run(in_asyncio())
    assert not client.exists("import")


def python_redis_lock(url):
    import redis
    import redis_lock

    client = redis.from_url(url)
    _assert_lock_excludes(client, lambda: redis_lock.Lock(client, "import", expire=600))


def celery_once(url):
    from celery import Celery
    from celery_once import AlreadyQueued, QueueOnce

    app = Celery(broker="memory://")
    app.conf.ONCE = {"backend": "celery_once.backends.Redis", "settings": {"url": url}}

    @app.task(base=QueueOnce)
    def report():
        pass

    for _ in steps():
        report.delay()
        try:
            report.delay()
        except AlreadyQueued:
            report.apply()
        else:
            raise AssertionError("the task was queued twice")
