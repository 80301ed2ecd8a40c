"""aiocache's acceptance tests for all backends, and those for locks in Redis.

The other classes test the constructors and raw commands of its own backends, or use the dict of its memory cache.
"""

# ruff: noqa: F401 - pytest collects the imported names
import os

import pytest
from tests.acceptance.test_base import TestCache
from tests.acceptance.test_decorators import TestCached, TestCachedStampede, TestMultiCachedDecorator
from tests.acceptance.test_lock import (
    TestOptimisticLock,
    TestRedisOptimisticLock,
    TestRedisRedLock,
    TestRedLock,
    custom_redis_cache,
    lock,
)
from tests.acceptance.test_serializers import (
    TestAltSerializers,
    TestJsonSerializer,
    TestPickleSerializer,
    TestStringSerializer,
)

from gimmal.contrib.aiocache import GimmalCache

_NEEDS_VALUE_AS_TOKEN = pytest.mark.skip(reason="the token of an optimistic lock is the version, not the value")
_NEEDS_VALUE_AS_TOKEN(TestRedisOptimisticLock.test_acquire_key_builder)


@pytest.fixture
async def cache():
    async with GimmalCache(os.environ["GIMMAL_URL"], namespace="test") as cache:
        await cache.clear()
        yield cache


memory_cache = redis_cache = cache
