"""What users do with subscriptions, in threads and in tasks, against real nodes that are well."""

import asyncio
import logging
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import gimmal
from gimmal import ChannelMessage, Gap
from gimmal.errors import ClientClosed, InvalidArgument, TooLarge
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until

LONG_S = 60.0  # the longest timeout: for calls that are to succeed on a machine however slow


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Client]:
    with gimmal_cluster.connect(timeout=LONG_S) as client:
        yield client


@pytest.fixture
def name(gimmal_prefix: str) -> str:
    return f"{gimmal_prefix}news"


# -- receiving --------------------------------------------------------------------------------------------------


def test_messages_come_in_order_as_they_were(db: gimmal.Client, name: str) -> None:
    values = [None, 1, 1.5, "text", b"bytes", [1, "two"], {"a": {"b": [True]}}, "x" * 3_000_000]
    with db.subscribe(name) as subscription:
        assert [db.publish(name, value) for value in values] == [1] * len(values)
        assert db.publish_many(name, range(1_000)) == 1
        assert db.publish_many(name, []) == 0
        for value in [*values, *range(1_000)]:
            assert subscription.get(LONG_S) == ChannelMessage(name, value)
        assert subscription.get(0) is None
    wait_until(lambda: db.publish(name, "too late") == 0, "the node has heard of the end")


def test_what_has_arrived_can_be_read_after_the_end(db: gimmal.Client, name: str) -> None:
    with db.subscribe(name) as subscription:
        db.publish_many(name, range(5))
        wait_until(lambda: subscription._inbox._pending == 5, "all have arrived")
    assert [event.payload for event in subscription if isinstance(event, ChannelMessage)] == list(range(5))


def test_a_pattern_gets_what_matches_and_says_from_where(db: gimmal.Client, name: str) -> None:
    with db.subscribe(f"{name}.*.[ab]?", pattern=True) as subscription:
        assert db.publish(f"{name}.x.a1", 1) == 1
        assert db.publish(f"{name}.x.c1", 2) == 0
        assert db.publish(f"{name}.x.é.b1", 3) == 1
        found = {subscription.get(LONG_S), subscription.get(LONG_S)}
    assert found == {ChannelMessage(f"{name}.x.a1", 1), ChannelMessage(f"{name}.x.é.b1", 3)}


def test_a_name_that_is_not_text(db: gimmal.Client, name: str) -> None:
    channel = name.encode() + b"\xff\0"
    with db.subscribe(channel) as subscription, db.subscribe(name) as other:
        assert db.publish(channel, 1) == 1
        assert subscription.get(LONG_S) == ChannelMessage(channel, 1)
        assert other.get(0.05) is None


def test_an_iteration_ends_when_another_thread_unsubscribes(db: gimmal.Client, name: str) -> None:
    subscription = db.subscribe(name)
    found: list[Any] = []
    reader = threading.Thread(target=lambda: found.extend(subscription))
    reader.start()
    db.publish(name, 1)
    wait_until(lambda: bool(found), "the message was read")
    subscription.unsubscribe()
    subscription.unsubscribe()
    reader.join(LONG_S)
    assert found == [ChannelMessage(name, 1)]


def test_an_iteration_ends_with_its_client(gimmal_cluster: LocalCluster, name: str) -> None:
    client = gimmal_cluster.connect()
    subscription = client.subscribe(name)
    reader = threading.Thread(target=lambda: list(subscription))
    reader.start()
    client.close()
    reader.join(LONG_S)
    assert not reader.is_alive()
    with pytest.raises(ClientClosed):
        client.subscribe(name)


@pytest.mark.slow
def test_many_subscribe_at_once(gimmal_cluster: LocalCluster, name: str) -> None:
    async def use() -> int:
        async with gimmal_cluster.connect_async(timeout=LONG_S) as client:
            subscriptions = await asyncio.gather(*(client.subscribe(f"{name}{i}") for i in range(1_000)))
            assert await asyncio.gather(*(client.publish(f"{name}{i}", i) for i in range(1_000))) == [1] * 1_000
            events = await asyncio.gather(*(subscription.get(LONG_S) for subscription in subscriptions))
            return sum(event == ChannelMessage(f"{name}{i}", i) for i, event in enumerate(events))

    assert asyncio.run(use()) == 1_000


# -- callbacks --------------------------------------------------------------------------------------------------


def test_a_callback_that_fails_costs_nobody_anything(
    db: gimmal.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    found: list[Any] = []

    def handle(payload: Any) -> None:
        if payload == "exit":
            sys.exit(3)
        found.append(payload // 1)

    with caplog.at_level(logging.ERROR), db.subscribe(name, handle), db.subscribe(name, found.append):
        db.publish_many(name, [1, "no number", "exit", 2])
        wait_until(lambda: len(found) == 6, "both callbacks have had all")
    assert sorted(map(str, found)) == ["1", "1", "2", "2", "exit", "no number"]
    assert sum("callback failed" in text for text in caplog.messages) == 2


def test_a_callback_may_use_its_client(db: gimmal.Client, name: str) -> None:
    done = threading.Event()

    def handle(payload: int) -> None:
        if db.incr(f"{name}:count") < 3:
            db.publish(name, payload + 1)
        else:
            subscription.unsubscribe()
            done.set()

    subscription = db.subscribe(name, handle)
    db.publish(name, 1)
    assert done.wait(LONG_S)


def test_callbacks_of_tasks_may_wait(gimmal_cluster: LocalCluster, name: str) -> None:
    async def use() -> list[Any]:
        found: list[Any] = []
        done = asyncio.Event()

        async def handle(payload: Any) -> None:
            await asyncio.sleep(0)
            if payload == "bad":
                raise ValueError("not this one")
            found.append(payload)
            if payload == "last":
                done.set()

        async with gimmal_cluster.connect_async(timeout=LONG_S) as db:
            await db.subscribe(name, handle)
            await db.subscribe(name, found.append)
            await db.publish_many(name, [1, "bad", "last"])
            await asyncio.wait_for(done.wait(), LONG_S)
        return found

    assert sorted(map(str, asyncio.run(use()))) == ["1", "1", "bad", "last", "last"]


# -- gaps -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("overflow", "expected"),
    [("drop_oldest", [Gap("", 17), 17, 18, 19]), ("drop_newest", [0, 1, 2, Gap("", 17)])],
)
def test_who_takes_nothing_is_told_how_much_he_missed(
    db: gimmal.Client, name: str, overflow: Any, expected: list[Any]
) -> None:
    with db.subscribe(name, max_pending=3, overflow=overflow) as subscription, db.subscribe(name) as other:
        db.publish_many(name, range(20))
        assert [other.get(LONG_S) for _ in range(20)] == [ChannelMessage(name, i) for i in range(20)]
        events = [subscription.get(LONG_S) for _ in expected]
    assert events == [Gap(name, one.missed) if isinstance(one, Gap) else ChannelMessage(name, one) for one in expected]


def test_gaps_go_where_they_are_wanted(db: gimmal.Client, name: str) -> None:
    gaps: list[Gap] = []
    with db.subscribe(name, max_pending=1, on_gap=gaps.append) as subscription:
        db.publish_many(name, range(5))
        assert subscription.get(LONG_S) == ChannelMessage(name, 4)
    assert gaps == [Gap(name, 4)]


# -- arguments --------------------------------------------------------------------------------------------------


def test_what_makes_no_sense_is_refused_before_anything_is_sent(db: gimmal.Client, name: str) -> None:
    for channel in ("", b"", "x" * 257, "é" * 129, "\ud800"):
        with pytest.raises(InvalidArgument):
            db.subscribe(channel)
        with pytest.raises(InvalidArgument):
            db.publish(channel, 1)
    for wrong in (5, None, ["a"]):
        with pytest.raises(TypeError):
            db.subscribe(wrong)  # type: ignore[call-overload] # that is the test
    with pytest.raises(TypeError, match="callback must be a function, not int"):
        db.subscribe(name, 1_000)  # type: ignore[call-overload] # that is the test
    with pytest.raises(TypeError, match="on_gap must be a function, not str"):
        db.subscribe(name, on_gap="drop_oldest")  # type: ignore[call-overload] # that is the test
    with pytest.raises(TypeError, match="callback is a coroutine function"):
        db.subscribe(name, asyncio.sleep)
    for max_pending in (0, -1, 10**9):
        with pytest.raises(InvalidArgument):
            db.subscribe(name, max_pending=max_pending)
    with pytest.raises(InvalidArgument, match="drop_oldest"):
        db.subscribe(name, overflow="drop_all")  # type: ignore[call-overload] # that is the test
    with pytest.raises(TypeError):
        db.publish(name, object())
    with pytest.raises(TooLarge):
        db.publish(name, "x" * (8 * 1024 * 1024))
    with pytest.raises(InvalidArgument, match="1000"):
        db.publish_many(name, range(1_001))


def test_a_subscription_stays_with_its_process(db: gimmal.Client, name: str) -> None:
    subscription = db.subscribe(name)
    pid = os.fork()
    if not pid:
        try:
            subscription.get(1)
        except ClientClosed:
            with db.subscribe(name) as own:  # the client connects anew
                db.publish(name, "from the child")
                os._exit(0 if own.get(LONG_S) == ChannelMessage(name, "from the child") else 2)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert subscription.get(LONG_S) == ChannelMessage(name, "from the child")
