"""One variable names the store for all clients."""

import asyncio

import pytest

import gimmal
from gimmal import cli
from gimmal.testing import LocalCluster


@pytest.mark.parametrize("name", ["GIMMAL_URL", "GIMMAL_SEEDS"])
def test_clients_without_an_address_read_the_environment(
    gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    async def increment() -> int:
        async with gimmal.connect_async() as db:
            return await db.incr(name)

    for one in ("GIMMAL_URL", "GIMMAL_SEEDS"):
        monkeypatch.delenv(one, raising=False)
    with pytest.raises(gimmal.ConfigError, match="set GIMMAL_URL"):
        gimmal.connect()
    monkeypatch.setenv(name, f"gimmal://{gimmal_cluster.seeds}/?timeout=60")
    with gimmal.connect() as db, gimmal.shared() as shared:
        assert [db.incr(name), shared.incr(name), asyncio.run(increment())] == [1, 2, 3]


def test_two_variables_must_name_the_same_store(
    gimmal_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A script that sets GIMMAL_SEEDS must not write to another store."""
    write = ["set", "key", "value", "--timeout=60"]
    monkeypatch.setenv("GIMMAL_URL", f"gimmal://{gimmal_cluster.seeds}/")
    monkeypatch.setenv("GIMMAL_SEEDS", "127.0.0.1:1")
    with pytest.raises(gimmal.ConfigError, match="unset one"):
        gimmal.connect()
    assert cli.main(write) == 2
    assert "unset one" in capsys.readouterr().err
    assert cli.main([*write, "--seeds", f"gimmal://{gimmal_cluster.seeds}/"]) == 0
    monkeypatch.setenv("GIMMAL_SEEDS", gimmal_cluster.seeds)
    assert cli.main(write) == 0
