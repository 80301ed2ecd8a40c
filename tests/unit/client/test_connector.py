"""Attempts to connect that calls share, and that continue in the background after a failure."""

import asyncio
import math
import select
import threading

import pytest

import gimmal
from gimmal.client.net.connector import Connector
from gimmal.client.net.diagnosis import FailedConnects
from gimmal.errors import AuthenticationFailed, NoRoute


def test_callers_wait_briefly_once_attempts_have_failed_for_their_timeout() -> None:
    failures = FailedConnects()
    failures.on_attempt(0.0)
    assert failures.wait_s(0.0, 0.0) == math.inf
    failures.on_end(NoRoute("refused"), 5.0)
    failures.on_attempt(5.0)
    assert [failures.wait_s(5.0, 5.0), failures.wait_s(5.0, 6.0), failures.wait_s(30.0, 6.0)] == [0.25, 0.0, math.inf]
    failures.on_end(AuthenticationFailed("wrong key"), 7.0)
    assert failures.wait_s(5.0, 7.0) == math.inf


def test_callers_wait_again_after_a_long_pause() -> None:
    failures = FailedConnects()
    failures.on_attempt(0.0)
    failures.on_end(NoRoute("refused"), 60.0)
    failures.on_attempt(61.0)
    assert failures.wait_s(0.0, 61.0) == 0.25
    failures.on_end(NoRoute("refused"), 66.0)
    failures.on_attempt(3_600.0)
    assert failures.wait_s(0.0, 3_600.0) == math.inf


def test_threads_do_not_wait_for_the_attempt_after_a_failed_one() -> None:
    connector, is_up, attempts = Connector[str](), threading.Event(), []

    def connect() -> str:
        attempts.append(1)
        if len(attempts) == 1:
            raise NoRoute("refused")
        is_up.wait()
        return "connection"

    for _ in range(3):
        with pytest.raises(NoRoute, match="refused"):
            connector.connect(connect)
    is_up.set()
    assert connector.connect(connect, timeout=math.inf) == "connection"
    assert len(attempts) <= 3


def test_tasks_do_not_wait_for_the_attempt_after_a_failed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    async def connect(_: object) -> None:
        attempts.append(1)
        if len(attempts) == 1:
            raise NoRoute("refused")
        await asyncio.Event().wait()

    async def main() -> None:
        for _ in range(3):
            with pytest.raises(NoRoute, match="refused"):
                await gimmal.shared_async("gimmal://127.0.0.1:1")

    monkeypatch.setattr(gimmal.AsyncClient, "_open", connect)
    asyncio.run(main())
    assert len(attempts) == 2


def test_the_error_for_eventlet_names_gevent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(select, "poll")  # as eventlet does
    with pytest.raises(gimmal.ConfigError, match=r"eventlet.*gevent"):
        gimmal.connect("127.0.0.1:1")
