"""Both clients while nodes that lead what they write to die, hang and come back: all goes on, and counts exactly."""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from gimmal.hashing import key_slot, partition_of
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until
from tests.slow import slow_after

LONG_S = 60.0
PARTITIONS = 16


@pytest.fixture
def trio() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=3, partitions=PARTITIONS) as cluster:
        yield cluster


@pytest.mark.quick
@pytest.mark.parametrize("fault", slow_after(1, ["kill", "pause"]))
def test_threads_go_on_counting_when_a_leader_is_gone(trio: LocalCluster, fault: str) -> None:
    keys = [f"key{i}" for i in range(12)]
    acknowledged = dict.fromkeys(keys, 0)
    enough = threading.Event()

    with trio.connect(timeout=LONG_S) as db, ThreadPoolExecutor(4) as pool:

        def work(number: int) -> None:
            mine = keys[number::4]  # each key is one thread's
            last = dict.fromkeys(mine, 0)
            while not enough.is_set() or min(last.values()) < 3:
                for key in mine:
                    count = db.incr(key)
                    assert count == last[key] + 1, key
                    last[key] = count
                    acknowledged[key] += 1

        workers = [pool.submit(work, number) for number in range(4)]
        wait_until(lambda: min(acknowledged.values()) >= 3, "all count")
        victim = trio.leader_of(keys[0])
        getattr(trio, fault)(victim)
        before = dict(acknowledged)
        try:
            wait_until(lambda: min(acknowledged[key] - before[key] for key in keys) >= 3, "all count again")
        finally:
            enough.set()
        for worker in workers:
            worker.result(LONG_S)
        counters = db.counters()
        trio.resume(victim) if fault == "pause" else trio.restart(victim)
    assert counters["sessions_opened"] == len({partition_of(key_slot(key.encode()), PARTITIONS) for key in keys})
    assert "sessions_expired" not in counters
    with trio.connect(timeout=LONG_S) as db:
        assert db.get_many(keys) == acknowledged


@pytest.mark.slow
def test_a_failover_leaves_a_line_in_the_log(trio: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    with trio.connect(timeout=LONG_S) as db, caplog.at_level("INFO", "gimmal.client"):
        leader = trio.leader_of("key")
        trio.kill(leader)
        db.set("key", 1)
    (line,) = [one for one in caplog.messages if f"node {leader} is down" in one]
    assert f"{trio.leader_of('key')} takes over" in line


class Interrupted(Exception):
    """What a signal handler raises, as that of Ctrl-C does."""


def interrupt(*_: object) -> None:
    raise Interrupted


@pytest.mark.slow
def test_a_write_that_was_given_up_does_not_replace_a_later_one(trio: LocalCluster) -> None:
    """While both followers hang, the leader refuses the write, and the client would retry it later."""
    leader = trio.leader_of("key")
    followers = [name for name in trio.addresses if name != leader]

    def has_in_flight(db: Any) -> bool:
        return bool(db._network_client.core.has_in_flight())

    def when_refused(db: Any, give_up: Callable[[], None]) -> None:
        pending = db._network_client.core._pending_operations
        wait_until(lambda: pending._retry_heap, "the write waits for another attempt")
        for name in followers:
            trio.resume(name)
        give_up()

    async def cancel() -> None:
        async with trio.connect_async(timeout=LONG_S) as db:
            await db.set("key", "first")
            for name in followers:
                trio.pause(name)
            old = asyncio.create_task(db.set("key", "old"))
            await asyncio.to_thread(when_refused, db, lambda: None)
            old.cancel()
            with pytest.raises(asyncio.CancelledError):
                await old
            assert await db.set("key", "new")
            assert not has_in_flight(db), "nothing that could replace it"
            assert await db.get("key") == "new"

    asyncio.run(cancel())
    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with trio.connect(timeout=LONG_S) as db, ThreadPoolExecutor(1) as pool:
            assert db.set("key", "first")
            for name in followers:
                trio.pause(name)
            main = threading.get_ident()
            helper = pool.submit(when_refused, db, lambda: signal.pthread_kill(main, signal.SIGUSR1))
            with pytest.raises(Interrupted):
                db.set("key", "old")
            helper.result(LONG_S)
            assert db.set("key", "new")
            assert not has_in_flight(db)
            assert db.get("key") == "new"
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.slow
def test_any_copy_answers_while_there_is_no_leader(trio: LocalCluster) -> None:
    keys = [f"key{i}" for i in range(100)]
    with trio.connect(timeout=LONG_S) as db:
        db.set_many(dict.fromkeys(keys, 1))
        wait_until(
            lambda: all(db.get_many(keys, consistency="any") == dict.fromkeys(keys, 1) for _ in range(6)),
            "all copies know what was written",
        )
        trio.kill("n2")
        trio.kill("n3")  # with one of three copies nothing can be written, and nobody can say that it is the newest
        for key in keys:
            assert db.get(key, consistency="any", timeout=5.0) == 1
        assert db.get_many(keys, consistency="any") == dict.fromkeys(keys, 1)
        assert db.exists(keys[0], consistency="any")
        assert db.ttl(keys[0], consistency="any") == -1
