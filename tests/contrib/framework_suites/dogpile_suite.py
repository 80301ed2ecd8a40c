"""dogpile.cache's tests for all backends, serializers and locks."""

import os

from dogpile.testing import fixtures

CONFIG = {"arguments": {"url": os.environ["GIMMAL_URL"]}}
CONFIG_WITH_LOCKS = {"arguments": {**CONFIG["arguments"], "distributed_lock": True}}


class TestBackend(fixtures._GenericBackendTestSuite):
    backend = "gimmal"
    config_args = CONFIG


class TestSerializers(fixtures._GenericSerializerTestSuite, TestBackend):
    pass


class TestLocks(fixtures._GenericMutexTestSuite):
    backend = "gimmal"
    config_args = CONFIG_WITH_LOCKS
