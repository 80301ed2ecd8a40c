"""Channels whose node is killed, hangs or starts anew: subscriptions go on by themselves, and gaps are told of.

`--tries` says how often; `--full` also judges how long it took.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster
from tests.integration.channels.channel_load import load_on
from tests.integration.cluster.test_meta_group import told
from tests.integration.cluster.test_replicas import has_all_in_sync, has_balance
from tests.integration.waiting import wait_until

PARTITIONS = 64
ZMQ_QUEUE_DEFAULT = 1_000  # messages
RESUMES_WITHIN_S = 3.0
RETURNS_WITHIN_S = 5.0
COUNTED = ("received", "missed", "unknown")


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3, partitions=PARTITIONS) as started:
        yield started


@pytest.fixture
def tries(request: pytest.FixtureRequest) -> int:
    return int(request.config.getoption("--tries"))


def wait_until_whole(cluster: LocalCluster) -> None:
    cluster.wait_healthy()
    wait_until(lambda: has_all_in_sync(cluster), "all copies are in sync")
    wait_until(lambda: has_balance(cluster), "leaders have spread")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill -9", "SIGSTOP"])
def test_every_message_is_received_or_in_a_gap_whoever_dies_or_hangs(
    cluster: LocalCluster, fault: str, tries: int, report: Callable[[str], None], full: bool
) -> None:
    strike, undo = (cluster.kill, cluster.start) if fault == "kill -9" else (cluster.pause, cluster.resume)
    channels = [f"load:{number}" for number in range(6)]
    silences = []

    async def use() -> None:
        async with load_on(cluster, channels) as load:
            for number in range(tries):
                name = await asyncio.to_thread(cluster.leader_of, channels[number % len(channels)])
                began_at = time.monotonic()
                await asyncio.to_thread(strike, name)
                load.strike()
                silences.append(await load.heard_again_at() - began_at)
                await asyncio.to_thread(undo, name)
                await asyncio.to_thread(wait_until_whole, cluster)
        results = [ledger.check() for ledger in load.ledgers.values()]
        for result in results:
            result.raise_if_wrong()
        received, missed, unknown = (sum(getattr(each, what) for each in results) for what in COUNTED)
        report(
            f"\n  {fault} of a channel's owner to the next message for everybody: {told(silences)}; "
            f"{received:,} messages received, {missed:,} in gaps, and {unknown} gaps without a number"
        )

    asyncio.run(use())
    assert not full or max(silences) < RESUMES_WITHIN_S


@pytest.mark.alone
@pytest.mark.slow
def test_a_node_that_stops_and_returns_causes_no_gap(cluster: LocalCluster, tries: int) -> None:
    """It transfers its leaderships before it ends, and gets some of them back later."""
    channels = [f"load:{number}" for number in range(6)]

    async def use() -> None:
        async with load_on(cluster, channels) as load:
            for number in range(tries):
                name = await asyncio.to_thread(cluster.leader_of, channels[number % len(channels)])
                await asyncio.to_thread(cluster.stop, name)
                load.strike()
                await load.heard_again_at()
                await asyncio.to_thread(cluster.start, name)
                await asyncio.to_thread(wait_until_whole, cluster)
        results = [ledger.check() for ledger in load.ledgers.values()]
        for result in results:
            result.raise_if_wrong()
        assert [(result.missed, result.unknown) for result in results] == [(0, 0)] * len(results)

    asyncio.run(use())


@pytest.mark.slow
def test_many_channels_of_a_client_survive_restarts(
    cluster: LocalCluster, report: Callable[[str], None], full: bool
) -> None:
    """A third of the channels, with two topics each, is more than ZeroMQ would queue for one node by default."""
    count = 5_000 if full else 2 * ZMQ_QUEUE_DEFAULT
    names = [f"channel:{number}" for number in range(count)]
    heard = dict.fromkeys(names, -1)
    returns = []

    def hear(payload: list[Any]) -> None:
        name, number = payload
        heard[name] = number

    async def use() -> None:
        async with cluster.connect_async(timeout=60.0) as client, cluster.connect_async(timeout=60.0) as publisher:
            await asyncio.gather(*(client.subscribe(name, hear) for name in names))
            nodes = cluster.names if full else [await asyncio.to_thread(busiest, cluster, names)]

            async def publish(name: str, number: int) -> int:
                try:
                    return await publisher.publish(name, (name, number))
                except GimmalError:
                    return 0  # it was on its way when leaders changed

            async def all_hear(number: int) -> None:
                """Publish until everybody has heard of it, without a call of the subscriber."""
                while missing := [name for name in names if heard[name] < number]:
                    await asyncio.gather(*(publish(name, number) for name in missing))
                    await asyncio.sleep(0.1)

            await all_hear(0)
            for number, node in enumerate(nodes, 1):
                began_at = time.monotonic()
                await asyncio.to_thread(cluster.restart, node)
                await all_hear(2 * number - 1)
                returns.append(time.monotonic() - began_at)
                await asyncio.to_thread(wait_until_whole, cluster)
                await all_hear(2 * number)  # now from the node that is back
                receivers = await asyncio.gather(*(publish(name, 2 * number) for name in names))
                assert Counter(receivers) == {1: count}

    asyncio.run(use())
    report(f"\n  restart of a node until all {count:,} channels were heard again: {told(returns)}")
    assert not full or max(returns) < RETURNS_WITHIN_S


def busiest(cluster: LocalCluster, channels: list[str]) -> str:
    """Return the name of the node that leads most channels."""
    return Counter(map(cluster.leader_of, channels)).most_common(1)[0][0]
