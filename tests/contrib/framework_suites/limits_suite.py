"""The tests of limits for all storages and strategies, without those for asyncio, which the adapter does not have."""

import os

import pytest
from tests.test_storage import TestConcreteStorages
from tests.test_strategy import TestFixedWindow, TestMovingWindow, TestSlidingWindow

from gimmal.contrib.limits import GimmalStorage

URL = os.environ["GIMMAL_URL"]

for suite in (TestConcreteStorages, TestFixedWindow, TestMovingWindow, TestSlidingWindow):
    suite.pytestmark = [pytest.mark.parametrize(("uri", "args"), [(URL, {})], ids=["gimmal"])]


@pytest.fixture
def fixture():
    GimmalStorage(URL).reset()


@pytest.fixture
def expected_instance():
    return GimmalStorage
