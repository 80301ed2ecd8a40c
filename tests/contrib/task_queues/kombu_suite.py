"""Applies kombu's tests for all transports to gimmal. `test_suites.py` runs this module."""

import os
from importlib import import_module
from typing import Any
from urllib.parse import urlsplit

import kombu
import pytest

import gimmal.contrib.celery  # noqa: F401

common: Any = import_module("t.integration.common")
_UNREACHABLE = "gimmal://127.0.0.1:1/?timeout=0.1"


@pytest.fixture
def connection() -> Any:
    return kombu.Connection(os.environ["GIMMAL_URL"])


@pytest.fixture
def invalid_connection() -> Any:
    return kombu.Connection(_UNREACHABLE)


def _skipped(reason: str) -> Any:
    return lambda self: pytest.skip(reason)


class TestBasics(common.BasicFunctionality):
    pass


class TestExchanges(common.BaseExchangeTypes):
    pass


class TestTimeToLive(common.BaseTimeToLive):
    pass


class TestPriority(common.BasePriority):
    test_publish_consume = test_publish_requeue_consume = _skipped(
        "expects several messages from one drain_events, as only py-amqp delivers them"
    )


class TestMessages(common.BaseMessage):
    pass


class TestEventLoop(common.BaseEventLoop):
    pass


class TestFailover(common.BaseFailover):
    test_failover_switches_to_alternate_url = _skipped("expects a parsed port, but a URL of gimmal can have several")

    @pytest.fixture
    def failover_connection(self) -> Any:
        seed = urlsplit(os.environ["GIMMAL_URL"]).netloc.split(",")[-1]
        return kombu.Connection(f"{_UNREACHABLE};gimmal://{seed}")
