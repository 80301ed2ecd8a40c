"""Celery with one sender, and one worker with two processes. The same servers are its broker and its result backend."""

import gc
import mmap
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import celery
import celery.signals

import gimmal
import gimmal.contrib.celery  # registers the transport and the backend
from benchmarks.harness.rows import Counted, Session, WrongReplyError
from benchmarks.processes import python_call, spawn, wait_until

PROCESSES = 2
TIMEOUT_S = 60.0
_GROUP = 200
_COUNTERS = 509
_POLL_S = 0.005


class Board:
    """A file that sender and worker share. Tasks without a result count themselves in it, and wait at its gate."""

    def __init__(self, path: str) -> None:
        self.path = path
        with Path(path).open("a+b") as file:
            file.truncate(8 * (1 + _COUNTERS))
            self._numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    @property
    def total(self) -> int:
        """The number of tasks that have run."""
        return sum(self._numbers[1:])

    def count(self) -> None:
        """Count a task. Each process has its own counter."""
        self._numbers[1 + os.getpid() % _COUNTERS] += 1

    def set_gate(self, *, is_closed: bool) -> None:
        """Close or open the gate."""
        self._numbers[0] = is_closed

    def pass_gate(self) -> None:
        """Wait while the gate is closed."""
        while self._numbers[0]:
            time.sleep(_POLL_S)


def make_app(url: str, queue: str, board: Board) -> Any:
    """Return an application with the tasks `echo`, `count` and `gate`. Only `echo` has a result."""
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(task_default_queue=queue, worker_proc_alive_timeout=TIMEOUT_S)

    def echo(number: int) -> int:
        return number

    def count() -> None:
        board.count()

    def gate() -> None:
        board.pass_gate()

    for task in (echo, count, gate):
        app.task(task, name=task.__name__, shared=False, ignore_result=task is not echo)
    return app


def work(url: str, queue: str, path: str) -> None:
    """Run a worker. As in one that has run for a while, its processes have a write session in each partition."""

    def open_sessions(**_: object) -> None:
        gimmal.shared(url).set_many(dict.fromkeys(map(str, range(2_000)), 0))

    if url.startswith("gimmal"):
        celery.signals.worker_process_init.connect(open_sessions, weak=False)
    options = f"--concurrency={PROCESSES}", "--loglevel=ERROR", "--without-mingle", "--without-gossip"
    make_app(url, queue, Board(path)).worker_main(["worker", *options])


class Sender(NamedTuple):
    """The tasks of an application by name, and the process of its worker. `fill` sends a backlog in one call."""

    tasks: Any
    board: Board
    worker_pid: int
    processes: int = PROCESSES
    fill: Callable[[int], object] | None = None


async def connect_celery(session: Session, **transport_options: object) -> Sender:
    """Start a worker, and return the sender."""
    url, path = session.servers.url, f"{session.stack.enter_context(tempfile.TemporaryDirectory())}/board"
    board = Board(path)
    pid = spawn(session.stack, python_call("benchmarks.workers.tasks", "work", url, session.name, path))
    app = session.stack.enter_context(make_app(url, session.name, board))
    app.conf.broker_transport_options = transport_options
    session.stack.callback(gc.collect)  # results unsubscribe when they are collected, and need their server for it
    session.stack.callback(board.set_gate, is_closed=False)
    return Sender(app.tasks, board, pid)


class TaskLoad(Counted):
    """Tasks that do nothing. The processes of the worker count as clients."""

    count_min, count_max = 100, 1_500

    async def open(self, session: Session) -> None:
        """Start the worker, and wait until it runs tasks."""
        self.tasks_by_name, self.board, pid, self.processes, self.fill = await session.connect()
        self.tasks_by_name["count"].delay()
        self.sent = 1
        self._wait_for_worker()
        self.client_pids = [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]

    async def verify(self) -> None:
        """Check that no task ran twice."""
        if self.board.total != self.sent:
            raise WrongReplyError("the tasks that have run", self.board.total, self.sent)

    def _send(self, total: int) -> None:
        for _ in range(total):
            self.tasks_by_name["count"].delay()
        self.sent += total

    def _wait_for_worker(self) -> None:
        wait_until(lambda: self.board.total >= self.sent, "the worker has run all tasks", TIMEOUT_S, _POLL_S)


class WorkOff(TaskLoad):
    """A backlog. The processes wait at the gate until all tasks are sent, so only the worker is measured."""

    async def set_up(self, total: int) -> None:
        """Send the tasks."""
        self.board.set_gate(is_closed=True)
        for _ in range(self.processes):
            self.tasks_by_name["gate"].delay()
        if self.fill is None:
            self._send(total)
        else:
            self.fill(total)
            self.sent += total

    async def work(self, total: int) -> None:
        """Let the worker run them."""
        self.board.set_gate(is_closed=False)
        self._wait_for_worker()


class Send(TaskLoad):
    """Tasks without results, from the first call of the sender until the worker has run the last one."""

    async def work(self, total: int) -> None:
        """Send the tasks, and wait."""
        self._send(total)
        self._wait_for_worker()


class Echo(TaskLoad):
    """The sender sends up to 200 tasks, waits for their results, and repeats that."""

    count_min = _GROUP

    async def work(self, total: int) -> None:
        """Send the tasks, and check their results."""
        for start in range(0, total, _GROUP):
            numbers = list(range(start, min(total, start + _GROUP)))
            sent = [self.tasks_by_name["echo"].delay(number) for number in numbers]
            if (results := [each.get(TIMEOUT_S) for each in sent]) != numbers:
                raise WrongReplyError("the tasks", results, numbers)
