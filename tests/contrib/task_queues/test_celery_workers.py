"""Celery with worker processes and three nodes."""

import fnmatch
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from uuid import uuid4

import celery
import pytest
from celery.exceptions import ChordError, TaskRevokedError

import gimmal
from benchmarks.processes import start_child
from gimmal.testing import LocalCluster
from tests.contrib.task_queues import celery_app
from tests.integration.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=3, partitions=16) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def url(cluster: LocalCluster) -> Iterator[str]:
    url = f"gimmal://{cluster.seeds}/?timeout=20"
    with gimmal.shared(url):
        yield url


@pytest.fixture(scope="module")
def app(url: str) -> Iterator[Any]:
    """An application with a running worker."""
    with celery_app.make_app(url, celery_app.SHORT_LEASE_QUEUE) as app, worker(app, "--task-events"):
        yield app


@pytest.fixture
def own_app(url: str, name: str) -> Iterator[Any]:
    """An application without a worker."""
    with celery_app.make_app(url, name) as app:
        yield app


@contextmanager
def worker(app: Any, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    node = f"worker@{uuid4().hex}"
    arguments = app.conf.broker_url, app.conf.task_default_queue, f"--hostname={node}", *options
    with start_child([sys.executable, "-m", celery_app.__name__, *arguments]) as process:
        try:
            wait_until(lambda: bool(app.control.ping([node])), "the worker replies")
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_result_and_error(app: Any) -> None:
    assert app.tasks["add"].delay(2, 3).get(PATIENCE_S) == 5
    with pytest.raises(TypeError):
        app.tasks["add"].delay(2, "3").get(PATIENCE_S)


def test_retry(app: Any) -> None:
    assert app.tasks["retry_twice"].delay().get(PATIENCE_S) == 2


def test_group(app: Any) -> None:
    assert celery.group([app.tasks["add"].s(n, 0) for n in range(20)])().get(PATIENCE_S) == list(range(20))


def test_chain(app: Any) -> None:
    add = app.tasks["add"]
    assert (add.s(1, 2) | add.s(3) | add.s(4))().get(PATIENCE_S) == 10


def test_chord(app: Any) -> None:
    add, total = app.tasks["add"], app.tasks["total"]
    assert celery.chord([add.s(n, n) for n in range(20)], total.s())().get(PATIENCE_S) == 380
    with pytest.raises((ChordError, TypeError)):
        celery.chord([add.s(1, 1), add.s(1, "1")], total.s())().get(PATIENCE_S)


def test_countdown_and_task_longer_than_the_lease_run_once(app: Any, db: gimmal.Client, name: str) -> None:
    with db.lock(name):
        long = app.tasks["count"].delay(f"{name}:long", name)
        delayed = app.tasks["count"].apply_async([f"{name}:delayed"], countdown=2 * celery_app.LEASE_S)
        assert delayed.get(PATIENCE_S) == 1
    assert long.get(PATIENCE_S) == 1
    assert db.get(f"{name}:long") == db.get(f"{name}:delayed") == 1


def test_revoke_and_expiry(app: Any, db: gimmal.Client, name: str) -> None:
    app.control.revoke(name, reply=True, limit=1, timeout=PATIENCE_S)
    for options in {"task_id": name}, {"countdown": 0.2, "expires": 0.1}:
        with pytest.raises(TaskRevokedError):
            app.tasks["count"].apply_async([name], **options).get(PATIENCE_S)
    assert not db.exists(name)


def test_revoke_terminates_a_task_of_a_full_pool(app: Any, db: gimmal.Client, name: str) -> None:
    with db.lock(name):
        first, *others = (app.tasks["count"].delay(name, name) for _ in range(4))
        wait_until(lambda: db.get(name) == 2, "both processes are busy")
        first.revoke(terminate=True, signal="KILL")
        with pytest.raises(TaskRevokedError):
            first.get(PATIENCE_S)
        wait_until(lambda: db.get(name) == 3, "a new process takes the next task")
    assert all(result.get(PATIENCE_S) for result in others)
    assert db.get(name) == 4


def test_events_and_inspection_leave_no_queues(app: Any, db: gimmal.Client) -> None:
    events: list[Any] = []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, {"task-succeeded": events.append})
        receiver.queue(connection).declare()
        task_id = app.tasks["add"].delay(1, 1).id
        for _ in receiver.itercapture(timeout=PATIENCE_S):
            receiver.should_stop = any(event["uuid"] == task_id for event in events)
    assert app.control.inspect(limit=1, timeout=PATIENCE_S).stats()
    wait_until(
        lambda: not any("reply" in queue.name or "celeryev" in queue.name for queue in db.queues()), "they are deleted"
    )


def test_node_killed_under_100_tasks(app: Any, cluster: LocalCluster, db: gimmal.Client, name: str) -> None:
    keys, leader = [f"{name}:{number}" for number in range(100)], cluster.owner_of_queue(celery_app.SHORT_LEASE_QUEUE)
    with db.lock(name):
        results = celery.group([app.tasks["count"].s(key, name) for key in keys])()
        wait_until(lambda: db.count(name) == 2, "tasks are running")
        cluster.kill(leader)
    assert results.get(2 * PATIENCE_S) == [1] * 100
    wait_until(lambda: db.queue(celery_app.SHORT_LEASE_QUEUE).stats()["in_progress"] == 0, "all tasks are acknowledged")
    assert db.get_many(keys) == dict.fromkeys(keys, 1)
    cluster.start(leader)
    cluster.wait_healthy()


def test_worker_killed(own_app: Any, db: gimmal.Client, name: str, report: Callable[[str], None], full: bool) -> None:
    with worker(own_app) as victim:
        lock = db.lock(name, lease=600.0)
        lock.acquire()
        result = own_app.tasks["count"].delay(name, name)
        wait_until(lambda: db.exists(name), "the task starts")
        (pidbox,) = fnmatch.filter([queue.name for queue in db.queues()], f"worker@*.{name}.pidbox")
        with worker(own_app):
            killed_at = time.monotonic()
            victim.kill()
            wait_until(lambda: db.get(name) == 2, "the task starts again")
            took_s = time.monotonic() - killed_at
            lock.release()
            assert result.get(PATIENCE_S) == 2
    report(f"the task started again {took_s:.1f} s after kill -9")
    assert took_s < 6.0 or not full
    wait_until(lambda: all(queue.name != pidbox for queue in db.queues()), "the worker's control queue is deleted")


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_warm_shutdown(own_app: Any, db: gimmal.Client, name: str, pool: str) -> None:
    with worker(own_app, f"--pool={pool}") as process:
        with db.lock(name):
            results = [own_app.tasks["count"].delay(name, name) for _ in range(20)]
            wait_until(lambda: db.exists(name), "a task starts")
            process.terminate()
        assert process.wait(PATIENCE_S) == 0
    started, queue = db.get(name), db.queue(name)
    assert sum(result.successful() for result in results) == queue.stats()["completed"] == started
    wait_until(lambda: queue.stats()["pending"] == 20 - started, "the other tasks are requeued")
