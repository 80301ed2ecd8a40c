"""A client called from within one of its own calls says so at once and goes on working; it can be closed from there."""

import contextlib
import signal
import time
from itertools import count
from typing import Any

import pytest

from gimmal.errors import ClientClosed, LocalProtocolError, OperationTimeout
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until


def test_a_signal_handler_that_uses_the_client_it_interrupted_gets_a_clear_error(gimmal_cluster: LocalCluster) -> None:
    with gimmal_cluster.connect() as db:
        name = gimmal_cluster.leader_of("key")

        def on_alarm(number: int, frame: object) -> None:
            db.get("key")

        previous = signal.signal(signal.SIGALRM, on_alarm)
        gimmal_cluster.pause(name)
        started_at_s = time.monotonic()
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            with pytest.raises(LocalProtocolError, match="within one of its own calls"):
                db.get("key", timeout=20.0)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)
            gimmal_cluster.resume(name)
        assert time.monotonic() - started_at_s < 15.0  # well before the deadline: it did not wait for itself
        assert db.set("key", 1)


def test_frequent_signals_are_handled_during_a_call_and_do_not_put_off_its_timeout(
    gimmal_cluster: LocalCluster,
) -> None:
    """A sampling profiler sends such signals. They are also the clock of this test, because a stall skips them.

    Two calls are needed, because `zmq_poll` would wait until the next full second, which may be near for the first.
    """
    signals = count()

    def on_alarm(number: int, frame: object) -> None:
        assert next(signals) < 1_000, "the calls do not end in time"

    with gimmal_cluster.connect() as db:
        name = gimmal_cluster.leader_of("key")
        db.set("key", 1)
        previous = signal.signal(signal.SIGALRM, on_alarm)
        gimmal_cluster.pause(name)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.000_5, 0.000_5)
            for _ in range(2):
                with pytest.raises(OperationTimeout):
                    db.set("key", 2, timeout=0.05)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)
            gimmal_cluster.resume(name)
    assert next(signals) > 0


@pytest.mark.source_only
def test_a_signal_handler_that_closes_the_client_in_the_middle_of_a_step_ends_its_call(
    gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = gimmal_cluster.connect()
    exchange = db._network_client
    start = exchange.core.start

    def struck(*arguments: Any) -> None:
        signal.raise_signal(signal.SIGUSR1)
        start(*arguments)

    monkeypatch.setattr(exchange.core, "start", struck)
    name = gimmal_cluster.leader_of("key")
    previous = signal.signal(signal.SIGUSR1, lambda *_: db.close())
    gimmal_cluster.pause(name)
    started_at_s = time.monotonic()
    try:
        with pytest.raises(ClientClosed):
            db.get("key", timeout=20.0)
    finally:
        signal.signal(signal.SIGUSR1, previous)
        gimmal_cluster.resume(name)
    assert time.monotonic() - started_at_s < 15.0  # well before the deadline
    wait_until(lambda: exchange._transport._sockets.is_closed, "the sockets are closed")


def test_a_signal_handler_that_closes_the_client_while_a_lock_is_held_does_not_wait_for_itself(
    gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = gimmal_cluster.connect()
    queue = db.queue("reentry")
    queue.produce("a")
    deliveries = db._network_client.deliveries
    add = deliveries.add

    def struck(*arguments: Any) -> None:
        with deliveries._lock:
            signal.raise_signal(signal.SIGUSR1)
        add(*arguments)

    monkeypatch.setattr(deliveries, "add", struck)
    previous = signal.signal(signal.SIGUSR1, lambda *_: db.close())
    try:
        with contextlib.suppress(ClientClosed):  # it may have had its answer
            queue.consume(timeout=20.0)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    wait_until(lambda: db._network_client._transport._sockets.is_closed, "the sockets are closed")
