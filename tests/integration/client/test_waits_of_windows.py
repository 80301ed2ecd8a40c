"""Both clients work with the ways in which they wait on Windows. This needs no Wine, unlike `tests/windows`."""

import asyncio
import select
from concurrent.futures import ThreadPoolExecutor

import pytest

from gimmal.client.low_level import AsyncLowLevelClient, LowLevelClient
from gimmal.client.sync import network
from gimmal.system import readers, waiting
from gimmal.testing import LocalCluster


@pytest.fixture(autouse=True)
def _as_on_windows(gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(select, "poll")
    monkeypatch.setattr(waiting, "IS_POSIX", False)
    monkeypatch.setattr(waiting, "WAIT_MAX_S", 0.001)
    monkeypatch.setattr(network, "WAIT_MAX_S", 0.001)
    monkeypatch.setattr(readers, "BaseProactorEventLoop", asyncio.SelectorEventLoop)


def test_threads_call_subscribe_and_read_directly(gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect() as db, db.subscribe(key) as news, ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda _: db.incr(key), range(40))) == list(range(1, 41))
        db.publish(key, "hello")
        assert news.get() == (key, "hello")
        while not LowLevelClient(db).direct_reads.answered:
            assert db.get(key) == 40


def test_tasks_call_subscribe_and_read_directly(gimmal_cluster: LocalCluster, key: str) -> None:
    async def main() -> None:
        vars(asyncio.get_running_loop()).update(add_reader=None, remove_reader=None)
        async with gimmal_cluster.connect_async() as db, db.subscribe(key) as news:
            assert sorted(await asyncio.gather(*(db.incr(key) for _ in range(40)))) == list(range(1, 41))
            await db.publish(key, "hello")
            assert await news.get() == (key, "hello")
            while not AsyncLowLevelClient(db).direct_reads.answered:
                assert await db.get(key) == 40

    asyncio.run(main())
