"""Consumers that are processes of their own: they end without a word, hang, or keep Python's global lock."""

import multiprocessing
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeAlias

import pytest

import gimmal
from gimmal.testing import LocalCluster
from tests.slow import slow_after

ROOT = Path(__file__).resolve().parents[3]
HELD_S = 7
PATIENCE_S = 60.0

Worker: TypeAlias = "subprocess.Popen[str]"


@pytest.fixture
def start(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> Iterator[Callable[..., Worker]]:
    """Start a program of this directory on the queue of the test; return it when it has printed a line."""
    workers: list[Worker] = []

    def start_one(module: str, *arguments: str) -> Worker:
        command = [
            sys.executable,
            "-m",
            f"tests.integration.queues.{module}",
            gimmal_cluster.seeds,
            f"{gimmal_prefix}tasks",
        ]
        worker = subprocess.Popen(
            [*command, *arguments],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        workers.append(worker)
        return worker

    yield start_one
    for worker in workers:
        worker.kill()
        worker.wait()
        for pipe in (worker.stdin, worker.stdout):
            assert pipe is not None
            pipe.close()


@pytest.fixture
def queue(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> Iterator[gimmal.Queue]:
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
        yield db.queue(f"{gimmal_prefix}tasks")


def line_of(worker: Worker) -> list[str]:
    assert worker.stdout is not None
    return worker.stdout.readline().split()


def end(worker: Worker, how: str) -> None:
    if how == "kill":
        worker.kill()
    assert worker.stdin is not None
    worker.stdin.close()
    worker.wait(PATIENCE_S)


@pytest.mark.parametrize("how", ["kill", "exit"])
def test_no_message_goes_to_a_worker_that_ended_while_it_waited(
    start: Callable[..., Worker], queue: gimmal.Queue, how: str
) -> None:
    worker = start("ending_worker", "waits", "sleep" if how == "kill" else how)
    assert line_of(worker) == ["ready"]
    end(worker, how)
    queue.produce("a")
    message = queue.consume(timeout=PATIENCE_S)
    assert message is not None
    assert (message.attempts, message.retry_count) == (1, 0)


@pytest.mark.parametrize("how", slow_after(1, ["kill", "exit", "raise", "_exit"]))
def test_the_message_of_a_worker_that_has_ended_is_redelivered(
    start: Callable[..., Worker], queue: gimmal.Queue, how: str
) -> None:
    queue.produce("a")
    worker = start("ending_worker", "holds", "sleep" if how == "kill" else how)
    assert line_of(worker) == ["ready"]
    end(worker, how)
    message = queue.consume(timeout=PATIENCE_S)
    assert message is not None
    assert message.attempts == 2
    if how in ("exit", "raise"):
        assert message.retry_count == 0, "the program has said that it ends"


def take_one(seeds: str, name: str) -> None:
    """Take a message, and end without closing the client."""
    assert gimmal.connect(seeds, timeout=PATIENCE_S).queue(name).consume(timeout=PATIENCE_S) is not None


@pytest.mark.slow
def test_a_process_of_multiprocessing_says_that_it_ends(gimmal_cluster: LocalCluster, queue: gimmal.Queue) -> None:
    queue.produce("a")
    process = multiprocessing.get_context("spawn").Process(target=take_one, args=(gimmal_cluster.seeds, queue.name))
    process.start()
    process.join(PATIENCE_S)
    message = queue.consume(timeout=PATIENCE_S)
    assert message is not None
    assert (message.attempts, message.retry_count) == (2, 0)


@pytest.mark.slow
def test_the_message_of_a_worker_that_hangs_is_redelivered(start: Callable[..., Worker], queue: gimmal.Queue) -> None:
    queue.produce("a")
    worker = start("ending_worker", "holds", "sleep")
    assert line_of(worker) == ["ready"]
    worker.send_signal(signal.SIGSTOP)
    message = queue.consume(timeout=PATIENCE_S)
    assert message is not None


@pytest.mark.slow
def test_a_handler_may_keep_the_global_lock(start: Callable[..., Worker], queue: gimmal.Queue) -> None:
    """Its client sends no keepalive in this time, but its connection is open."""
    queue.produce("a")
    worker = start("stubborn_consumer", str(HELD_S))
    begun, token = line_of(worker)
    assert begun == "begun"
    assert queue.consume("patient", timeout=HELD_S - 1.0) is None
    assert line_of(worker) == ["acknowledged", token]
    assert queue.stats()["completed"] == 1
