"""Locks between threads, tasks and clients, and what is left of them when a lease has ended."""

import asyncio
import contextlib
import multiprocessing
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import gimmal
from gimmal.client.keys.claims import free_all
from gimmal.errors import LockNotAvailable, StaleLease
from gimmal.store.keys import GET
from gimmal.system.calls import CLOCK_WITH_SLEEP
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Client]:
    with gimmal_cluster.connect(timeout=60.0) as client:
        yield client


def test_threads_share_a_lock_and_count_without_a_loss(db: gimmal.Client, gimmal_prefix: str) -> None:
    lock, tokens = db.lock(gimmal_prefix), []

    def work(_: int) -> None:
        with lock:
            tokens.append(lock.token)
            db.set(gimmal_prefix, db.get(gimmal_prefix, 0) + 1)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(40)))
    assert db.get(gimmal_prefix) == 40
    assert tokens == sorted(set(tokens)), "each holder has a higher token than all before"
    assert not db.exists(f"lock:{gimmal_prefix}")


def test_tasks_share_a_lock(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    async def use() -> int:
        async with gimmal_cluster.connect_async(timeout=60.0) as db:
            lock = db.lock(gimmal_prefix)

            async def work() -> None:
                async with lock:
                    await db.set(gimmal_prefix, await db.get(gimmal_prefix, 0) + 1)

            await asyncio.gather(*(work() for _ in range(20)))
            assert not await db.exists(f"lock:{gimmal_prefix}")
            count: int = await db.get(gimmal_prefix)
            return count

    assert asyncio.run(use()) == 20


def test_a_failed_acquire_in_wait_for_gives_no_right_to_the_lock(gimmal_cluster: LocalCluster, gimmal_prefix: str):
    """Python 3.11 runs it in another task, with a copy of the context."""

    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as db:
            lock = db.lock(gimmal_prefix)

            async def lose(attempt) -> None:
                with contextlib.suppress(TimeoutError):
                    assert not await attempt()
                for call in (lock.release, lock.extend):
                    with pytest.raises(StaleLease):
                        await call()

            assert await asyncio.wait_for(lock.acquire(), 60)
            await asyncio.create_task(lose(lambda: asyncio.wait_for(lock.acquire(), 0.01)))
            await asyncio.create_task(lose(lambda: asyncio.wait_for(lock.acquire(timeout=0), 60)))
            assert not await asyncio.wait_for(lock.acquire(timeout=0), 60), "the holder's own failure changes nothing"
            await lock.release()

    asyncio.run(use())


def test_a_cancelled_acquire_leaves_no_lock(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as db:
            lock = db.lock(gimmal_prefix, lease=3_600, timeout=60)
            for turns in range(1, 6):
                async with lock:
                    pass
                task = asyncio.create_task(lock.acquire())
                for _ in range(turns):
                    await asyncio.sleep(0)
                if not task.cancel():
                    await lock.release()
                await asyncio.wait([task])
            assert await lock.acquire()

    asyncio.run(use())


def test_a_lock_that_others_hold_is_not_available(db: gimmal.Client, gimmal_prefix: str) -> None:
    with db.lock(gimmal_prefix) as held:
        assert db.ttl(f"lock:{gimmal_prefix}") > 25
        held.extend(100)
        assert db.ttl(f"lock:{gimmal_prefix}") > 95
        other = db.lock(gimmal_prefix, timeout=0)
        assert not other.acquire()
        with pytest.raises(LockNotAvailable, match="others hold it"), other:
            pass
        for call in (other.release, other.extend, lambda: other.token):
            with pytest.raises(StaleLease, match="not held here"):
                call()
    assert other.acquire()
    other.release()


def test_a_lock_is_released_where_another_task_has_acquired_it(
    gimmal_cluster: LocalCluster, gimmal_prefix: str
) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as db:
            lock = db.lock(gimmal_prefix)
            for _ in range(2):
                assert await asyncio.create_task(lock.acquire())  # as `asyncio.wait_for` does in Python 3.11
                await lock.extend()
                await lock.release()
                assert not await db.exists(f"lock:{gimmal_prefix}")

    asyncio.run(use())


def test_nobody_releases_the_lock_of_the_next_holder_of_an_object(db: gimmal.Client, gimmal_prefix: str) -> None:
    lock = db.lock(gimmal_prefix)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            pool.submit(lock.acquire).result()
            db.delete(f"lock:{gimmal_prefix}")  # as the end of the lease
        pool.submit(lock.acquire).result()
        with pytest.raises(StaleLease, match="not held here"):  # the one who has lost it continues in another thread
            lock.release()
        pool.submit(lock.release).result()


def test_the_end_of_a_lease_is_an_error_and_the_next_holder_keeps_the_lock(
    db: gimmal.Client, gimmal_prefix: str
) -> None:
    first, second = db.lock(gimmal_prefix, lease=0.05), db.lock(gimmal_prefix)
    is_over = threading.Event()

    def succeed() -> None:
        with second:
            is_over.wait(60)

    with ThreadPoolExecutor(1) as pool:
        first.acquire()
        successor = pool.submit(succeed)
        wait_until(lambda: db.ttl(f"lock:{gimmal_prefix}") > 1, "the second holder")
        with pytest.raises(StaleLease, match="expired"):
            first.extend()
        with pytest.raises(StaleLease, match="expired"):
            first.release()
        assert db.exists(f"lock:{gimmal_prefix}")
        is_over.set()
        successor.result()


def test_the_error_of_the_block_comes_first(db: gimmal.Client, gimmal_prefix: str) -> None:
    with pytest.raises(ZeroDivisionError), db.lock(gimmal_prefix):
        assert 1 / db.delete(f"lock:{gimmal_prefix}") / 0
    with pytest.raises(StaleLease), db.lock(gimmal_prefix):
        db.delete(f"lock:{gimmal_prefix}")


def renewed_again(db, key):
    assert db.expire(key, 20)
    wait_until(lambda: db.ttl(key) > 20, "the lease is renewed")


@pytest.fixture
def _quick_renewals(monkeypatch):
    monkeypatch.setattr("gimmal.client.keys.leases._RENEWALS_PER_LEASE", 1_000)


@pytest.mark.usefixtures("_quick_renewals")
def test_a_lock_is_renewed_unless_it_has_a_fixed_lease(db, gimmal_prefix):
    with db.lock(f"{gimmal_prefix}fixed", lease=30), db.lock(gimmal_prefix) as lock:
        assert db.expire(f"lock:{gimmal_prefix}fixed", 20)
        renewed_again(db, f"lock:{gimmal_prefix}")
        renewed_again(db, f"lock:{gimmal_prefix}")
        assert lock.is_held
        assert db.ttl(f"lock:{gimmal_prefix}fixed") <= 20
    assert not lock.is_held


@pytest.mark.usefixtures("_quick_renewals")
def test_the_holder_of_an_asyncio_lock_learns_of_its_loss(gimmal_cluster, db, gimmal_prefix):
    async def hold():
        async with gimmal_cluster.connect_async(timeout=60.0) as client:
            lock = client.lock(gimmal_prefix, lease=40, renew=True)
            assert await lock.acquire()
            await asyncio.to_thread(renewed_again, db, f"lock:{gimmal_prefix}")
            assert lock.is_held
            db.delete(f"lock:{gimmal_prefix}")
            await asyncio.to_thread(wait_until, lambda: not lock.is_held, "the holder knows")
            with pytest.raises(StaleLease):
                await lock.release()

    asyncio.run(hold())


def test_a_caller_that_was_refused_cannot_act_for_the_holder(db, gimmal_prefix):
    def intrude():
        assert not lock.acquire(timeout=0)
        assert not lock.is_held
        for act in (lock.release, lock.extend):
            with pytest.raises(StaleLease):
                act()

    with db.lock(gimmal_prefix) as lock, ThreadPoolExecutor(1) as pool:
        pool.submit(intrude).result()
        assert db.exists(f"lock:{gimmal_prefix}")


@pytest.mark.usefixtures("_quick_renewals")
def test_a_lock_works_while_no_thread_can_start(gimmal_cluster, gimmal_prefix, caplog):
    with gimmal_cluster.connect() as db:
        lock = db.lock(gimmal_prefix)
        with mock.patch("threading.Thread.start", side_effect=RuntimeError("can't start new thread")):
            assert lock.acquire()
        assert "is not renewed: can't start new thread" in caplog.text
        with db.lock(f"{gimmal_prefix}next"):
            renewed_again(db, f"lock:{gimmal_prefix}")
        lock.release()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has only one clock")
def test_a_lock_is_not_held_for_certain_after_the_machine_has_slept(db, gimmal_prefix):
    with db.lock(gimmal_prefix, lease=30) as lock:
        assert lock.is_held
        with mock.patch("time.clock_gettime", return_value=time.clock_gettime(CLOCK_WITH_SLEEP) + 30):
            assert not lock.is_held


def test_a_holder_that_would_wait_for_itself_gets_an_error(gimmal_cluster, db, gimmal_prefix):
    with db.lock(gimmal_prefix) as lock, gimmal_cluster.connect() as other:
        for number in range(40):
            with db.lock(f"{gimmal_prefix}{number}"):
                pass
        for again in (lock, db.lock(gimmal_prefix, lease=5), other.lock(gimmal_prefix)):
            with pytest.raises(gimmal.InvalidArgument, match="holds it already"), again:
                pass
            assert not again.acquire(timeout=0.01)
        assert lock.is_held


def test_the_errors_about_a_thread_of_a_pool_name_to_thread(db, gimmal_prefix):
    lock = db.lock(gimmal_prefix)
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        assert first.submit(lock.acquire).result()
        with pytest.raises(gimmal.InvalidArgument, match=r"holds it already.*asyncio\.to_thread"):
            first.submit(db.lock(gimmal_prefix).acquire).result()
        assert not second.submit(lock.acquire, 0).result()
        with pytest.raises(StaleLease, match=r"not held here.*asyncio\.to_thread"):
            second.submit(lock.release).result()


@pytest.fixture(params=["threads", "asyncio"])
def connect(request):
    """Return a function that connects a client of each kind, and returns it with what runs its calls."""
    with asyncio.Runner() as runner:

        async def connected(seeds, **options):
            return await gimmal.connect_async(seeds, **options)

        def connect_async(seeds, **options):
            client = runner.run(connected(seeds, **options))
            return client, runner.run

        def connect_threads(seeds, **options):
            return gimmal.connect(seeds, **options), lambda result: result

        yield connect_threads if request.param == "threads" else connect_async


def test_close_releases_only_its_own_renewed_locks(gimmal_cluster, db, gimmal_prefix, connect):
    client, run = connect(gimmal_cluster.seeds, timeout=60)
    options = {"default": {}, "renewed": {"lease": 90, "renew": True}, "fixed": {"lease": 90}, "lost": {}}
    locks = {name: client.lock(gimmal_prefix + name, **given) for name, given in options.items()}
    assert all(run(lock.acquire()) for lock in locks.values())
    db.set(f"lock:{gimmal_prefix}lost", "the next holder")
    assert run(client.close())
    assert [name for name in locks if db.exists(f"lock:{gimmal_prefix}{name}")] == ["fixed", "lost"]
    assert [name for name, lock in locks.items() if lock.is_held] == ["fixed"]


@pytest.mark.slow
def test_close_releases_a_lock_before_its_local_store_exits(tmp_path, connect):
    for _ in range(2):
        client, run = connect(tmp_path.as_uri().replace("file:", "gimmal:"), timeout=60)
        assert run(client.lock("one instance").acquire(timeout=0))
        run(client.close())


@pytest.mark.slow
@pytest.mark.parametrize("limit", [None, 0])
def test_close_leaves_a_lock_to_its_lease_in_an_outage(connect, limit, caplog):
    with LocalCluster(1) as cluster:
        client, run = connect(cluster.seeds, timeout=60)
        lock = client.lock("report")
        assert run(lock.acquire())
    if limit is None:
        client._timeout = 0.2
    assert run(client.close(limit))
    assert not lock.is_held
    assert "locks may stay taken until their leases run out: 1" in caplog.text


def test_a_waiter_of_a_closing_client_does_not_take_the_released_lock(gimmal_cluster, db, gimmal_prefix):
    async def use():
        client = await gimmal_cluster.connect_async(timeout=60.0)
        assert await client.lock(gimmal_prefix).acquire()
        waiter = asyncio.create_task(client.lock(gimmal_prefix).acquire())
        assert not await client.lock(gimmal_prefix).acquire(timeout=0)

        def slowly(*arguments):  # as if another partition replied late
            yield from free_all(*arguments)
            while not waiter.done():
                yield client._commands.one((GET, b"any"))

        with mock.patch("gimmal.client.aio.client.free_all", slowly):
            await client.close()
        assert isinstance(waiter.exception(), gimmal.ClientClosed)

    asyncio.run(use())
    assert not db.exists(f"lock:{gimmal_prefix}")


@pytest.mark.slow
def test_close_leaves_the_lock_of_a_handler_that_still_runs(gimmal_cluster, db, gimmal_prefix):
    client, has_lock, may_end = gimmal_cluster.connect(timeout=60.0), threading.Event(), threading.Event()

    def handle(_):
        client.lock(gimmal_prefix).acquire()
        has_lock.set()
        may_end.wait(60)

    client.queue(gimmal_prefix).produce("job")
    client.queue(gimmal_prefix).start_consumer(handle)
    assert has_lock.wait(60)
    assert not client.close(0.05)
    assert db.exists(f"lock:{gimmal_prefix}")
    may_end.set()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("has_own", [False, True])
def test_close_in_a_forked_child_releases_no_lock_of_its_parent(db, gimmal_prefix, has_own):
    def close():
        assert not has_own or db.lock(f"{gimmal_prefix}child").acquire()
        db.close()

    with db.lock(gimmal_prefix):
        child = multiprocessing.get_context("fork").Process(target=close)
        child.start()
        child.join(60)
        assert child.exitcode == 0
        assert list(db.scan(f"lock:{gimmal_prefix}")) == [f"lock:{gimmal_prefix}"]


def test_a_holder_waits_if_its_lock_is_going_to_end_or_has_another_holder(db, gimmal_prefix):
    assert db.lock(gimmal_prefix, lease=0.2).acquire()
    assert db.lock(gimmal_prefix).acquire()
    db.set(f"lock:{gimmal_prefix}", "another holder", ttl=0.2)
    with db.lock(gimmal_prefix):
        pass


def test_other_tasks_wait_also_if_the_holder_has_created_them_or_they_share_its_thread(
    gimmal_cluster, db, gimmal_prefix
):
    async def use():
        async with gimmal_cluster.connect_async(timeout=60.0) as client:
            second = client.lock(gimmal_prefix)
            async with client.lock(gimmal_prefix):
                with pytest.raises(gimmal.InvalidArgument, match="holds it already"):
                    await client.lock(gimmal_prefix).acquire()
                waiter = asyncio.create_task(second.acquire())
                await asyncio.wait([waiter], timeout=0.2)
            assert await waiter
            await second.release()
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        first, second = db.lock(gimmal_prefix), db.lock(gimmal_prefix)
        assert await asyncio.to_thread(first.acquire)
        asyncio.get_running_loop().call_later(0.2, first.release)
        assert await asyncio.to_thread(second.acquire)

    asyncio.run(use())


def test_a_forked_child_does_not_hold_the_lock_of_its_parent_and_can_wait_for_it(db, gimmal_prefix):
    lock = db.lock(gimmal_prefix)
    assert lock.acquire()
    with mock.patch("gimmal.client.keys.leases.os", getpid=lambda: 1), mock.patch("gimmal.client.sync.lock.os"):
        assert not lock.is_held
        with pytest.raises(StaleLease, match="not held here"):
            lock.release()
        assert db.expire(f"lock:{gimmal_prefix}", 0.2)
        assert lock.acquire()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has only one clock")
def test_a_sleep_of_the_machine_counts_for_max_age(gimmal_cluster, db, gimmal_prefix):
    def read():
        return db.get(gimmal_prefix, max_age=500), cached()

    with gimmal_cluster.connect(timeout=60.0) as other:
        cached = db.cached(name=gimmal_prefix, max_age=500)(lambda: other.get(gimmal_prefix))
        other.set(gimmal_prefix, "old")
        assert read() == read() == ("old", "old")
        other.set(gimmal_prefix, "new")
        assert other.cached(name=gimmal_prefix)(lambda: None).invalidate()
        assert read() == ("old", "old")
        with mock.patch("time.clock_gettime", return_value=time.clock_gettime(CLOCK_WITH_SLEEP) + 600):
            assert read() == ("new", "new")
