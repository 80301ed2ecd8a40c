"""The contract of jobs: each kind of job meets each event, with real processes and the default timeouts.

Whatever happens, each run gets what was enqueued, each job completes, its writes are applied once, its result is there,
and nothing else stays in the store. An event says how often a function may run, which is counted outside the store.
A job that dies has its `on_dead` applied once. One that is cancelled leaves only what it has committed before.

A new kind is a row of `kinds.KINDS`, and a new event is a function in `EVENTS`.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import uuid4

import pytest

import gimmal
from gimmal.testing import LocalCluster
from tests.integration.stopping import KILL, ask_to_stop
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker.contract.kinds import CENTS, KINDS, UNTOUCHED, Order, register, result_of, runs_in
from tests.integration.worker.workers import Worker, environment_for

pytestmark = pytest.mark.slow

SITE = "tests.integration.worker.contract.django_site"
TASKS = ["task-0", "task_async-0"]
A_FEW_MINUTES_S = 600


def job_name(order: str) -> str:
    return order.partition("-")[0]


class Scene:
    """A cluster and a worker, in which the first run of each job waits at its gate."""

    def __init__(self, stack: ExitStack, directory: Path, event: str) -> None:
        self._stack, self.directory, self._event = stack, directory, event
        for name in ("runs", "gates", "ends"):
            (directory / name).mkdir()
        self.cancelled: list[str] = []
        nodes = 3 if event == "failover" else 1
        self.cluster = stack.enter_context(LocalCluster(nodes, partitions=16, max_memory="16mb"))
        self.url = f"gimmal://{self.cluster.seeds}"
        app = gimmal.App("contract", f"{self.url}?timeout={PATIENCE_S}")
        self.db, self.jobs = stack.enter_context(app.db), register(app)
        self.ids = {
            f"{name}-{number}": job.enqueue(Order(name=f"{name}-{number}", cents=[CENTS]))
            for name, job in self.jobs.items()
            for number in range(1 if name.startswith("periodic") else 2)
        }
        self.python("-c", f"import {SITE} as site; site.enqueue()")
        self.worker = self.start_worker()
        wait_until(lambda: all(map(self.runs, self.orders)), "all jobs have started", 2 * PATIENCE_S, every_s=0.1)
        for order in self.orders_named("checkpoints"):
            assert self.jobs[job_name(order)].progress(self.ids[order]) == {"done": 1}

    @property
    def orders(self) -> list[str]:
        return [*self.ids, *TASKS]

    def orders_with(self, option: str) -> list[str]:
        return [order for order in self.ids if option in KINDS[job_name(order).removesuffix("_async")]]

    def orders_named(self, word: str) -> list[str]:
        return [order for order in self.ids if word in order]

    def not_cancelled(self, orders: list[str]) -> list[str]:
        return [order for order in orders if order not in self.cancelled]

    def cancel(self, orders: list[str]) -> None:
        assert all(self.jobs[job_name(order)].cancel(self.ids[order]) for order in orders)
        self.cancelled += orders

    def unplanned_errors(self) -> list[str]:
        return [line for line in re.findall(r"ERROR .*", self.worker.log) if "as planned" not in line]

    def python(self, *arguments: str) -> None:
        subprocess.run([sys.executable, *arguments], cwd=self.directory, env=environment_for(self.url), check=True)

    def start_worker(self) -> Worker:
        return self._stack.enter_context(Worker(self.directory, self.url, SITE, "--concurrency=40", EVENT=self._event))

    def runs(self, order: str) -> list[str]:
        return runs_in(self.directory / "runs" / order)

    def open_gates(self, orders: Iterable[str] = ()) -> None:
        for name in set(map(job_name, orders or self.orders)):
            (self.directory / "gates" / name).touch()

    def count(self, *states: str) -> int:
        return sum(counts[state] for queue in self.db.queues() for counts in queue.groups.values() for state in states)

    def finish(self) -> dict[str, int]:
        """Let all jobs end, and return how often each has run."""
        self.open_gates()
        deaths = len(self.not_cancelled(self.orders_named("on_dead")))
        wait_until(lambda: self.db.count("dead:") == deaths, "all deaths are noted", 2 * PATIENCE_S, every_s=0.2)
        unfinished = "pending", "delayed", "in_progress"
        wait_until(lambda: not self.count(*unfinished), "all jobs have ended", 2 * PATIENCE_S, every_s=0.2)
        return {order: len(self.runs(order)) for order in self.orders}


def error(scene: Scene) -> None:
    assert scene.finish() == dict.fromkeys(scene.orders, 2)
    lines = re.findall(r"ERROR .* is retrying .*: attempt 1 of 5 raised KeyError", scene.worker.log)
    assert len(lines) == len(scene.orders)


def snooze(scene: Scene) -> None:
    assert scene.finish() == dict.fromkeys(scene.orders, 2)
    scene.worker.wait_for("completed: attempt 1 of 5", len(scene.orders))
    assert scene.worker.log.count("is delayed by 0.1 s") == len(scene.orders)
    assert scene.unplanned_errors() == []


def conflict(scene: Scene) -> None:
    assert scene.finish() == {order: 2 if order.startswith("reads") else 1 for order in scene.orders}
    assert scene.unplanned_errors() == []


def cancel(scene: Scene) -> None:
    """One job of each kind is cancelled while it runs. The other one may share a commit with it."""
    scene.cancel(scene.orders_named("-0"))
    assert scene.finish() == dict.fromkeys(scene.orders, 1)
    for order in scene.cancelled:
        scene.worker.wait_for(f"{scene.ids[order]}.* cancelled")
    assert scene.worker.stop() == 0
    assert scene.unplanned_errors() == []


def time_limit(scene: Scene) -> None:
    assert min(scene.finish().values()) == 2


def sigterm(scene: Scene) -> None:
    """The store hangs when the last functions return. The others go first, because they would keep the process up."""
    ask_to_stop(scene.worker.process)
    scene.worker.wait_for("process stopping")
    scene.open_gates(first := [one for one in scene.orders if not one.startswith(("simple", "writes", "result"))])
    scene.worker.wait_for("completed:|is dead:|continues in another worker:", len(first))
    scene.cluster.pause("n1")
    scene.open_gates()
    with suppress(subprocess.TimeoutExpired):
        scene.worker.process.wait(7)  # longer than the timeout of a call
    scene.cluster.resume("n1")
    assert scene.worker.process.wait(PATIENCE_S) == 0
    timed_out = scene.orders_named("writes_with_checkpoints")  # they continue from what has committed
    for order, job_id in scene.ids.items():
        status = scene.jobs[job_name(order)].status(job_id)
        if order in timed_out:
            assert status.state in ("waiting", "delayed")
        elif "checkpoints" in order:
            assert (status.state, status.last_error, status.checkpoint) == ("waiting", None, {"done": 2})
        else:
            assert status.state == ("dead" if "on_dead" in order else "completed")
    scene.start_worker()
    assert {order for order, runs in scene.finish().items() if runs > 1} <= set(timed_out)


def killed_process(scene: Scene) -> None:
    scene.worker.wait_for("process ready")
    os.kill(int(re.findall(r"\[(\d+)\] process ready", scene.worker.log)[0]), KILL)
    assert scene.finish() == dict.fromkeys(scene.orders, 2)


def failover(scene: Scene) -> None:
    scene.cluster.kill(scene.cluster.leader_of_queue("contract.writes"))
    scene.cancel([order for order in scene.orders_named("checkpoints") if order.endswith("-0")])
    scene.finish()
    assert "is retrying" not in scene.worker.log


def outage(scene: Scene) -> None:
    """The store hangs when the functions return. Those that read have waited at their gates, so they commit alone."""
    scene.cluster.pause("n1")
    scene.open_gates()
    scene.worker.wait_for("commit failed, retrying")
    time.sleep(2)  # for the timeouts of the other commits
    scene.cluster.resume("n1")
    repeated = {order for order, runs in scene.finish().items() if runs > 1}
    assert repeated <= set(scene.orders_named("checkpoints")), "only a checkpoint without a reply ends its run"
    assert "is retrying" not in scene.worker.log


def full_store(scene: Scene) -> None:
    for size in (500_000, 20_000, 500, 1):
        with suppress(gimmal.OutOfMemory), gimmal.as_worker():
            while True:
                scene.db.set(f"ballast:{uuid4()}", bytes(size))
    scene.open_gates(scene.orders_with("result_ttl") + TASKS)  # first, because the others make some room
    scene.worker.wait_for("OutOfMemory")
    scene.open_gates()
    time.sleep(2.5)  # for some repetitions
    scene.db.delete_prefix("ballast:")
    repeated = {order for order, runs in scene.finish().items() if runs > 1}
    assert repeated <= set(scene.orders_named("checkpoints")), "only a refused checkpoint ends its run"
    assert "is retrying" not in scene.worker.log
    assert "waits for room in the store" in scene.worker.log


def backup_and_restore(scene: Scene) -> None:
    """One kind keeps committing during the backup. The others are running in it, and complete before the restore."""
    scene.db.set_many({f"ballast:{number}": number for number in range(10_000)})
    queue, more = scene.jobs["writes"].queue, [f"writes-{number}" for number in range(2, 1_000)]
    queue.update(rate=100)
    ids = scene.jobs["writes"].enqueue_many({"order": Order(name=one, cents=[CENTS])} for one in more)
    scene.ids |= zip(more, ids, strict=True)
    scene.open_gates(more)
    scene.python("-m", "gimmal", "backup", "backup")
    scene.open_gates()
    assert scene.worker.stop() == 0
    assert "is retrying" not in scene.worker.log
    scene.python("-m", "gimmal", "restore", "--replace", "backup")
    scene.db.delete_prefix("ballast:")
    queue.update(rate=10_000)
    scene.start_worker()
    scene.finish()


EVENTS = [
    error,
    snooze,
    conflict,
    cancel,
    time_limit,
    sigterm,
    killed_process,
    failover,
    outage,
    full_store,
    backup_and_restore,
]


@pytest.mark.parametrize("event", EVENTS)
def test_each_kind_of_job_keeps_the_contract(event: Callable[[Scene], None], tmp_path: Path) -> None:
    with ExitStack() as stack:
        scene = Scene(stack, tmp_path, event.__name__)
        event(scene)
        db, with_result = scene.db, scene.not_cancelled(scene.orders_with("result_ttl"))
        assert {(order, run) for order in scene.orders for run in scene.runs(order) if run != UNTOUCHED} == set()
        dead = scene.not_cancelled(scene.orders_named("on_dead"))
        assert scene.count("dead_letter") == len(dead)
        written = {f"billed:{order}": CENTS for order in scene.not_cancelled(scene.orders_with("transaction"))}
        written |= {f"begun:{order}": 1 for order in scene.orders_named("with_checkpoints")}
        written |= {f"dead:{order}:{scene.ids[order]}": CENTS for order in dead}
        assert db.get_many(written) == written
        ends = {file.name for file in (tmp_path / "ends").iterdir()}
        assert ends == set(scene.not_cancelled(scene.orders_named("checkpoints")))
        for order in scene.cancelled:
            assert scene.jobs[job_name(order)].status(scene.ids[order]).state == "cancelled"
        for order in with_result:
            assert scene.jobs[job_name(order)].result(scene.ids[order], 0) == result_of(order)
        ttls = {key: db.ttl(key) for key in db.scan() if key not in written}
        lasting = [key for key, ttl_s in ttls.items() if ttl_s == -1 or ttl_s > A_FEW_MINUTES_S]
        assert len(lasting) == len(with_result + TASKS), f"only results may stay: {lasting}"
