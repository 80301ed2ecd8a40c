"""Workers empty a queue on a node that refuses all other writes."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import gimmal
from tests.integration.full_node import MEMORY_BYTES, RESULT, fill, small_node
from tests.integration.waiting import PATIENCE_S, wait_until


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with small_node() as url:
        for name in ("threads", "tasks", "by hand"):
            gimmal.shared(url).queue(name, max_attempts=1).produce_many([MEMORY_BYTES, len(RESULT)])
        fill(url)
        yield url


def check_that_only_the_job_that_never_fits_is_left(db: gimmal.Client, name: str) -> None:
    wait_until(lambda: db.queue(name).stats()["completed"] == 1, "the second job is complete")
    assert db.queue(name).stats()["dead_letter"] == 0
    assert db.queue(f"after {name}").stats()["pending"] == 2
    with pytest.raises(gimmal.OutOfMemory):
        db.queue(name).produce(RESULT)


def test_a_handler_writes_through_a_client_that_a_producer_shares(url: str) -> None:
    db = gimmal.shared(url)

    def handle(size: int) -> None:
        with db.lock("lock"):
            db.set("result of a thread", bytes(size))
        db.queue("after threads").submit(RESULT).result()
        db.transact(lambda tx: tx.produce("after threads", RESULT))

    with gimmal.connect(url) as new:
        new.queue("threads").start_consumer(None, handle)
        new.queue("new").start_consumer(None, handle, group="new")
        check_that_only_the_job_that_never_fits_is_left(db, "threads")


def test_a_coroutine_writes(url: str) -> None:
    async def main() -> None:
        async def handle(size: int) -> None:
            await db.set("result of a task", bytes(size))
            await db.queue("after tasks").produce_many([RESULT, RESULT])

        async with await gimmal.connect_async(url) as db:
            await db.queue("tasks").start_consumer(None, handle)
            await asyncio.to_thread(check_that_only_the_job_that_never_fits_is_left, gimmal.shared(url), "tasks")

    asyncio.run(main())


def test_a_thread_writes_between_consume_and_ack(url: str) -> None:
    db = gimmal.shared(url)
    queue = db.queue("by hand")
    for is_of_queue in (True, False):
        message = queue.consume(timeout=PATIENCE_S) if is_of_queue else db.consume([queue], timeout=PATIENCE_S)
        assert message is not None
        db.set(message.id, RESULT)
        queue.ack(message)
        with pytest.raises(gimmal.OutOfMemory):
            db.set("too late", RESULT)


def test_of_a_shared_batch_only_the_messages_of_workers_are_accepted(url: str) -> None:
    async def main() -> list[Any]:
        async with await gimmal.connect_async(url) as db:
            queue, futures = db.queue("by hand"), []
            for _ in range(2):
                with gimmal.as_worker():
                    futures.append(await queue.submit(RESULT))
                futures.append(await queue.submit(RESULT))
            return await asyncio.gather(*futures, return_exceptions=True)

    assert list(map(type, asyncio.run(main()))) == [str, gimmal.OutOfMemory] * 2
