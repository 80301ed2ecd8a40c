"""An iteration continues after its caller has given up waiting for one step."""

import asyncio
import time

import pytest

from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S


def test_a_watch_survives_a_timeout_of_asyncio(gimmal_cluster: LocalCluster) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=PATIENCE_S) as db:
            changes = db.watch("interrupted", after=0)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.01)
            await db.set("interrupted", 1)
            assert (await anext(changes)).value == 1

    asyncio.run(use())


@pytest.mark.parametrize("method", ["scan", "sscan_iter"])
def test_a_scan_loses_nothing_whenever_a_step_is_cancelled(gimmal_cluster: LocalCluster, method: str) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=PATIENCE_S) as db:
            names = ["cancelled:a", "cancelled:b"]
            await db.set_many(dict.fromkeys(names, 1))
            await db.sadd("cancelled", *names)
            for turns in range(1, 12):
                scan = db.scan("cancelled:") if method == "scan" else db.sscan_iter("cancelled")
                step = asyncio.ensure_future(anext(scan))
                for _ in range(turns):
                    time.sleep(0.005)  # so that one of the cancellations comes just after the reply
                    await asyncio.sleep(0)
                step.cancel()
                await asyncio.wait([step])
                first = [] if step.cancelled() else [step.result()]
                assert sorted(first + [name async for name in scan]) == names

    asyncio.run(use())


def test_two_tasks_cannot_fetch_the_same_page(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=PATIENCE_S) as db:
            changes = db.watch(gimmal_prefix)
            outcomes = await asyncio.gather(anext(changes), anext(changes), return_exceptions=True)
            assert isinstance(outcomes[1], RuntimeError)

    asyncio.run(use())
