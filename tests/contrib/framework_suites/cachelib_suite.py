"""cachelib's tests for all backends."""

import os

from clear import ClearTests
from common import CommonTests
from delete_many_with_prefix import DeleteManyWithPrefixTests
from has import HasTests
from serializer import SerializerTests

from gimmal.contrib.cachelib import GimmalCache


class TestCache(CommonTests, ClearTests, HasTests, DeleteManyWithPrefixTests, SerializerTests):
    def cache_factory(self, **options):
        cache = GimmalCache(os.environ["GIMMAL_URL"], **{"key_prefix": "cachelib:", **options})
        cache.clear()
        return cache
