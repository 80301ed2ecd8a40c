"""Celery's throughput with gimmal and with Redis as broker and result backend: `python -m benchmarks.celery_tasks`."""

import gc
import sys
from time import perf_counter
from typing import Any

import celery

import gimmal.contrib.celery  # noqa: F401 - registers the transport and the backend
from benchmarks.harness.command import main
from benchmarks.harness.rows import Load, Row, Session, Suite, System, WrongReplyError
from benchmarks.processes import python_call, spawn
from benchmarks.servers import Gimmal, RedisServer

NOTES = """\
gimmal has three nodes and three replicas. Redis is one server without persistence. Each has one worker with two
processes, whose CPU time is not counted. The client sends 200 tasks, waits for their results, and repeats that."""


def echo(number: int) -> int:
    """Return the argument."""
    return number


def make_app(url: str) -> Any:
    """Return an application with the task `echo`."""
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    app.task(echo, name="echo", shared=False)
    return app


def work(url: str) -> None:
    """Run a worker."""
    make_app(url).worker_main(["worker", "--concurrency=2", "--loglevel=ERROR", "--without-mingle", "--without-gossip"])


async def connect(session: Session) -> Any:
    """Start a worker, and return the task."""
    spawn(session.stack, python_call("benchmarks.celery_tasks", "work", session.servers.url))
    app = session.stack.enter_context(make_app(session.servers.url))
    session.stack.callback(gc.collect)  # results unsubscribe when they are collected, and need their server for it
    return app.tasks["echo"]


class Echo(Load):
    """Groups of 200 tasks."""

    async def open(self, session: Session) -> None:
        """Connect."""
        self.task = await session.connect()

    async def run(self, seconds: float) -> int:
        """Send tasks, and check their results."""
        deadline, numbers, count = perf_counter() + seconds, list(range(200)), 0
        while perf_counter() < deadline:
            sent = [self.task.delay(number) for number in numbers]
            if (results := [each.get(30.0) for each in sent]) != numbers:
                raise WrongReplyError("the tasks", results, numbers)
            count += len(numbers)
        return count


if __name__ == "__main__":
    systems = System("gimmal", Gimmal(), connect), System("redis-single", RedisServer(), connect)
    sys.exit(main([Suite("celery", [Row("echo", "tasks with results", Echo(), systems)], NOTES)]))
