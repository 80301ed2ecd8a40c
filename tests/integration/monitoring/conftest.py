"""The browser that the tests of a module share."""

from collections.abc import Iterator

import pytest
from selenium.webdriver import Chrome

from tests.integration.monitoring.browser import chromium


@pytest.fixture(scope="module")
def browser() -> Iterator[Chrome]:
    with chromium() as chrome:
        yield chrome
