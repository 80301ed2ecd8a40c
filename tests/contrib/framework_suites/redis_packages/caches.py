"""Caches, sessions and other stored data."""

import io
import operator
from typing import Annotated, TypedDict

from redis_packages.pacing import PAYLOAD, SIZE, STEPS, async_steps, steps

_PAGES = [f"page:{number}" for number in range(SIZE)]


def _fill(cache):
    """Store all pages, in two calls because together they exceed the bytes of a block."""
    for half in _PAGES[::2], _PAGES[1::2]:
        cache.set_many(dict.fromkeys(half, PAYLOAD))


def configure_django(**options):
    import django
    from django.conf import settings

    settings.configure(SECRET_KEY="secret", **options)
    django.setup()


def _django_cache(url, backend="django.core.cache.backends.redis.RedisCache"):
    configure_django(CACHES={"default": {"BACKEND": backend, "LOCATION": url}})
    from django.core.cache import cache

    return cache


def _use_django_cache(cache):
    cache.set("visits", 0, timeout=None)
    for step in steps():
        cache.set_many({"a": [step], "b": PAYLOAD}, timeout=None)
        assert not cache.add("a", 2)
        assert cache.incr("visits") == step + 1
        assert cache.get_many(["a", "b", "c"]) == {"a": [step], "b": PAYLOAD}
    assert (cache.decr("visits"), cache.touch("a", 600)) == (STEPS - 1, True)
    _fill(cache)
    assert cache.get_many(_PAGES) == dict.fromkeys(_PAGES, PAYLOAD)
    cache.delete_many(_PAGES)
    assert not cache.get_many(_PAGES)
    cache.clear()
    assert not cache.has_key("a")


def django(url):
    _use_django_cache(_django_cache(url))


def django_redis(url):
    _use_django_cache(cache := _django_cache(url, "django_redis.cache.RedisCache"))
    _fill(cache)
    cache.set("other", 3)
    assert cache.persist("other")
    assert cache.ttl("other") is None
    assert cache.expire("other", 600)
    assert sorted(cache.keys("page:*")) == sorted(set(cache.iter_keys("page:*"))) == sorted(_PAGES)
    cache.delete_pattern("page:*")
    with cache.lock("import", timeout=600):
        assert not cache.lock("import").acquire(blocking=False)
    assert cache.keys("*") == ["other"]


def django_constance(url):
    configure_django(
        CONSTANCE_BACKEND="constance.backends.redisd.RedisBackend",
        CONSTANCE_REDIS_CONNECTION=url,
        CONSTANCE_CONFIG={"ANSWER": (0, ""), "TEXT": ("", "")},
    )
    from constance import config
    from constance.utils import get_values

    for _ in steps():
        config.ANSWER += 1
        config.TEXT = PAYLOAD
    assert get_values() == {"ANSWER": STEPS, "TEXT": PAYLOAD}


def cacheops(url):
    configure_django(
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "cacheops"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        CACHEOPS_REDIS=url,
        CACHEOPS={"auth.group": {"ops": "all", "timeout": 3_600}},
    )
    from django.contrib.auth.models import Group
    from django.db import connection
    from django.test.utils import CaptureQueriesContext

    with connection.schema_editor() as editor:
        editor.create_model(Group)
    for step in steps():
        Group.objects.create(name=str(step))
        with CaptureQueriesContext(connection) as queries:
            assert [Group.objects.count(), Group.objects.count()] == [step + 1] * 2
        assert len(queries) == 1

    def last_names(bounds):
        return {Group.objects.filter(id__gt=-bound).last().name for bound in bounds}

    group = Group.objects.create(name=PAYLOAD)
    assert last_names(range(SIZE)) == {PAYLOAD}
    group.name = "changed"
    group.save()
    assert last_names(range(0, SIZE, 10)) == {"changed"}


def flask_caching(url):
    from flask import Flask
    from flask_caching import Cache

    cache = Cache(Flask("site"), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})
    for step in steps():
        cache.set_many({"a": [step], "b": 2})
        assert not cache.add("a", 2)
        assert cache.get_many("a", "b") == [[step], 2]
    _fill(cache)
    assert cache.get_many(*_PAGES) == [PAYLOAD] * SIZE
    cache.clear()
    assert not any(cache.get_many(*_PAGES))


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
        assert session.setdefault("cart", PAYLOAD) == PAYLOAD
        return str(session["visits"])

    browser = app.test_client()
    for step in steps():
        assert browser.get("/").text == str(step + 1)


async def fastapi_cache(url):
    import redis.asyncio
    from fastapi_cache import FastAPICache
    from fastapi_cache.backends.redis import RedisBackend
    from fastapi_cache.decorator import cache

    calls = []

    @cache(expire=3_600)
    async def view(page):
        calls.append(page)
        return PAYLOAD

    FastAPICache.init(RedisBackend(redis.asyncio.from_url(url)), prefix="site")
    async for step in async_steps(SIZE):
        assert [await view(step), await view(step)] == [PAYLOAD] * 2
    await FastAPICache.clear()
    await view(0)
    assert calls == [*range(SIZE), 0]


def requests_cache(url):
    import redis
    from requests.adapters import HTTPAdapter
    from requests_cache import CachedSession, RedisCache
    from urllib3 import HTTPResponse

    class Site(HTTPAdapter):
        def send(self, request, **_):
            body = io.BytesIO((request.url + PAYLOAD).encode())
            return self.build_response(
                request, HTTPResponse(body, status=200, preload_content=False, request_url=request.url)
            )

    session = CachedSession(backend=RedisCache(connection=redis.from_url(url)), expire_after=3_600)
    session.mount("http://", Site())
    for step in steps(SIZE):
        page = f"http://site.invalid/{step}"
        replies = [session.get(page), session.get(page)]
        assert [(reply.text, reply.from_cache) for reply in replies] == [
            (page + PAYLOAD, False),
            (page + PAYLOAD, True),
        ]
    session.cache.delete(urls=[page])
    assert len(session.cache.urls()) == SIZE - 1
    session.cache.clear()
    assert session.cache.urls() == []


async def py_key_value(url):
    from key_value.aio.stores.redis import RedisStore

    store = RedisStore(url=url)
    async for step in async_steps(SIZE):
        await store.put(_PAGES[step], {"step": step, "text": PAYLOAD}, ttl=3_600)
    assert await store.get_many(_PAGES) == [{"step": step, "text": PAYLOAD} for step in range(SIZE)]
    assert await store.delete_many(_PAGES) == SIZE


async def litellm_cache(url):
    from litellm.caching.redis_cache import RedisCache

    writer, reader = (RedisCache(url=url) for _ in range(2))
    async for step in async_steps(SIZE):
        await writer.async_set_cache(f"prompt:{step}", {"reply": [step, PAYLOAD]}, ttl=3_600)
        assert await reader.async_get_cache(f"prompt:{step}") == {"reply": [step, PAYLOAD]}
    writer.flush_cache()
    assert await reader.async_get_cache("prompt:0") is None


def langgraph_cache(url):
    import redis
    from langgraph.cache.redis import RedisCache
    from langgraph.graph import START, StateGraph
    from langgraph.types import CachePolicy

    class State(TypedDict):
        number: int
        squares: Annotated[list, operator.add]

    calls = []

    def square(state):
        calls.append(state["number"])
        return {"squares": [state["number"] ** 2, PAYLOAD]}

    builder = StateGraph(State).add_node(square, cache_policy=CachePolicy(ttl=3_600)).add_edge(START, "square")
    graph = builder.compile(cache=RedisCache(redis.from_url(url)))
    for step in steps(SIZE):
        assert [graph.invoke({"number": step})["squares"] for _ in range(2)] == [[step**2, PAYLOAD]] * 2
    graph.clear_cache()
    graph.invoke({"number": 0})
    assert calls == [*range(SIZE), 0]


def langchain_cache(url):
    import redis
    from langchain_community.cache import RedisCache
    from langchain_core.language_models import LLM

    class Model(LLM):
        @property
        def _llm_type(self):
            return "fake"

        def _call(self, prompt, stop=None, **_):
            return next(unused)

    replies = [f"{step} {PAYLOAD}" for step in range(SIZE + 1)]  # each call that misses the cache takes the next one
    unused = iter(replies)
    model = Model(cache=RedisCache(redis.from_url(url), ttl=3_600))
    for step in steps(SIZE):
        assert [model.invoke(f"prompt {step}") for _ in range(2)] == [replies[step]] * 2
    model.cache.clear()
    assert model.invoke("prompt 0") == replies[SIZE]


def langchain_history(url):
    from langchain_community.chat_message_histories import RedisChatMessageHistory

    history = RedisChatMessageHistory("ada", url=url, ttl=3_600)
    for step in steps():
        history.add_user_message(f"{step}{PAYLOAD}")
    assert [int(message.content.removesuffix(PAYLOAD)) for message in history.messages] == list(range(STEPS))


async def openai_agents(url):
    from agents.extensions.memory import RedisSession

    session = RedisSession.from_url("ada", url=url, ttl=3_600)
    async for step in async_steps():
        await session.add_items([{"role": "user", "content": f"{step}{PAYLOAD}"}])
    assert (await session.pop_item())["content"] == f"{STEPS - 1}{PAYLOAD}"
    assert [int(item["content"].removesuffix(PAYLOAD)) for item in await session.get_items()] == list(range(STEPS - 1))
