"""Rows about many jobs at once: `enqueue_many` beside a loop, and the guide's chord beside that of Celery."""

import gc
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import celery

import gimmal
from benchmarks.harness.metrics import RATE, TOTAL_CPU
from benchmarks.harness.rows import Counted, Load, Row, Session, System, Target, WrongReplyError
from benchmarks.processes import python_call, spawn
from benchmarks.servers import Gimmal, RedisServer
from benchmarks.workers.tasks import TIMEOUT_S

PARTS = 1_000

app = gimmal.App("fan-out", url=os.environ.get("BENCHMARK_URL"))


@app.job
def mail(user: int) -> None:
    """Do nothing. This job is only enqueued."""


@app.job(transaction=True)
def part(tx: gimmal.Transaction, key: str, index: int) -> None:
    """Store the result of one part."""
    tx.hset(key, str(index), index)


@app.job(transaction=True, result_ttl=TIMEOUT_S)
def add_up(tx: gimmal.Transaction, key: str, parts: int) -> int:
    """Wait for all parts, and return the sum of their results."""
    if app.db.hlen(key) < parts:
        raise gimmal.Snooze(1)
    tx.delete(key)
    return sum(app.db.hgetall(key).values())


def _connect(session: Session) -> None:
    app.url = session.servers.url
    session.stack.enter_context(app.db)


async def enqueue_at_once(session: Session) -> Callable[[int], object]:
    """Return a function that enqueues so many jobs in one call."""
    _connect(session)
    return lambda count: mail.enqueue_many({"user": user} for user in range(count))


async def enqueue_in_a_loop(session: Session) -> Callable[[int], object]:
    """Return a function that enqueues so many jobs one by one."""
    _connect(session)
    return lambda count: [mail.enqueue(user) for user in range(count)]


class Enqueue(Counted):
    """Jobs that no worker takes."""

    count_min, count_max = 100, 20_000

    async def open(self, session: Session) -> None:
        """Connect, and create the queue."""
        self._enqueue = await session.connect()
        self._enqueue(1)

    async def set_up(self, total: int) -> None:
        """Empty the queue."""
        mail.queue.purge()

    async def work(self, total: int) -> None:
        """Enqueue the jobs."""
        self._enqueue(total)

    async def verify(self) -> None:
        """Check that all jobs have arrived."""
        if (waiting := mail.queue.purge()) != self._count:
            raise WrongReplyError("the waiting jobs", waiting, self._count)


class ChordRunner(NamedTuple):
    """A function that runs a chord of so many parts and returns its result, and the process of its worker."""

    run: Callable[[int], int]
    worker_pid: int


async def gimmal_chord(session: Session) -> ChordRunner:
    """Start `gimmal worker` with one process."""

    def run(parts: int) -> int:
        key = f"parts:{uuid4()}"
        with app.db.transaction(timeout=TIMEOUT_S) as tx:
            for index in range(parts):
                part.enqueue_in(tx, key, index)
            callback = add_up.enqueue_in(tx, key, parts)
        return add_up.result(callback.id, TIMEOUT_S)

    _connect(session)
    python = "env", f"BENCHMARK_URL={app.url}", sys.executable
    return ChordRunner(run, spawn(session.stack, [*python, "-m", "gimmal", "worker", __name__, "--quiet"]))


def _celery_app(url: str) -> Any:
    def echo(index: int) -> int:
        return index

    def total(results: list[int]) -> int:
        return sum(results)

    peer = celery.Celery(broker=url, backend=url, set_as_current=False)
    for task in (echo, total):
        peer.task(task, name=task.__name__, shared=False)
    return peer


def work_for_celery(url: str) -> None:
    """Run a worker of Celery with one process."""
    options = "--concurrency=1", "--loglevel=ERROR", "--without-mingle", "--without-gossip"
    _celery_app(url).worker_main(["worker", *options])


async def celery_chord(session: Session) -> ChordRunner:
    """Start the worker of Celery."""

    def run(parts: int) -> int:
        header = [peer.tasks["echo"].s(index) for index in range(parts)]
        return int(celery.chord(header, app=peer)(peer.tasks["total"].s()).get(TIMEOUT_S))

    peer = session.stack.enter_context(_celery_app(session.servers.url))
    session.stack.callback(gc.collect)  # results unsubscribe when they are collected, and need their server for it
    return ChordRunner(run, spawn(session.stack, python_call(__name__, "work_for_celery", session.servers.url)))


class Chord(Load):
    """One chord, from the first call until the sender has its result. The worker counts as a client."""

    async def open(self, session: Session) -> None:
        """Start the worker, and warm it up."""
        self._run_chord, pid = await session.connect()
        self._run_chord(PARTS // 10)
        self.client_pids = [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]

    async def prepare(self, seconds: float) -> None:
        """Collect the results of Celery's last round, so that no other round pays for them."""
        gc.collect()

    async def run(self, seconds: float) -> int:
        """Run the chord, and check its result."""
        if (total := self._run_chord(PARTS)) != sum(range(PARTS)):
            raise WrongReplyError("the chord", total, sum(range(PARTS)))
        return PARTS


_CPU = TOTAL_CPU._replace(template="{:,.0f} us")
_ENQUEUERS = [System("gimmal", Gimmal(), enqueue_at_once), System("loop", Gimmal(), enqueue_in_a_loop)]
_CHORDS = [System("gimmal", Gimmal(), gimmal_chord), System("celery", RedisServer(), celery_chord)]
ROWS = (
    Row("enqueue-many", "enqueue_many", Enqueue(), _ENQUEUERS, [Target(1 / 20, "loop")], (_CPU, RATE)),
    Row("chord", f"chord of {PARTS:,} parts", Chord(), _CHORDS, [Target(0.33, "celery")], (_CPU, RATE)),
)
