"""Channels on real nodes that are well: nothing passes a subscriber by, and numbers of receivers are right.

`--full` tries as often, and sends as much, as is promised for a machine that has nothing else to do.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import gimmal
from gimmal.errors import InvalidArgument, TooLarge
from gimmal.testing import LocalCluster
from gimmal.wire import limits
from tests.integration.channels.listener import accounts_of, listening
from tests.integration.waiting import wait_until

LONG_S = 60.0
SUBSCRIBERS, PROCESSES = 20, 4
BATCH = 500


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Client]:
    with gimmal_cluster.connect(timeout=LONG_S) as client:
        yield client


@pytest.fixture
def other(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Client]:
    with gimmal_cluster.connect(timeout=LONG_S) as client:
        yield client


# -- nobody is slow to join -----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_what_another_client_publishes_at_once_arrives(
    gimmal_cluster: LocalCluster, gimmal_prefix: str, db: gimmal.Client, other: gimmal.Client, full: bool
) -> None:
    """Each time on a channel of its own; now and then by a client that was never connected to the channel's node."""
    for number in range(1_000 if full else 200):
        with ExitStack() as stack:
            client = stack.enter_context(gimmal_cluster.connect(timeout=LONG_S)) if number % 20 == 0 else db
            is_pattern = number % 10 == 5
            channel = f"{gimmal_prefix}{number}"
            name = f"{channel}*" if is_pattern else channel
            with client.subscribe(name, pattern=is_pattern) as subscription:
                assert other.publish(channel, number) == 1
                assert subscription.get(LONG_S) == gimmal.ChannelMessage(channel, number)


def test_asyncio_can_enter_subscribe_or_run_it_as_a_task(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=LONG_S) as client:
            async with client.subscribe(gimmal_prefix, type=int) as entered:
                assert await client.publish(gimmal_prefix, 1) == 1
                assert await entered.get(LONG_S) == gimmal.ChannelMessage(gimmal_prefix, 1)
            assert [event async for event in entered] == []  # it has ended

            cancelled = asyncio.create_task(client.subscribe(gimmal_prefix))
            cancelled.cancel()
            async with await asyncio.create_task(client.subscribe(gimmal_prefix)) as awaited:
                await client.publish(gimmal_prefix, 2)
                assert await awaited.get(LONG_S) == gimmal.ChannelMessage(gimmal_prefix, 2)
            assert cancelled.cancelled()

    asyncio.run(use())


@pytest.mark.slow
def test_the_same_for_asyncio(gimmal_cluster: LocalCluster, gimmal_prefix: str, full: bool) -> None:
    async def use() -> None:
        async with (
            gimmal_cluster.connect_async(timeout=LONG_S) as client,
            gimmal_cluster.connect_async(timeout=LONG_S) as other,
        ):

            async def join(number: int) -> None:
                channel = f"{gimmal_prefix}{number}"
                async with await client.subscribe(channel) as subscription:
                    assert await other.publish(channel, number) == 1
                    assert await subscription.get(LONG_S) == gimmal.ChannelMessage(channel, number)

            for begin in range(0, 1_000 if full else 200, 50):
                await asyncio.gather(*(join(number) for number in range(begin, begin + 50)))

    asyncio.run(use())


# -- in order, and all of them --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_20_subscribers_get_every_message_in_order(
    gimmal_cluster: LocalCluster, gimmal_prefix: str, db: gimmal.Client, full: bool
) -> None:
    count = 100_000 if full else 5_000
    with ExitStack() as stack:
        started = [
            stack.enter_context(listening(gimmal_cluster.seeds, gimmal_prefix, count, SUBSCRIBERS // PROCESSES))
            for _ in range(PROCESSES)
        ]
        for first in range(0, count, BATCH):
            assert db.publish_many(gimmal_prefix, range(first, first + BATCH)) == SUBSCRIBERS
        for process in started:
            assert accounts_of(process) == [[[0, count - 1]]] * (SUBSCRIBERS // PROCESSES)


# -- numbers of receivers -------------------------------------------------------------------------------------------


def test_publish_counts_those_who_listen_now(db: gimmal.Client, other: gimmal.Client, gimmal_prefix: str) -> None:
    channel = f"{gimmal_prefix}news"
    assert db.publish(channel, "nobody") == 0
    first, second = db.subscribe(channel), db.subscribe(channel)
    with other.subscribe(f"{gimmal_prefix}n?ws", pattern=True) as third:
        assert db.publish(channel, "three") == 3
        second.unsubscribe()
        wait_until(lambda: db.publish(channel, "two") == 2, "the node knows of the end of a subscription")
        assert first.get(LONG_S) == third.get(LONG_S) == gimmal.ChannelMessage(channel, "three")
    other.close()
    wait_until(lambda: db.publish(channel, "one") == 1, "the node knows of the end of a client")
    first.unsubscribe()
    wait_until(lambda: db.publish(channel, "nobody") == 0, "the node knows that nobody is left")


# -- what cannot be -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["", "x" * (limits.CHANNEL_BYTES_MAX + 1), b""])
def test_a_channel_has_a_name_that_is_not_too_long(db: gimmal.Client, name: str | bytes) -> None:
    for call in (db.subscribe, lambda name: db.publish(name, 1), lambda name: db.subscribe(name, pattern=True)):
        with pytest.raises(InvalidArgument, match="a channel name"):
            call(name)


def test_names_and_payloads_may_be_as_long_as_is_promised(db: gimmal.Client, gimmal_prefix: str) -> None:
    name = gimmal_prefix + "x" * (limits.CHANNEL_BYTES_MAX - len(gimmal_prefix))
    largest = bytes(limits.VALUE_BYTES_MAX - 5)  # and msgpack's header
    with db.subscribe(name) as subscription:
        with pytest.raises(TooLarge):
            db.publish(name, largest + b"x")
        assert db.publish(name, largest) == 1
        assert subscription.get(LONG_S) == gimmal.ChannelMessage(name, largest)


# -- callbacks that fail --------------------------------------------------------------------------------------------


def fail_at_some(heard: list[Any]) -> Callable[[Any], None]:
    """Return a callback that notes each payload, and then raises or wants to end the program at some."""

    def callback(payload: Any) -> None:
        heard.append(payload)
        if payload % 3 == 0:
            raise ValueError(payload)
        if payload % 3 == 1:
            raise SystemExit(payload)

    return callback


def test_a_callback_may_fail_and_is_called_on(
    db: gimmal.Client, other: gimmal.Client, gimmal_prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    heard: list[int] = []
    well: list[int] = []
    with db.subscribe(gimmal_prefix, fail_at_some(heard)), db.subscribe(gimmal_prefix, well.append):
        for number in range(30):
            assert other.publish(gimmal_prefix, number) == 2
        wait_until(lambda: len(heard) == len(well) == 30, "all callbacks were called")
    assert heard == well == list(range(30))
    assert caplog.text.count(f"subscription to {gimmal_prefix!r}: callback failed") == 20


def test_the_same_with_a_task(
    gimmal_cluster: LocalCluster, gimmal_prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    heard: list[int] = []
    is_all = asyncio.Event()

    async def callback(payload: int) -> None:
        heard.append(payload)
        if len(heard) == 30:
            is_all.set()
        if payload % 3 == 0:
            raise ValueError(payload)

    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=LONG_S) as client:
            await client.subscribe(gimmal_prefix, callback)
            for number in range(30):
                assert await client.publish(gimmal_prefix, number) == 1
            async with asyncio.timeout(LONG_S):
                await is_all.wait()

    asyncio.run(use())
    assert heard == list(range(30))
    assert caplog.text.count(f"subscription to {gimmal_prefix!r}: callback failed") == 10
