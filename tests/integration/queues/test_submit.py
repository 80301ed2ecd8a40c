"""Messages that are produced in the background, against real nodes."""

import asyncio
import multiprocessing
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest

import gimmal
from gimmal.client.queues import outbox
from gimmal.client.queues.produce import produce_many
from gimmal.client.sync import producer
from gimmal.testing import LocalCluster

LONG_S = 60.0  # the longest timeout: for calls that are to succeed on a machine however slow


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[gimmal.Client]:
    with gimmal_cluster.connect(timeout=LONG_S) as client:
        yield client


@pytest.fixture
def name(gimmal_prefix: str) -> str:
    return f"{gimmal_prefix}tasks"


def unanswered(*_: Any, **__: Any) -> Any:
    yield from ()
    raise gimmal.OperationTimeout("no reply", maybe_applied=True)


def test_messages_keep_their_order_across_handles_and_delivery_options(db: gimmal.Client, name: str) -> None:
    futures = [db.queue(name).submit(number, expires=600 + number // 300) for number in range(900)]
    db.queue(name).flush()
    messages = db.queue(name).consume_many(900)
    assert [(message.id, message.payload) for message in messages] == [
        (future.result(0), number) for number, future in enumerate(futures)
    ]


def test_a_failure_is_in_its_future_in_the_log_and_in_one_flush(
    db: gimmal.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    queue = db.queue(name, max_length=1)
    queue.produce("fills it")
    assert isinstance(queue.submit("refused").exception(LONG_S), gimmal.QueueFull)
    assert "submit failed for 1 submitted message: " in caplog.text
    with pytest.raises(gimmal.QueueFull):
        queue.flush()
    queue.flush()
    queue.submit("refused")
    assert not db.close()


@pytest.mark.parametrize("shards", [1, 2])
def test_a_queue_takes_the_messages_of_a_batch_that_fit(gimmal_cluster: LocalCluster, name: str, shards: int) -> None:
    async def run() -> list[bool]:
        async with gimmal_cluster.connect_async(timeout=LONG_S) as client:
            queue = client.queue(name, max_length=14, shards=shards)
            futures = [await queue.submit(number) for number in range(40)]  # they leave as one batch
            with pytest.raises(gimmal.QueueFull):
                await queue.flush()
            return [future.exception() is None for future in futures]

    assert asyncio.run(run()) == [True] * 14 + [False] * 26


@pytest.mark.parametrize("end", [lambda queue: queue.flush(), lambda _: producer._drain_all()], ids=["flush", "exit"])
def test_the_default_wait_lasts_while_messages_are_added(
    db: gimmal.Client, name: str, end: Callable[[gimmal.Queue], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, may_send, own = db.queue(name), threading.Semaphore(0), db._producer.get()

    def held_back(*arguments: Any, **options: Any) -> Any:
        may_send.acquire(timeout=LONG_S)
        return (yield from produce_many(*arguments, **options))

    def time_out_after_one_batch(is_met: Callable[[], bool], _: float) -> bool:
        if not is_met():
            may_send.release()
            own._has_results.wait(LONG_S)
        return is_met()

    monkeypatch.setattr(outbox, "produce_many", held_back)
    futures = [db.queue(name, lease=lease).submit("task") for lease in (30, None, 30)]  # each is a batch
    monkeypatch.setattr(own._has_results, "wait_for", time_out_after_one_batch)
    try:
        end(queue)
        assert all(future.done() for future in futures)
    finally:
        monkeypatch.undo()
        may_send.release(len(futures))


def test_a_full_buffer_waits_and_then_refuses(db: gimmal.Client, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, may_send = db.queue(name), threading.Event()

    def held_back(*arguments: Any, **options: Any) -> Any:
        may_send.wait(LONG_S)
        return (yield from produce_many(*arguments, **options))

    monkeypatch.setattr(outbox, "MESSAGES_MAX", 2)
    monkeypatch.setattr(outbox, "produce_many", held_back)
    for number in range(2):
        queue.submit(number)
    with pytest.raises(gimmal.Overloaded, match="2 submitted messages without a reply"):
        queue.submit("refused", timeout=0.01)
    with pytest.raises(gimmal.OperationTimeout):
        queue.flush(timeout=0.01)
    may_send.set()
    for number in range(2, 9):
        queue.submit(number)
    queue.flush()
    assert [message.payload for message in queue.consume_many(99)] == list(range(9))


def test_close_flushes(gimmal_cluster: LocalCluster, db: gimmal.Client, name: str) -> None:
    with gimmal_cluster.connect(timeout=LONG_S) as client:
        queue = client.queue(name, shards=2)
        for number in range(500):
            queue.submit(number)
    assert db.queue(name).stats()["pending"] == 500
    with pytest.raises(gimmal.ClientClosed):
        queue.submit("late")


@pytest.mark.parametrize("is_async", [False, True])
def test_close_gives_up_after_one_batch_has_timed_out(
    gimmal_cluster: LocalCluster,
    db: gimmal.Client,
    name: str,
    is_async: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    leases = range(1, 6)  # other settings begin another batch

    def unanswered_at_close(*_: Any, **__: Any) -> Any:
        if not is_async:
            own = db._producer.get()
            with own._lock:
                own._has_messages.wait_for(lambda: own._is_closed, LONG_S)
        yield from unanswered()

    async def run() -> tuple[list[Any], bool]:
        client = await gimmal_cluster.connect_async(timeout=LONG_S)
        return [await client.queue(name, lease=lease).submit("task") for lease in leases], await client.close()

    monkeypatch.setattr(outbox, "produce_many", unanswered_at_close)
    if is_async:
        futures, is_clean = asyncio.run(run())
    else:
        futures, is_clean = [db.queue(name, lease=lease).submit("task") for lease in leases], db.close()
    assert [type(future.exception()) for future in futures] == [gimmal.OperationTimeout, *[gimmal.ClientClosed] * 4]
    assert (is_clean, "submit failed for 4 submitted messages" in caplog.text) == (False, True)


def test_asyncio_waits_for_room_reports_failures_and_flushes_at_close(
    gimmal_cluster: LocalCluster, db: gimmal.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox, "MESSAGES_MAX", 100)

    async def run() -> None:
        async with gimmal_cluster.connect_async(timeout=LONG_S) as client:
            queue = client.queue(name, shards=1)
            assert await (await queue.submit(0))
            refused = await client.queue(name, shards=2).submit("other settings")
            with pytest.raises(gimmal.QueueSettingsMismatch):
                await queue.flush()
            assert isinstance(refused.exception(), gimmal.QueueSettingsMismatch)
            for number in range(1, 500):
                (await queue.submit(number)).cancel()  # this only drops the result

    asyncio.run(run())
    assert [message.payload for message in db.queue(name).consume_many(999)] == list(range(500))


@pytest.mark.parametrize("when", ["unsent", "on its way", "as a cancelled task cleans up"])
@pytest.mark.parametrize("is_shared", [True, False])
def test_the_end_of_asyncio_run_waits_for_the_messages(
    gimmal_cluster: LocalCluster, db: gimmal.Client, name: str, when: str, is_shared: bool
) -> None:
    url, futures, tasks = f"gimmal://{gimmal_cluster.seeds}?timeout={LONG_S}", [], []

    async def submit(client: gimmal.AsyncClient) -> None:
        futures.extend([await client.queue(name, lease=lease).submit(lease) for lease in (30, None, 30)])  # 3 batches

    async def clean_up(client: gimmal.AsyncClient) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await submit(client)

    async def run() -> gimmal.AsyncClient:
        client = await (gimmal.shared_async(url) if is_shared else gimmal.connect_async(url))
        if when == "as a cancelled task cleans up":
            tasks.append(asyncio.create_task(clean_up(client)))
        else:
            await submit(client)
        if when != "unsent":
            await asyncio.sleep(0)
        return client

    asyncio.run(asyncio.run(run()).close(0))
    assert [message.id for message in db.queue(name).consume_many(9)] == [future.result() for future in futures] != []


def test_a_cancellation_gives_up_in_an_outage_and_later_messages_are_sent(
    gimmal_cluster: LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        async with gimmal_cluster.connect_async(timeout=LONG_S) as client:
            monkeypatch.setattr(outbox, "produce_many", unanswered)
            futures = [await client.queue(name, lease=lease).submit("task") for lease in (1, 2, 3)]
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:  # as `asyncio.run` does
                task.cancel()
            await asyncio.wait(others)
            assert [type(one.exception()) for one in futures] == [gimmal.OperationTimeout, *[gimmal.ClientClosed] * 2]
            monkeypatch.undo()
            assert await (await client.queue(name).submit("later"))

    asyncio.run(run())


def test_an_interrupt_while_a_batch_is_sent_ends_the_loop_and_fails_the_messages(
    gimmal_cluster: LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    futures = []

    async def run() -> None:
        client = await gimmal.shared_async(f"gimmal://{gimmal_cluster.seeds}")
        futures.extend([await client.queue(name, lease=lease).submit("task") for lease in (1, 2)])
        await asyncio.Event().wait()

    monkeypatch.setattr(outbox, "produce_many", mock.Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(run())
    assert [type(future.exception()) for future in futures] == [gimmal.OperationTimeout] * 2
    assert "submit failed for 2 submitted messages" in caplog.text


@pytest.mark.slow
def test_a_program_that_ends_without_close_flushes(gimmal_cluster: LocalCluster, db: gimmal.Client, name: str) -> None:
    program = "import gimmal, sys; [*map(gimmal.connect(sys.argv[1], timeout=60).queue(sys.argv[2]).submit, [0] * 900)]"
    subprocess.run([sys.executable, "-c", program, gimmal_cluster.seeds, name], check=True, timeout=LONG_S)
    assert db.queue(name).stats()["pending"] == 900


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_process_sends_its_own_messages_and_not_those_of_its_parent(db: gimmal.Client, name: str) -> None:
    queue = db.queue(name)
    for number in range(900):
        queue.submit(number)
    child = multiprocessing.get_context("fork").Process(target=queue.submit, args=("child",))
    child.start()
    child.join(LONG_S)
    queue.flush()
    assert (child.exitcode, queue.stats()["pending"]) == (0, 901)
