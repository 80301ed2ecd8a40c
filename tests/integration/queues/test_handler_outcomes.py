"""Handlers that hang or decide about their retry, and the ways to name a consumer."""

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

import pytest

from gimmal import AsyncConsumer, Client, Consumer, InvalidArgument, Message, OutOfMemory, Reject, Retry, StaleLease
from gimmal.client.queues.feed import receipt_in
from gimmal.client.queues.settle import _revoked, revoke
from gimmal.testing import LocalCluster

PATIENCE_S = 60.0
HOUR_S = 3600


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[Client]:
    with gimmal_cluster.connect(timeout=PATIENCE_S) as client:
        yield client


class Hang:
    """A call that blocks until the test lets it go on."""

    def __init__(self) -> None:
        self.has_begun, self.may_end = threading.Event(), threading.Event()

    def wait_for_the_socket(self) -> None:
        self.has_begun.set()
        self.may_end.wait(2 * PATIENCE_S)

    def last_an_hour(self, consumer: Consumer | AsyncConsumer) -> None:
        assert self.has_begun.wait(PATIENCE_S)
        consumer._watchdog.check(time.monotonic() + HOUR_S)


def test_a_hung_thread_fails_its_attempt_and_has_no_slot_until_it_returns(
    db: Client, gimmal_prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    jobs, hang, seen = db.queue(gimmal_prefix, backoff=HOUR_S, backoff_max=HOUR_S), Hang(), SimpleQueue[Any]()

    def handle(message: Message) -> None:
        try:
            with db.transaction() as tx:
                tx.incr(gimmal_prefix)
                tx.ack(message)
                hang.wait_for_the_socket()
            seen.put(message.payload)
        except StaleLease:
            seen.put("refused")

    jobs.produce_many(["hangs", "next"])
    consumer = jobs.start_consumer(handle, pass_message=True, time_limit=HOUR_S, on_time_limit=seen.put)
    hang.last_an_hour(consumer)
    with pytest.raises(StaleLease, match="time limit"):
        jobs.ack(seen.get(timeout=PATIENCE_S))
    assert consumer._feed.flush(PATIENCE_S)
    assert [(one.status, one.retry_count) for one in jobs.peek()] == [("waiting", 0), ("retrying", 1)]
    assert "in wait_for_the_socket\n" in caplog.text
    hang.may_end.set()
    assert [seen.get(timeout=PATIENCE_S) for _ in range(2)] == ["refused", "next"]
    assert consumer.stop(PATIENCE_S)
    assert (db.get(gimmal_prefix), jobs.stats()["delayed"]) == (1, 1)


def test_a_late_ack_by_id_does_not_settle_the_next_delivery(db: Client, gimmal_prefix: str) -> None:
    jobs, hang, seen = db.queue(gimmal_prefix, backoff=0), Hang(), SimpleQueue[None]()
    message_id = jobs.produce("hangs")

    def handle(_: str) -> None:
        hang.wait_for_the_socket()
        with suppress(StaleLease):
            jobs.ack(message_id)
        seen.put(None)

    consumer = jobs.start_consumer(handle, time_limit=HOUR_S)
    hang.last_an_hour(consumer)
    assert consumer.stop(PATIENCE_S)
    assert jobs.consume(PATIENCE_S) is not None
    hang.may_end.set()
    seen.get(timeout=PATIENCE_S)
    assert jobs.stats()["completed"] == 0


def test_a_delivery_can_still_be_nacked_after_its_limit(db: Client, gimmal_prefix: str) -> None:
    jobs = db.queue(gimmal_prefix, max_attempts=1)
    jobs.produce("hangs")
    (message,) = jobs.consume_many(1)
    revoke(receipt_in(message))
    jobs.nack(message)
    assert len(jobs.dead_letters()) == 1


def test_the_node_refuses_the_late_transaction_of_another_process(db: Client, gimmal_prefix: str) -> None:
    jobs, hang, seen = db.queue(gimmal_prefix), Hang(), SimpleQueue[Message]()
    jobs.produce("hangs")
    consumer = jobs.start_consumer(lambda _: hang.wait_for_the_socket(), time_limit=HOUR_S, on_time_limit=seen.put)
    hang.last_an_hour(consumer)
    assert consumer.stop(PATIENCE_S)
    message = seen.get(timeout=PATIENCE_S)
    hang.may_end.set()
    del _revoked[receipt_in(message)]
    with pytest.raises(StaleLease), db.transaction() as tx:
        tx.ack(message)


def test_without_a_limit_there_is_one_warning(db: Client, gimmal_prefix: str, caplog: pytest.LogCaptureFixture) -> None:
    jobs, hang = db.queue(gimmal_prefix), Hang()
    jobs.produce("slow")
    consumer = jobs.start_consumer(lambda _: hang.wait_for_the_socket())
    for _ in range(2):
        hang.last_an_hour(consumer)
    hang.may_end.set()
    assert consumer.stop(PATIENCE_S)
    assert (caplog.text.count("in wait_for_the_socket"), jobs.stats()["completed"]) == (1, 1)


@pytest.mark.parametrize("kind", ["coroutine", "thread", "blocking", pytest.param("stubborn", marks=pytest.mark.slow)])
def test_a_consumer_for_asyncio_goes_on_after_the_limit(
    gimmal_cluster: LocalCluster, gimmal_prefix: str, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    hang, seen, reported = Hang(), SimpleQueue[str](), SimpleQueue[Message]()

    def block(job: str) -> None:
        hang.wait_for_the_socket()
        seen.put(job)

    async def wait_for_the_socket() -> None:
        with suppress(asyncio.CancelledError):
            asyncio.get_running_loop().call_soon(hang.has_begun.set)
            await asyncio.Event().wait()
        if kind == "stubborn":
            await asyncio.to_thread(hang.wait_for_the_socket)

    async def handle(job: str) -> None:
        if job == "hangs" and kind != "blocking":
            await wait_for_the_socket()
        block(job)

    def watch(consumer: AsyncConsumer) -> None:
        hang.last_an_hour(consumer)
        if kind in ("thread", "stubborn"):
            assert reported.get(timeout=PATIENCE_S).payload == "hangs"
        hang.may_end.set()
        assert [seen.get(timeout=PATIENCE_S) for _ in range(2)] == ["hangs", "next"]

    async def run() -> None:
        async with gimmal_cluster.connect_async(timeout=PATIENCE_S) as db:
            jobs = db.queue(gimmal_prefix, max_attempts=1)
            await jobs.produce_many(["hangs", "next"])
            handler = block if kind == "thread" else handle
            consumer = await jobs.start_consumer(handler, time_limit=HOUR_S, on_time_limit=reported.put)
            await asyncio.to_thread(watch, consumer)
            assert await consumer.stop(PATIENCE_S)
            (letter,) = await jobs.dead_letters()
            assert (letter.payload, letter.error) == ("hangs", "the handler exceeded its time limit of 3600 s")

    asyncio.run(run())
    assert "in wait_for_the_socket" in caplog.text


CLOSES_WHILE_THREADS_HANG = """
import asyncio, sys, threading, gimmal

name, seeds = sys.argv[1:]
begun = threading.Semaphore(0)

def hang(job):
    begun.release()
    threading.Event().wait()

async def main():
    async with gimmal.connect_async(seeds, timeout=60) as db:
        await db.queue(name).start_consumer(hang, time_limit=0.2)
        await asyncio.to_thread(begun.acquire)

asyncio.run(main())
with gimmal.connect(seeds, timeout=60) as db:
    db.queue(name).start_consumer(hang, time_limit=0.2)
    begun.acquire()
"""


@pytest.mark.slow
def test_a_process_with_hung_threads_exits(gimmal_cluster: LocalCluster, db: Client, gimmal_prefix: str) -> None:
    jobs = db.queue(gimmal_prefix, max_attempts=1)
    jobs.produce_many(["one", "two"])
    command = [sys.executable, "-c", CLOSES_WHILE_THREADS_HANG, gimmal_prefix, gimmal_cluster.seeds]
    subprocess.run(command, check=True, timeout=PATIENCE_S)
    assert ["time limit" in letter.error for letter in jobs.dead_letters()] == [True, True]


def test_a_handler_rejects_a_message_or_chooses_the_time_of_its_retry(db: Client, gimmal_prefix: str) -> None:
    jobs, seen = db.queue(gimmal_prefix), SimpleQueue[int]()
    errors = [Reject("no user"), ExceptionGroup("tasks", [Reject("no user")]), Retry(after=HOUR_S)]

    def handle(index: int) -> None:
        seen.put(index)
        raise errors[index] from OutOfMemory("the choice of the handler counts for more than this cause")

    jobs.produce_many(range(3))
    consumer = jobs.start_consumer(handle, prefetch=0)
    assert [seen.get(timeout=PATIENCE_S) for _ in errors] == [0, 1, 2]
    assert consumer.stop(PATIENCE_S)
    assert [(one.reason, one.error) for one in jobs.dead_letters()] == [("rejected", "Reject: no user")] * 2
    (later,) = jobs.peek()
    assert later.retry_count == 1
    assert (later.due_at or 0) > later.created_at + HOUR_S - 1


def test_options_that_cannot_work_are_refused(db: Client, gimmal_prefix: str) -> None:
    jobs: Any = db.queue(gimmal_prefix)
    with pytest.raises(InvalidArgument, match="after"):
        Retry(after=-1)
    with pytest.raises(InvalidArgument, match="pass a time_limit"):
        jobs.start_consumer(print, on_time_limit=print)
    with pytest.raises(TypeError, match="plain function"):
        jobs.start_consumer(print, time_limit=1, on_time_limit=asyncio.sleep)
    with pytest.raises(TypeError, match="name"):
        jobs.start_consumer("one", print, name="another")


def test_the_name_of_a_consumer_is_a_keyword_or_comes_first(db: Client, gimmal_prefix: str) -> None:
    jobs = db.queue(gimmal_prefix, lease=HOUR_S)
    jobs.produce_many(range(7))
    jobs.consume(1.0, name="a")
    jobs.consume("b", 1.0)
    jobs.consume(consumer_id="c")
    jobs.consume_many(1, 1.0, name="d")
    jobs.consume_many(1, "e", 1.0)
    db.consume([jobs], 1.0, name="f")
    db.consume([jobs], "g", 1.0)
    assert [message.consumer for message in jobs.peek()] == list("abcdefg")
