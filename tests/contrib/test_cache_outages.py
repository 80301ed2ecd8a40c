"""Caches and sessions while the cluster is unavailable."""

import asyncio
import subprocess
import sys
from typing import NoReturn

import pytest

import gimmal
from gimmal.contrib import cachelib, django

URL = "gimmal://127.0.0.1:1/?timeout=0.05"


@pytest.fixture(autouse=True)
def unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(url: str) -> NoReturn:
        raise gimmal.NoRoute("no node is reachable")

    monkeypatch.setattr(gimmal, "shared", connect)
    monkeypatch.setattr(gimmal, "shared_async", connect)


def test_errors_are_raised_by_default() -> None:
    for get in (
        django.GimmalCache(URL, {}).get,
        cachelib.GimmalCache(URL).get,
    ):
        with pytest.raises(gimmal.NoRoute):
            get("key")


def test_django_ignores_errors_as_django_redis_does() -> None:
    cache = django.GimmalCache(URL, {"OPTIONS": {"IGNORE_EXCEPTIONS": True}})
    assert (cache.get("key", 7), cache.get_many(["key"]), cache.get_or_set("key", 7)) == (7, {}, 7)
    assert {cache.set("key", 1), cache.add("key", 1), cache.delete("key"), cache.incr("key")} == {None}
    assert {cache.ttl("key"), cache.keys("*"), cache.delete_pattern("*"), asyncio.run(cache.aincr("key"))} == {None}
    assert {cache.incr_version("key"), asyncio.run(cache.adecr_version("key"))} == {None}
    with pytest.raises(gimmal.NoRoute):
        cache.lock("key").acquire()


def test_a_mistake_is_not_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    with pytest.raises(gimmal.InvalidArgument):
        django.GimmalCache("redis://127.0.0.1:6379/1", {"OPTIONS": {"IGNORE_EXCEPTIONS": True}}).get("key")


def test_cachelib_reports_misses_and_failed_writes() -> None:
    cache = cachelib.GimmalCache(URL, ignore_errors=True)
    assert (cache.get("a"), cache.get_many("a", "b"), cache.inc("a")) == (None, [None, None], None)
    assert not any([cache.has("a"), cache.set("a", 1), cache.add("a", 1), cache.delete_many("a"), cache.clear()])


SITE = f"""
import asyncio, django, gimmal
from django.conf import settings
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse

settings.configure(
    CACHES={{"default": {{"BACKEND": "gimmal.contrib.django.GimmalCache", "LOCATION": {URL!r}}}}},
    DJANGO_REDIS_IGNORE_EXCEPTIONS=True,
    DJANGO_REDIS_LOG_IGNORED_EXCEPTIONS=True,
    SESSION_ENGINE="gimmal.contrib.django.sessions",
)

def view(request):
    for get in request.session.get, lambda key: asyncio.run(request.session.aget(key)):
        try:
            get("user")
        except gimmal.NoRoute:
            print("error")
    return HttpResponse(status=500)

request = HttpRequest()
request.COOKIES["sessionid"] = 32 * "a"
print(len(SessionMiddleware(view)(request).cookies), cache.get("menu", "miss"))
"""


def test_an_outage_keeps_the_session_cookie_although_the_cache_ignores_errors() -> None:
    """The settings of Django are global, so the site has its own process."""
    done = subprocess.run([sys.executable, "-c", SITE], capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["error", "error", "0", "miss"], done.stderr
    assert "cache error ignored" in done.stderr
