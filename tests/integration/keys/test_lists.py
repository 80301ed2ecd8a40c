"""Pops of both clients on real nodes: no item is lost when a client closes, or a call is cancelled or times out."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import gimmal
from gimmal import Client, ClientClosed, OperationTimeout
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

ITEMS = list(range(1_000))


def pop_until_closed(db: Client, key: str, popped: list[int]) -> None:
    with suppress(ClientClosed):
        while found := db.blpop(key):
            popped.append(found[1])


def test_a_client_that_is_closed_during_pops_of_its_threads_loses_no_item(gimmal_cluster: LocalCluster) -> None:
    key, popped = "closed during pops", list[int]()
    with gimmal_cluster.connect(timeout=PATIENCE_S) as other, ThreadPoolExecutor(4) as pool:
        other.rpush(key, *ITEMS)
        with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
            workers = [pool.submit(pop_until_closed, db, key, popped) for _ in range(4)]
            wait_until(lambda: bool(popped), "the workers pop")
        assert [worker.result() for worker in workers] == [None] * 4
        assert sorted(popped + (other.lpop(key, len(ITEMS)) or [])) == ITEMS


@pytest.mark.parametrize("cancels", [False, True])
def test_a_client_that_is_closed_during_pops_of_its_tasks_loses_no_item(
    gimmal_cluster: LocalCluster, cancels: bool
) -> None:
    key = f"closed during pops: {cancels}"

    async def close_during_pops() -> list[int]:
        async with gimmal.connect_async(gimmal_cluster.seeds, timeout=PATIENCE_S) as db:
            await db.rpush(key, *range(8))
            tasks = [asyncio.create_task(db.lpop(key)) for _ in range(8)]
            for _ in range(3):
                await asyncio.sleep(0)  # the pops are sent
            for task in tasks if cancels else ():
                task.cancel()
        return [item for item in await asyncio.gather(*tasks, return_exceptions=True) if isinstance(item, int)]

    popped = asyncio.run(close_during_pops())
    with gimmal_cluster.connect(timeout=PATIENCE_S) as other:
        assert sorted(popped + (other.lpop(key, 8) or [])) == list(range(8))


@pytest.mark.slow
def test_an_idle_client_puts_back_the_item_of_a_pop_that_has_timed_out() -> None:
    with (
        LocalCluster(1, partitions=4) as cluster,
        cluster.connect(timeout=PATIENCE_S) as db,
        cluster.connect(timeout=PATIENCE_S) as other,
    ):
        db.rpush("k", 1, 2)
        before = next(other.watch("k", timeout=0)).version
        cluster.pause("n1")
        with pytest.raises(OperationTimeout, match="puts the items back"):
            db.lpop("k", timeout=0.3)
        cluster.resume("n1")
        next(other.watch("k", after=before, timeout=PATIENCE_S))
        wait_until(lambda: other.lrange("k", 0, -1) == [1, 2], "the item is back")
