"""Senders and workers of RQ and huey. Their jobs do nothing but count themselves, as the tasks of Celery's rows do."""

import functools
import multiprocessing
import os
import signal
import tempfile
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import huey
import redis
import rq

from benchmarks.harness.rows import Session
from benchmarks.processes import python_call, spawn
from benchmarks.workers.tasks import Board, Sender, WorkOff

_board = functools.cache(Board)


class Backlog(WorkOff):
    """A backlog with fewer jobs than that of Celery, because sending them through the gateway takes long."""

    count_min = 48


def count(path: str) -> None:
    """The job that is measured."""
    _board(path).count()


def gate(path: str) -> None:
    """The job that holds a worker until the backlog is complete."""
    _board(path).pass_gate()


def _huey(url: str, queue: str) -> tuple[Any, dict[Callable[[str], None], Any]]:
    app = huey.RedisHuey(queue, url=url)
    return app, {job: app.task()(job) for job in (count, gate)}


def work_for_huey(url: str, queue: str, workers: int) -> None:
    """Run a consumer of huey with so many processes."""
    app, _ = _huey(url, queue)
    app.create_consumer(workers=workers, worker_type="process", periodic=False).run()


def work_for_rq(url: str, queue: str, workers: int) -> None:
    """Run so many workers of RQ. They do not fork for each job, which would cost more than all its commands."""

    def work() -> None:
        rq.SimpleWorker([queue], connection=redis.Redis.from_url(url)).work(logging_level="ERROR")

    # A worker that is asked to stop waits for its server, which may have ended. So kill the process group of `spawn`.
    signal.signal(signal.SIGTERM, lambda *_: os.killpg(0, signal.SIGKILL))
    for _ in range(workers):
        multiprocessing.get_context("fork").Process(target=work).start()
    signal.pause()


async def connect_huey(session: Session, workers: int) -> Sender:
    """Start the workers of huey, and return the sender."""
    app, tasks = _huey(session.servers.url, session.name)
    session.stack.callback(app.storage.pool.disconnect)
    return _start(session, "work_for_huey", workers, lambda job, path: tasks[job](path))


async def connect_rq(session: Session, workers: int) -> Sender:
    """Start the workers of RQ, and return the sender."""
    connection = session.stack.enter_context(redis.Redis.from_url(session.servers.url))
    return _start(session, "work_for_rq", workers, rq.Queue(session.name, connection=connection).enqueue)


def _start(session: Session, function: str, workers: int, send: Callable[[Any, str], object]) -> Sender:
    path = f"{session.stack.enter_context(tempfile.TemporaryDirectory())}/board"
    board = Board(path)
    pid = spawn(session.stack, python_call(__name__, function, session.servers.url, session.name, workers))
    session.stack.callback(board.set_gate, is_closed=False)
    tasks = {job.__name__: SimpleNamespace(delay=functools.partial(send, job, path)) for job in (count, gate)}
    return Sender(tasks, board, pid, workers)
