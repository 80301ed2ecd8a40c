"""Keys under a prefix: counted, deleted and found inside the nodes; and values that one client takes."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import gimmal
from gimmal.cli import main
from gimmal.testing import LocalCluster


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Client]:
    with gimmal_cluster.connect(timeout=60.0) as client:
        yield client


def test_keys_are_counted_and_deleted_by_their_prefix(db: gimmal.Client, gimmal_prefix: str) -> None:
    mapping = {f"{gimmal_prefix}{i}": i for i in range(5_000)}
    one_partition = {f"{gimmal_prefix}{{tag}}{i}": i for i in range(6_000)}
    db.set_many(mapping)
    db.set_many(one_partition)
    assert db.count(gimmal_prefix) == 11_000
    assert db.count(f"{gimmal_prefix}{{") == 6_000
    assert db.count(gimmal_prefix.encode() + b"{") == 6_000
    assert db.count() >= 11_000
    assert db.delete_prefix(f"{gimmal_prefix}{{") == 6_000
    assert set(db.scan(gimmal_prefix)) == set(mapping)
    assert db.delete_prefix(gimmal_prefix) == 5_000
    assert db.delete_prefix(gimmal_prefix) == db.count(gimmal_prefix) == 0


def test_an_async_client_has_the_same(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as db:
            await db.set_many({f"{gimmal_prefix}{i}": i for i in range(100)})
            assert await db.count(gimmal_prefix) == 100
            assert await db.pop(f"{gimmal_prefix}7") == 7
            assert await db.delete_prefix(gimmal_prefix) == 99
            assert [key async for key in db.scan(gimmal_prefix)] == []

    asyncio.run(use())


def test_one_client_gets_what_many_pop(db: gimmal.Client, gimmal_prefix: str) -> None:
    with ThreadPoolExecutor(8) as pool:
        for number in range(20):
            db.set(f"{gimmal_prefix}job", number)
            taken = list(pool.map(lambda _: db.pop(f"{gimmal_prefix}job"), range(8)))
            assert sorted(taken, key=repr) == [number, *[None] * 7]


def test_the_command_line_has_the_same(
    gimmal_cluster: LocalCluster,
    gimmal_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("GIMMAL_URL", gimmal_cluster.seeds)
    for words, printed in (
        (("incr", f"{gimmal_prefix}a", "--ttl", "600"), "1"),
        (("count", gimmal_prefix), "1"),
        (("keys", f"{gimmal_prefix}*"), f"{gimmal_prefix}a"),
        (("incr", f"{gimmal_prefix}bc"), "1"),
        (("keys", f"{gimmal_prefix}[a-b]"), f"{gimmal_prefix}a"),
        (("keys", f"{gimmal_prefix}?c", "--json"), f'{{"key": "{gimmal_prefix}bc"}}'),
        (("del", f"{gimmal_prefix}bc"), "1"),
        (("del", "--prefix", gimmal_prefix), "1"),
        (("count", gimmal_prefix), "0"),
    ):
        assert main((*words, "--timeout", "60")) == 0
        assert capsys.readouterr().out == f"{printed}\n"
    assert main(("del", "--prefix", "")) == 2
    assert "would delete all keys" in capsys.readouterr().err
