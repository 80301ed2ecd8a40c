"""Uses of packages for Redis. `python redis_packages.py NAME URL` runs one, because they keep global state."""

import asyncio
import sys
import threading

import pytest


def configure_django(**options):
    import django
    from django.conf import settings

    settings.configure(SECRET_KEY="secret", **options)
    django.setup()


def redis(url):
    import redis.asyncio

    client = redis.from_url(url)
    with client.lock("import", timeout=100) as lock:
        assert not client.lock("import").acquire(blocking=False)
        assert lock.extend(1000)
        assert client.ttl("import") > 1000
        assert lock.reacquire()
        assert client.ttl("import") <= 100

    async def in_asyncio():
        async with redis.asyncio.from_url(url) as other, other.lock("import", timeout=100, blocking=False) as lock:
            assert await lock.extend(1000, replace_ttl=True)
            assert await lock.reacquire()

    asyncio.run(in_asyncio())
    assert not client.exists("import")


def django_cache(url, backend):
    configure_django(CACHES={"default": {"BACKEND": backend, "LOCATION": url}})
    from django.core.cache import cache

    cache.set_many({"a": [1], "n": 1})
    assert not cache.add("a", 2)
    assert (cache.incr("n", 5), cache.decr("n"), cache.touch("a", 600)) == (6, 5, True)
    assert cache.get_many(["a", "n", "b"]) == {"a": [1], "n": 5}
    cache.clear()
    assert not cache.has_key("a")
    return cache


def django(url):
    django_cache(url, "django.core.cache.backends.redis.RedisCache")


def django_redis(url):
    cache = django_cache(url, "django_redis.cache.RedisCache")
    cache.set_many({"page:1": 1, "page:2": 2, "other": 3})
    assert cache.persist("other")
    assert cache.ttl("other") is None
    assert cache.expire("other", 600)
    assert sorted(cache.keys("page:*")) == sorted(set(cache.iter_keys("page:*"))) == ["page:1", "page:2"]
    cache.delete_pattern("page:*")
    with cache.lock("import", timeout=100):
        assert not cache.lock("import").acquire(blocking=False)
    assert cache.keys("*") == ["other"]


def django_constance(url):
    configure_django(
        CONSTANCE_BACKEND="constance.backends.redisd.RedisBackend",
        CONSTANCE_REDIS_CONNECTION=url,
        CONSTANCE_CONFIG={"ANSWER": (41, "")},
    )
    from constance import config
    from constance.utils import get_values

    config.ANSWER += 1
    assert get_values() == {"ANSWER": 42}


def channels_redis(url):
    configure_django()
    from channels_redis.pubsub import RedisPubSubChannelLayer

    async def run():
        layer, other = RedisPubSubChannelLayer(hosts=[url]), RedisPubSubChannelLayer(hosts=[url])
        channel = await layer.new_channel()
        await layer.group_add("chat", channel)
        received = asyncio.create_task(layer.receive(channel))
        while not received.done():  # the layer does not wait for the confirmation of its subscription
            await other.group_send("chat", {"type": "hello"})
            await asyncio.wait([received], timeout=0.1)
        assert received.result() == {"type": "hello"}
        await layer.flush()
        await other.flush()

    asyncio.run(run())


def flask_caching(url):
    from flask import Flask
    from flask_caching import Cache

    cache = Cache(Flask("site"), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})
    cache.set_many({"a": [1], "b": 2})
    assert not cache.add("a", 2)
    assert cache.get_many("a", "b") == [[1], 2]
    cache.clear()
    assert not cache.has("a")


def flask_session(url):
    import redis
    from flask import Flask, session
    from flask_session import Session

    app = Flask("site")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(url))
    Session(app)

    @app.get("/")
    def count():
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(3)] == ["1", "2", "3"]


def python_socketio(url):
    import socketio

    received = threading.Event()

    class Manager(socketio.RedisManager):
        def _handle_emit(self, message):
            assert message["event"] == "hello"
            received.set()

    socketio.Server(client_manager=(manager := Manager(url)), async_mode="threading")
    manager.initialize()
    other = socketio.RedisManager(url, write_only=True)
    while not received.wait(0.1):  # a thread subscribes
        other.emit("hello", "world")


def fastapi_cache2(url):
    import redis.asyncio
    from fastapi_cache import FastAPICache
    from fastapi_cache.backends.redis import RedisBackend
    from fastapi_cache.decorator import cache

    numbers = iter(range(9))

    @cache(expire=600)
    async def view():
        return next(numbers)

    async def run():
        async with redis.asyncio.from_url(url) as client:
            FastAPICache.init(RedisBackend(client), prefix="site")
            assert [await view(), await view()] == [0, 0]
            with pytest.raises(redis.ResponseError, match="unknown script"):
                await FastAPICache.clear()

    asyncio.run(run())


def celery_once(url):
    from celery import Celery
    from celery_once import AlreadyQueued, QueueOnce

    app = Celery(broker="memory://")
    app.conf.ONCE = {"backend": "celery_once.backends.Redis", "settings": {"url": url}}

    @app.task(base=QueueOnce)
    def report():
        pass

    report.delay()
    with pytest.raises(AlreadyQueued):
        report.delay()
    report.apply()
    report.delay()


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
