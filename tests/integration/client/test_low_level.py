"""The lower interface follows its client through connecting, a fork and closing."""

import asyncio
import os

import pytest

from gimmal import ClientClosed
from gimmal.client.low_level import AsyncLowLevelClient, LowLevelClient
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_wrapper_uses_the_present_connection_of_its_client() -> None:
    async def read_with_an_early_wrapper() -> object:
        db = cluster.connect_async(timeout=PATIENCE_S)
        early = AsyncLowLevelClient(db)
        async with db:
            return await early.run(early.commands.get("key", None, "linearizable"), None)

    with LocalCluster(1, partitions=4) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        db.set("key", 1)
        low_level = LowLevelClient(db)
        core, deliveries = low_level.core, low_level.deliveries
        if not (child := os.fork()):
            is_right = False
            try:
                is_new = low_level.core is not core and low_level.deliveries is not deliveries
                is_right = is_new and low_level.run(low_level.commands.get("key", None, "linearizable"), None) == 1
            finally:
                os._exit(0 if is_right else 1)
        assert os.waitpid(child, 0) == (child, 0)
        assert asyncio.run(read_with_an_early_wrapper()) == 1
    with pytest.raises(ClientClosed):
        _ = low_level.core
