"""Watches of both clients and of the command line, also while the leader of the key fails."""

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from gimmal import Client, InvalidArgument, NoRoute, OperationTimeout
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell
from tests.integration.waiting import PATIENCE_S, wait_until, watches_waiting


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[Client]:
    with gimmal_cluster.connect(timeout=60.0) as client:
        yield client


def test_a_watch_has_the_present_state_and_then_the_latest(db: Client, key: str) -> None:
    changes = db.watch(key)
    assert next(changes) == (None, 0)
    db.set(key, "skipped")
    db.set(key, None)
    assert next(changes) == db.get_versioned(key)
    db.expire(key, 0.05)
    assert next(changes) == (None, 0)


def test_a_watch_ends_after_its_timeout(db: Client, key: str) -> None:
    assert list(db.watch(key, timeout=0)) == [(None, 0)]
    assert list(db.watch(key, after=0, timeout=0.05)) == []
    assert db.watch_any({key: 0, "other": 0}, timeout=0) == {}


def test_a_write_to_a_hash_wakes_a_watcher(gimmal_cluster: LocalCluster, db: Client, key: str) -> None:
    db.hset(key, "debug", False)
    changes = db.watch(key, timeout=PATIENCE_S)
    first = next(changes)
    with ThreadPoolExecutor(1) as pool:
        seen = pool.submit(next, changes)
        wait_until(lambda: watches_waiting(gimmal_cluster) == 1, "the watch waits")
        db.hset(key, "debug", True)
        assert (seen.result().value, seen.result().version > first.version) == (None, True)


def test_bad_arguments_are_refused_by_the_call(db: Client, key: str) -> None:
    for call in (lambda: db.watch(""), lambda: db.watch(key, after=-1), lambda: db.watch_any({})):
        with pytest.raises(InvalidArgument):
            call()


def test_requests_that_are_given_up_end_at_their_leaders(gimmal_cluster: LocalCluster, key: str) -> None:
    async def until_waiting(count: int) -> None:
        await asyncio.to_thread(wait_until, lambda: watches_waiting(gimmal_cluster) == count, f"{count} watches wait")

    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as db:
            after = {f"{key}{number}": 0 for number in range(8)}
            first = asyncio.create_task(db.watch_any(after))
            await until_waiting(8)
            await db.set(f"{key}5", 5)
            assert {name: change.value for name, change in (await first).items()} == {f"{key}5": 5}
            await until_waiting(0)
            cancelled = asyncio.ensure_future(anext(db.watch(key, after=0)))
            await until_waiting(1)
            cancelled.cancel()
            await until_waiting(0)

    asyncio.run(use())


def test_the_command_prints_states(gimmal: Shell, db: Client, key: str) -> None:
    assert gimmal("watch", key, "-n", "1") == (0, "0  (no key)\n", "")
    assert gimmal("watch", key, "-n", "1", "--after", "0", "--wait", "0") == (1, "", "")
    db.set(key, [1])
    _, found = gimmal.json("get", key)
    assert gimmal.json("watch", key, "-n", "1") == (0, found)
    assert gimmal("watch", key, "--wait", "0") == (0, f"{found['version']}  [1]\n", "")


@pytest.mark.slow
def test_a_write_is_seen_after_each_failure_of_the_leader(
    directories: Path, report: Callable[[str], None], full: bool
) -> None:
    with LocalCluster(nodes=3) as cluster, cluster.connect() as watcher, ThreadPoolExecutor(1) as pool:
        changes = watcher.watch("config", after=0, timeout=100)
        for fail, repair in (
            (cluster.kill, cluster.start),
            (cluster.stop, cluster.start),
            (cluster.pause, cluster.resume),
        ):
            seen, leader = pool.submit(next, changes), cluster.leader_of("config")
            wait_until(lambda: watches_waiting(cluster) == 1, "the watch waits")
            others = [address for name, address in cluster.addresses.items() if name != leader]
            with Client(others, timeout=PATIENCE_S) as writer:
                fail(leader)
                failed_at = time.monotonic()
                writer.set("config", fail.__name__)
            assert seen.result(PATIENCE_S).value == fail.__name__
            took_s = time.monotonic() - failed_at
            report(f"watch: the write after `{fail.__name__}` of the leader was seen after {took_s:.1f} s")
            assert not full or took_s < 7
            repair(leader)
            cluster.wait_healthy()


def impatient_client(cluster: LocalCluster) -> Client:
    """Return a client with a timeout of 0.5 s. A busy node may need longer for the first reply."""
    clients: list[Client] = []

    def connects() -> bool:
        with suppress(NoRoute):
            clients.append(cluster.connect(timeout=0.5))
        return bool(clients)

    wait_until(connects, "the client has connected")
    return clients[0]


@pytest.mark.slow
def test_a_watch_outlasts_an_outage_and_reports_one_at_its_end(directories: Path) -> None:
    with LocalCluster(nodes=1) as cluster, impatient_client(cluster) as db, ThreadPoolExecutor(1) as pool:
        (name,) = cluster.addresses
        cluster.kill(name)
        seen = pool.submit(next, db.watch("config", timeout=100))
        with pytest.raises((NoRoute, OperationTimeout)):
            next(db.watch("config", timeout=1))
        cluster.start(name)
        assert seen.result(PATIENCE_S) == (None, 0)
