"""One variable names the store for all clients."""

import asyncio

import pytest

import gimmal
from gimmal.testing import LocalCluster


def test_clients_without_an_address_read_the_environment(
    gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    async def increment() -> int:
        async with gimmal.connect_async() as db:
            return await db.incr(key)

    monkeypatch.delenv("GIMMAL_URL", raising=False)
    with pytest.raises(gimmal.ConfigError, match="set GIMMAL_URL"):
        gimmal.connect()
    monkeypatch.setenv("GIMMAL_URL", f"gimmal://{gimmal_cluster.seeds}/?timeout=60")
    with gimmal.connect() as db, gimmal.shared() as shared:
        assert [db.incr(key), shared.incr(key), asyncio.run(increment())] == [1, 2, 3]
