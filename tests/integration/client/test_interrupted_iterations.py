"""An iteration continues after its caller has given up waiting for one step."""

import asyncio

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
