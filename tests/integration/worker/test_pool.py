"""`ConsumerPool` within the test's process, where a commit can be made to fail."""

import asyncio
import logging
from typing import Any

import pytest

import gimmal
from gimmal.client.pool.threads import ConsumerPool
from gimmal.client.queues.consumer_core import ConsumerOptions
from gimmal.client.transactions.batches import Batches, Handling, fits_batch
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S, wait_until


@pytest.mark.parametrize("shards", [1, 4])
def test_a_commit_is_repeated_unless_it_would_hold_up_other_shards(
    shards: int,
    gimmal_cluster: LocalCluster,
    gimmal_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    commit, failures_left = Batches.commit, 3 if shards == 1 else 10**9
    attempts: dict[str, int] = {}

    def failing_in_shard_0(batches: Batches) -> Any:
        nonlocal failures_left
        if batches.waiting[0].shard == 0 and failures_left:
            failures_left -= 1
            raise gimmal.NoRoute("the shard is down")
        yield from commit(batches)

    async def main() -> None:
        async def handle(handling: Handling) -> None:
            async with db.transaction() as tx:
                tx.ack(handling.message)
                if fits_batch(handling.message, tx._view.buffer):
                    handling.buffer, tx._is_committed_elsewhere = tx._view.buffer, True
            attempts[handling.message.id] = handling.message.attempts

        async with gimmal_cluster.connect_async() as db:
            queue = db.queue(gimmal_prefix, shards=shards)
            for number in range(12):
                await queue.produce(number)
            pool = ConsumerPool(2, logging.WARNING)
            await pool.start_consumer(queue, handle, ConsumerOptions(None, "default", 2, None, pass_message=True))
            try:
                await asyncio.to_thread(wait_until, lambda: caplog.text.count("completed:") == 12, "all are completed")
            finally:
                pool.stop()
            await queue.delete()

    monkeypatch.setattr(Batches, "commit", failing_in_shard_0)
    asyncio.run(main())
    assert sum(count > 1 for count in attempts.values()) == (0 if shards == 1 else 3)


def test_an_outdated_job_that_gets_no_second_run_may_still_join_batches(
    gimmal_cluster: LocalCluster, gimmal_prefix: str
) -> None:
    async def main() -> None:
        async def handle(handling: Handling) -> None:
            async with db.transaction() as tx:
                await tx.get(gimmal_prefix)
                tx.ack(handling.message)
                handling.buffer, tx._is_committed_elsewhere = tx._view.buffer, True
            await db.incr(gimmal_prefix)
            pool.stop()
            has_run.set()

        async with gimmal_cluster.connect_async() as db, asyncio.timeout(PATIENCE_S):
            queue, pool, has_run = db.queue(gimmal_prefix), ConsumerPool(2, logging.DEBUG), asyncio.Event()
            job_id = await queue.produce(0)
            await pool.start_consumer(queue, handle, ConsumerOptions(None, "default", 2, None, pass_message=True))
            await has_run.wait()
            while (status := await queue.get(job_id)).state != "waiting":
                await asyncio.sleep(0.05)
            assert status.attempts == 0, "a job commits alone from its third delivery on"
            await queue.delete()

    asyncio.run(main())
