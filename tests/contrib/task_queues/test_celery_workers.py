"""Celery with worker processes and three nodes."""

import fnmatch
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from uuid import uuid4

import celery
import pytest
from celery.exceptions import TaskRevokedError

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
def worker(app: Any, *options: str, is_awaited: bool = True) -> Iterator[subprocess.Popen[bytes]]:
    node = f"worker@{uuid4().hex}"
    arguments = app.conf.broker_url, app.conf.task_default_queue, f"--hostname={node}", *options
    with start_child([sys.executable, "-m", celery_app.__name__, *arguments]) as process:
        try:
            wait_until(lambda: not is_awaited or bool(app.control.ping([node])), "the worker replies", 2 * PATIENCE_S)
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
    with pytest.raises(TypeError):
        celery.chord([add.s(1, 1), add.s(1, "1")], total.s())().get(PATIENCE_S)


def test_a_chord_survives_the_loss_of_a_process_of_the_pool(own_app: Any) -> None:
    tasks = own_app.tasks
    with worker(own_app):
        assert celery.chord([tasks["add"].s(1, 1), tasks["lose_process"].s(3)], tasks["total"].s())().get(60) == 5


@pytest.mark.on_request
@pytest.mark.timeout(600)
def test_each_body_is_sent_once_while_workers_and_nodes_fail(
    cluster: LocalCluster, db: gimmal.Client, name: str, report: Callable[[str], None]
) -> None:
    """Three workers die just after they have sent a body, and others at any point. No worker consumes the bodies."""
    url = f"gimmal://{cluster.seeds}"  # its timeout is shorter than the outage
    own_app = celery_app.make_app(url, name)
    tasks, bodies = db.queue(name), db.queue(f"{name}-bodies")
    ids = [
        celery.chord(
            [own_app.tasks["add"].s(number, part) for part in range(4)],
            own_app.signature("fatal" if number in (10, 50, 90) else "total", queue=bodies.name),
        )().id
        for number in range(100)
    ]
    with ExitStack() as stack:
        stack.enter_context(gimmal.shared(url))
        stack.enter_context(own_app)
        workers: list[subprocess.Popen[bytes]] = []

        def running() -> list[subprocess.Popen[bytes]]:
            while len(alive := [process for process in workers if process.poll() is None]) < 2:
                workers.append(stack.enter_context(worker(own_app, "--without-mingle", is_awaited=False)))
            return alive

        def work_until(completed: int) -> None:
            try:
                wait_until(lambda: bool(running()) and tasks.stats()["completed"] >= completed, "tasks end", 150.0)
            except AssertionError as error:
                error.add_note(f"the queue has {tasks.stats()}; workers ended with {[one.poll() for one in workers]}")
                raise

        def write_in_vain() -> None:
            with pytest.raises((gimmal.Unavailable, gimmal.OperationTimeout)):
                db.set(name, 1, timeout=6.0)

        work_until(80)
        os.killpg(running()[0].pid, signal.SIGKILL)
        work_until(150)
        for node in "n1", "n2":
            cluster.pause(node)
        paused_at = time.monotonic()
        write_in_vain()
        os.killpg(running()[0].pid, signal.SIGKILL)
        write_in_vain()
        report(f"two nodes hung for {time.monotonic() - paused_at:.0f} s")
        for node in "n1", "n2":
            cluster.resume(node)
        cluster.wait_healthy()
        work_until(300)
        os.killpg(running()[0].pid, signal.SIGKILL)
        work_until(400)
    messages: list[gimmal.Message] = []
    while bodies.stats()["pending"]:  # on a busy machine, an empty batch does not show that the queue is empty
        messages += bodies.consume_many(100, timeout=PATIENCE_S)
    report(f"{len(messages)} bodies of 100 chords; {len(workers)} workers were started")
    assert Counter(json.loads(message.payload)["headers"]["id"] for message in messages) == Counter(ids)
    assert db.count("fatal:") == 3


def test_a_revocation_survives_a_rolling_restart(own_app: Any, db: gimmal.Client, name: str) -> None:
    def is_known_to_a_new_worker() -> bool:
        """It waits only 1 s for the others, which a loaded machine can exceed."""
        new = stack.enter_context(worker(own_app))
        replies = own_app.control.inspect(limit=2, timeout=PATIENCE_S).revoked()
        if list(replies.values()) == [[name], [name]]:
            return True
        new.terminate()
        new.wait(PATIENCE_S)
        return False

    with ExitStack() as stack:
        with worker(own_app):
            own_app.control.revoke(name, reply=True, limit=1, timeout=PATIENCE_S)
            wait_until(is_known_to_a_new_worker, "a new worker knows the revocation", 2 * PATIENCE_S)
        own_app.tasks["count"].apply_async([name], task_id=name)
        wait_until(lambda: db.queue(name).stats()["completed"] == 1, "the task is acknowledged")
    assert not db.exists(name)


def test_permissions_for_the_prefix_are_enough() -> None:
    permissions = {permission: [f"{celery_app.PREFIX}*"] for permission in ("read", "write", "produce", "consume")}
    with LocalCluster(nodes=1, partitions=16, auth=True) as cluster:
        url = f"gimmal://{cluster.seeds}/?timeout=20&key_file={cluster.new_key_file('shop', **permissions)}"
        with gimmal.shared(url), celery_app.make_app(url, celery_app.PREFIXED_QUEUE) as app, worker(app, "-E"):
            assert celery.chord([app.tasks["add"].s(1, 2)], app.tasks["total"].s())().get(PATIENCE_S) == 3
            assert app.control.inspect(limit=1, timeout=PATIENCE_S).stats()
            with app.connection() as connection, pytest.raises(gimmal.PermissionDenied):
                connection.default_channel.queue_delete(celery_app.PREFIXED_QUEUE)
            assert app.tasks["add"].delay(1, 1).get(PATIENCE_S) == 2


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
        # Before Celery 5.7 its queue is not exclusive, and would stay for a minute.
        receiver = app.events.Receiver(connection, {"task-succeeded": events.append}, queue_expires=5.0)
        receiver.queue(connection).declare()
        task_id = app.tasks["add"].delay(1, 1).id
        for _ in receiver.itercapture(timeout=PATIENCE_S):
            receiver.should_stop = any(event["uuid"] == task_id for event in events)
    assert app.control.inspect(limit=1, timeout=PATIENCE_S).stats()
    wait_until(
        lambda: not any("reply" in queue.name or "celeryev" in queue.name for queue in db.queues()), "they are deleted"
    )


def test_node_killed_under_100_tasks(app: Any, cluster: LocalCluster, db: gimmal.Client, name: str) -> None:
    keys, leader = [f"{name}:{number}" for number in range(100)], cluster.leader_of_queue(celery_app.SHORT_LEASE_QUEUE)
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
