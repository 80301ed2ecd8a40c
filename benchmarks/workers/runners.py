"""The suite about jobs: `gimmal worker` beside the workers of RQ and dramatiq on Redis."""

import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

import dramatiq
from dramatiq.brokers.redis import RedisBroker

import gimmal
from benchmarks.gateway.jobs import connect_rq, count, gate
from benchmarks.harness.rows import Row, Session, Suite, System
from benchmarks.processes import spawn
from benchmarks.servers import Gimmal, RedisServer
from benchmarks.workers import fan_out
from benchmarks.workers.tasks import PROCESSES, Board, Sender, WorkOff

NOTES = """\
Each worker has two processes, which count as clients, and its default number of threads. Jobs do nothing, and are not
logged. gimmal has three replicas in memory. RQ and dramatiq use one Redis server without persistence. Two settings
favour them: RQ runs `SimpleWorker`, which does not fork for each job, and dramatiq polls within 10 ms, not 1 s.
While the backlog is sent, their first jobs wait, and the queue of gimmal is paused.

For the chord, each worker has one process, and Celery uses such a Redis server. CPU counts all processes."""

app = gimmal.App("benchmark", url=os.environ.get("BENCHMARK_URL"))


@app.job
def run(path: str) -> None:
    """Count the job. Each one waits at the gate, because a process has several threads, and prefetches."""
    gate(path)
    count(path)


class _PausingBoard(Board):
    """Pauses the queue instead of closing the gate. A consumer takes waiting jobs for slow, and stops prefetching."""

    def set_gate(self, *, is_closed: bool) -> None:
        (run.queue.pause if is_closed else run.queue.resume)()


class _LongBacklog(WorkOff):
    """These workers would finish the backlog of Celery before their prefetching has grown."""

    length, count_max = 2.0, 20_000


def set_up_dramatiq(url: str | None = None) -> "dramatiq.Actor[[str], None]":
    """Create the broker, and return the actor."""
    dramatiq.set_broker(RedisBroker(url=url or os.environ["BENCHMARK_URL"]))
    return dramatiq.actor(run)


async def connect_gimmal_worker(session: Session) -> Sender:
    """Start `gimmal worker`, and return the sender."""
    app.url = session.servers.url
    session.stack.enter_context(app.db)
    sender = _start(session, f"gimmal worker {__name__}:app --quiet", run.enqueue, _PausingBoard)
    return sender._replace(fill=lambda total: run.enqueue_many([{"path": sender.board.path}] * total))


async def connect_dramatiq(session: Session) -> Sender:
    """Start the worker of dramatiq, and return the sender."""
    actor = set_up_dramatiq(session.servers.url)
    return _start(session, f"dramatiq {__name__}:set_up_dramatiq", actor.send, Board)


def _start(session: Session, command: str, send: Callable[[str], object], kind: type[Board]) -> Sender:
    path = f"{session.stack.enter_context(tempfile.TemporaryDirectory())}/board"
    python = "env", f"BENCHMARK_URL={session.servers.url}", "dramatiq_worker_timeout=10", sys.executable
    pid = spawn(session.stack, [*python, "-m", *command.split(), f"--processes={PROCESSES}"])
    session.stack.callback(Board(path).set_gate, is_closed=False)
    tasks = {"count": SimpleNamespace(delay=partial(send, path)), "gate": SimpleNamespace(delay=lambda: None)}
    return Sender(tasks, kind(path), pid)


SYSTEMS = [
    System("gimmal", Gimmal(), connect_gimmal_worker),
    System("rq", RedisServer(), partial(connect_rq, workers=PROCESSES)),
    System("dramatiq", RedisServer(), connect_dramatiq),
]
SUITE = Suite("jobs", (Row("worker", "worker with a backlog", _LongBacklog(), SYSTEMS), *fan_out.ROWS), NOTES)
