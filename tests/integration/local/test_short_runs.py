"""Programs that open a local store for a moment, such as jobs of cron. The timeouts of their nodes never pass."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import gimmal
from tests.integration.local.stores import node_processes, serving_node
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.slow

_CONSUME = """
import asyncio, os, sys, gimmal

async def consume():
    db = await gimmal.open_async(sys.argv[1], timeout=60)
    return db, await db.queue("jobs").consume(timeout=60)

if sys.argv[2] == "asyncio":
    loop = asyncio.new_event_loop()
    db, message = loop.run_until_complete(consume())
else:
    db = gimmal.open(sys.argv[1], timeout=60)
    message = db.queue("jobs").consume(timeout=60)
print(message.payload, flush=True)
if sys.stdin.read() == "close":
    closing = db.close(timeout=0.0)
    if sys.argv[2] == "asyncio":
        loop.run_until_complete(closing)
"""


@contextmanager
def holding(directory: Path, kind: str) -> Iterator["subprocess.Popen[str]"]:
    """Run a program that holds the first message until its input ends. It is killed at the end of the block."""
    command = [sys.executable, "-c", _CONSUME, str(directory), kind]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "first\n"
            yield process
        finally:
            process.kill()


def crash(directory: Path, kind: str, *, with_node: bool) -> None:
    """Run a program that is killed while it holds the first message."""
    with holding(directory, kind) as process:
        if with_node:
            process.send_signal(signal.SIGSTOP)  # it would start another node
            os.kill(serving_node(directory), signal.SIGKILL)
    wait_until(lambda: not node_processes(directory), "the node has ended")


def test_the_next_run_finds_the_message_of_a_crashed_one_and_each_crash_counts(tmp_path: Path) -> None:
    with gimmal.open(tmp_path, timeout=60) as db:
        jobs = db.queue("jobs", lease=600.0, backoff=0.0, max_lost_consumers=2)
        jobs.produce_many(["first", "second"], group_key="ada")
    crash(tmp_path, "threads", with_node=False)
    crash(tmp_path, "asyncio", with_node=True)
    with gimmal.open(tmp_path, timeout=60) as db:
        jobs = db.queue("jobs")
        assert jobs.stats()["in_progress"] == 0, "without any wait"
        message = jobs.consume(timeout=10.0)
        assert message is not None
        assert message.payload == "second"
        assert [letter.payload for letter in jobs.dead_letters()] == ["first"]


def test_a_run_that_closes_with_a_message_causes_no_failure(tmp_path: Path) -> None:
    for run in range(3):
        with gimmal.open(tmp_path, timeout=60) as db:
            jobs = db.queue("jobs", max_lost_consumers=1)
            if not run:
                jobs.produce("first")
            assert jobs.consume(timeout=10.0) is not None


@pytest.mark.parametrize(("kind", "how"), [("asyncio", "close"), ("threads", "exit")])
def test_a_run_that_ends_in_order_causes_no_failure_although_its_node_hangs(
    tmp_path: Path, kind: str, how: str
) -> None:
    with gimmal.open(tmp_path, timeout=60) as db:
        db.queue("jobs", lease=600.0, max_lost_consumers=1).produce("first")
    with holding(tmp_path, kind) as process:
        node = serving_node(tmp_path)
        os.kill(node, signal.SIGSTOP)
        try:
            process.communicate(how, timeout=60)
            time.sleep(2.5)  # a node that notices such a pause waits for keepalives before it loses any client
        finally:
            os.kill(node, signal.SIGCONT)
        assert process.returncode == 0
    wait_until(lambda: not node_processes(tmp_path), "the node has ended")
    with gimmal.open(tmp_path, timeout=60) as db:
        jobs = db.queue("jobs")
        assert list(jobs.dead_letters()) == []
        assert jobs.consume(timeout=10.0) is not None


def test_a_user_keeps_its_message_when_the_node_fails(tmp_path: Path) -> None:
    gimmal.open(tmp_path, timeout=60).close()
    with gimmal.open(tmp_path, timeout=60) as db:
        jobs = db.queue("jobs", lease=600.0, backoff=0.0, max_lost_consumers=1)
        jobs.produce("first")
        message = jobs.consume(timeout=10.0)
        assert message is not None
        os.kill(serving_node(tmp_path), signal.SIGKILL)
        with gimmal.open(tmp_path, timeout=60) as other:
            assert other.queue("jobs").consume(timeout=1.0) is None
        jobs.ack(message)


def test_an_idle_ttl_passes_while_the_store_is_closed(tmp_path: Path) -> None:
    with gimmal.open(tmp_path, timeout=60) as db:
        db.queue("kept", idle_ttl=600.0).produce("first")
        db.queue("idle", idle_ttl=2.0).produce("first")
    wait_until(lambda: not node_processes(tmp_path), "the node has ended")
    time.sleep(3.5)
    with gimmal.open(tmp_path, timeout=60) as db:
        assert [queue.name for queue in db.queues()] == ["kept"]
