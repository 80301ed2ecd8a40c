"""A client opens no further connection to a node that is slow to complete its handshake."""

import asyncio
from typing import Any

import pytest

import gimmal
from gimmal.client.net import seeds
from gimmal.testing import LocalCluster
from tests.integration.client.test_seeds import load_balancer, port_of
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.slow

SLOW_S = 3.5


def test_clients_wait_for_their_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seeds, "SEED_HANGS_AFTER_S", PATIENCE_S)  # a search for another process has tests of its own
    opened: list[int] = []
    with LocalCluster(nodes=1, partitions=4, auth=True) as cluster:
        options: dict[str, Any] = {"key_file": cluster._key, "timeout": PATIENCE_S}

        async def use(seed: str) -> None:
            async def connect() -> None:
                async with gimmal.connect_async(seed, **options):
                    pass

            connects = asyncio.gather(connect(), asyncio.to_thread(lambda: gimmal.connect(seed, **options).close()))
            await asyncio.sleep(SLOW_S)
            cluster.resume("n1")
            await connects

        cluster.pause("n1")
        with load_balancer(port_of(cluster.addresses["n1"]), opened=opened) as seed:
            asyncio.run(use(seed))
    assert len(opened) == 2
