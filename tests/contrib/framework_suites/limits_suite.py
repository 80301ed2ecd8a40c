"""The tests of limits for all storages and strategies, for threads and for asyncio."""

import os

import pytest
from tests.aio.test_storage import TestConcreteStorages as TestAsyncStorages
from tests.aio.test_strategy import TestAsyncFixedWindow, TestAsyncMovingWindow, TestAsyncSlidingWindow
from tests.test_storage import TestConcreteStorages
from tests.test_strategy import TestFixedWindow, TestMovingWindow, TestSlidingWindow

from gimmal.contrib.limits import AsyncGimmalStorage, GimmalStorage

URL = os.environ["GIMMAL_URL"]

for suite in (TestConcreteStorages, TestFixedWindow, TestMovingWindow, TestSlidingWindow):
    suite.pytestmark = [pytest.mark.parametrize(("uri", "args"), [(URL, {})], ids=["gimmal"])]
for suite in (TestAsyncStorages, TestAsyncFixedWindow, TestAsyncMovingWindow, TestAsyncSlidingWindow):
    suite.pytestmark = [pytest.mark.parametrize(("uri", "args"), [(f"async+{URL}", {})], ids=["gimmal"])]


@pytest.fixture
def fixture():
    GimmalStorage(URL).reset()


@pytest.fixture
def expected_instance(uri):
    return AsyncGimmalStorage if uri.startswith("async+") else GimmalStorage
