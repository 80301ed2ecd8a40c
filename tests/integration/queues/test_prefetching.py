"""What a consumer that prefetches and acknowledges in the background must keep, against real nodes."""

import asyncio
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import gimmal
from gimmal.client.queues.feed import PREFETCH
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until

LONG_S = 60.0  # the longest timeout: for calls that are to succeed on a machine however slow

WORKER = """
import os, sys, threading, gimmal

seeds, name, folder = sys.argv[1:]
# Each worker has its own file, because on Windows the appends of two processes can overwrite each other.
log = os.open(os.path.join(folder, str(os.getpid())), os.O_WRONLY | os.O_CREAT)

def handle(payload):
    os.write(log, f"{os.getpid()} {payload}\\n".encode())
    if payload == "poison":
        os._exit(1)

gimmal.connect(seeds, timeout=60).queue(name).start_consumer(None, handle)
threading.Event().wait()
"""

# Acks usually leave within a millisecond, and would win the race against the exit. So this worker holds them back until
# something waits for them. It exits during its second message, when the ack of the first one is due.
EXITING_WORKER = """
import sys, threading, gimmal
from gimmal.client.queues.feed import Feed
from gimmal.client.sync import feed

seeds, name = sys.argv[1:]
handled, may_exit = [], threading.Event()
next_deadline, flush = Feed.next_deadline, feed.ThreadFeed.flush

def release_and_flush(self, timeout_s):
    assert timeout_s > 0
    with self._lock:
        Feed.next_deadline = next_deadline
        self._wake()
    return flush(self, timeout_s)

Feed.next_deadline = lambda self: float("inf")
feed.ThreadFeed.flush = release_and_flush
feed.LAST_FLUSH_S *= 100  # for a slow machine

def handle(payload):
    if handled:
        may_exit.set()
        threading.Event().wait()
    handled.append(payload)

gimmal.connect(seeds, timeout=60).queue(name).start_consumer(None, handle)
may_exit.wait()
"""


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Client]:
    with gimmal_cluster.connect(timeout=LONG_S) as client:
        yield client


@pytest.fixture
def name(gimmal_prefix: str) -> str:
    return f"{gimmal_prefix}tasks"


def is_empty(queue: gimmal.Queue) -> bool:
    return not any(map(queue.stats().get, ("pending", "delayed", "in_progress")))


def start_worker(stack: ExitStack, cluster: LocalCluster, name: str, folder: Path) -> subprocess.Popen[bytes]:
    worker = stack.enter_context(subprocess.Popen([sys.executable, "-c", WORKER, cluster.seeds, name, str(folder)]))
    stack.callback(worker.kill)
    return worker


@pytest.mark.parametrize("shards", [1, 3])
def test_messages_behind_a_blocked_handler_are_returned_as_if_never_delivered(
    db: gimmal.Client, name: str, shards: int
) -> None:
    queue, is_blocked, may_end = db.queue(name, shards=shards), threading.Event(), threading.Event()
    queue.produce_many(range(600))

    def handle(number: int) -> None:
        if number >= 300 and not is_blocked.is_set():
            is_blocked.set()
            may_end.wait(LONG_S)

    consumer = queue.start_consumer(None, handle)
    try:
        assert is_blocked.wait(PATIENCE_S)
        wait_until(lambda: queue.stats()["in_progress"] == 1, "only the running message is held")
        assert {message.attempts for message in queue.consume_many(600)} == {1}
    finally:
        consumer.stop()
        may_end.set()


def test_without_prefetch_a_consumer_takes_no_message_without_a_slot(
    gimmal_cluster: LocalCluster, db: gimmal.Client, name: str
) -> None:
    db.queue(name).produce_many(range(40))
    tokens: Counter[int] = Counter()

    async def handle(message: gimmal.Message) -> None:
        tokens[message.token] += 1

    async def run() -> None:
        async with gimmal_cluster.connect_async(timeout=LONG_S) as client, asyncio.timeout(PATIENCE_S):
            await client.queue(name).start_consumer(None, handle, concurrency=2, prefetch=0, pass_message=True)
            while tokens.total() < 40:
                await asyncio.sleep(0.01)

    asyncio.run(run())
    assert (max(tokens.values()), db.queue(name).stats()["completed"]) == (2, 40)


@pytest.mark.slow
def test_a_program_that_ends_without_close_sends_its_acks(
    gimmal_cluster: LocalCluster, db: gimmal.Client, name: str
) -> None:
    queue = db.queue(name)
    queue.produce_many(range(2))
    subprocess.run([sys.executable, "-c", EXITING_WORKER, gimmal_cluster.seeds, name], check=True, timeout=LONG_S)
    assert queue.stats()["completed"] == 1


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize(("shards", "limit"), [(4, 2), (1, 3)])
def test_a_message_that_kills_its_workers_is_the_only_dead_letter(
    gimmal_cluster: LocalCluster, db: gimmal.Client, name: str, tmp_path: Path, shards: int, limit: int
) -> None:
    queue = db.queue(name, shards=shards, backoff=0, max_lost_consumers=limit)

    def logged() -> str:
        return "".join(file.read_text() for file in tmp_path.iterdir())

    def are_all_warm() -> bool:
        queue.produce_many(["warm"] * 500)
        wait_until(lambda: is_empty(queue), "the messages are handled")
        counts = Counter(logged().splitlines())
        return len(counts) == limit + 1 and min(counts.values()) > PREFETCH

    with ExitStack() as stack:
        for _ in range(limit + 1):
            start_worker(stack, gimmal_cluster, name, tmp_path)
        wait_until(are_all_warm, "each worker has earned its credit", LONG_S)
        queue.produce_many([*range(1_000), "poison", *range(1_000, 2_000)])
        wait_until(lambda: is_empty(queue), "all messages are settled", LONG_S)
    runs = Counter(word for word in logged().split()[1::2] if word.isdigit())
    dead = [letter.payload for letter in queue.dead_letters(1_000)]
    print(f"\n{shards} shards: dead letters {dead}, handled {len(runs)} of 2000, repeated {runs.total() - len(runs)}")
    assert (dead, len(runs)) == (["poison"], 2_000)
    assert runs.total() - len(runs) <= (limit - 1) * 2 * (1 + PREFETCH), "the last crash repeats no other messages"


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 4])
def test_no_short_task_waits_for_a_long_one(gimmal_cluster: LocalCluster, name: str, shards: int) -> None:
    """The long task ends only after all short ones. The longest wait is printed."""
    started_at: dict[object, float] = {}
    may_end = threading.Event()

    def handle(payload: object) -> None:
        started_at[payload] = time.monotonic()
        if payload == "long":
            may_end.wait(LONG_S)

    with gimmal_cluster.connect(timeout=LONG_S) as first, gimmal_cluster.connect(timeout=LONG_S) as second:
        queue = first.queue(name, shards=shards)
        for client in (first, second):
            client.queue(name, shards=shards).start_consumer(None, handle)
        queue.produce_many(["warm"] * 3_000)
        wait_until(lambda: is_empty(queue), "both workers have earned their credit")
        sent_at = time.monotonic()
        queue.produce_many(["long", *range(500)])
        try:
            wait_until(lambda: len(started_at) == 502, "all short tasks have started while the long one runs", 10.0)
        finally:
            may_end.set()
    print(f"\n{shards} shards: the longest wait of 500 short tasks was {max(started_at.values()) - sent_at:.3f} s")
