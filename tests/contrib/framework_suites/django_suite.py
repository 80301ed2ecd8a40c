"""Django's tests for all cache backends and session engines. As for Redis, it skips three about culling by clients."""

import os
from importlib import import_module

import django
import pytest
from django import test
from django.conf import settings
from django.contrib.sessions.backends import cache, cached_db
from django.core.cache import caches
from django.test import utils

from gimmal.contrib.django import sessions

CACHE = {"BACKEND": "gimmal.contrib.django.GimmalCache", "LOCATION": os.environ["GIMMAL_URL"]}

settings.configure(
    SECRET_KEY="test",
    CACHES={"default": CACHE},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
)
django.setup()
cache_tests = import_module("cache.tests")  # their models need the settings
session_tests = import_module("sessions_tests.tests")


@pytest.fixture(scope="module", autouse=True)
def database():
    utils.setup_test_environment()
    utils.setup_databases(verbosity=0, interactive=False)


@test.override_settings(CACHES=cache_tests.caches_setting_for_tests(base=CACHE, exclude={"cull", "zero_cull"}))
class TestCache(cache_tests.BaseCacheTests, test.TestCase):
    pass


class TestSessions(session_tests.SessionTestsMixin, test.SimpleTestCase):
    backend = cache.SessionStore

    def test_a_session_is_a_key_of_the_cluster(self):
        self.session.save()
        assert caches["default"].client.ttl(f"django::1:{self.session.cache_key}") > 0


class TestOwnSessions(TestSessions):
    backend = sessions.SessionStore


class TestSessionsWithDatabase(session_tests.SessionTestsMixin, test.TestCase):
    backend = cached_db.SessionStore
