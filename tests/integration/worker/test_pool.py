"""`ConsumerPool` within the test's process, where a commit can be made to fail."""

import asyncio
import logging
from typing import Any

import pytest

import gimmal
from gimmal.client.deliveries import Receipt
from gimmal.client.flows import Flow
from gimmal.client.pool.threads import ConsumerPool
from gimmal.client.queues.consumer_core import ConsumerCore, ConsumerOptions
from gimmal.client.queues.settle import Failures
from gimmal.client.transactions.batches import Batches, Handling, fits_batch
from gimmal.client.transactions.buffer import TransactionBuffer
from gimmal.testing import LocalCluster
from gimmal.worker.attempt import Attempt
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


@pytest.mark.parametrize(("failures_of_shard", "deliveries"), [(3, 1), (0, 2)], ids=["whole store", "other partition"])
def test_a_commit_across_partitions_is_repeated_only_while_its_queue_is_down_too(
    failures_of_shard: int,
    deliveries: int,
    gimmal_cluster: LocalCluster,
    gimmal_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The whole store returns just after the fourth commit has failed. Another partition outlasts a delivery."""
    commit, renew, down = Batches.commit, ConsumerCore.renew, gimmal.NoRoute("the partition is down")
    keys = [f"{gimmal_prefix}{number}" for number in range(8)]
    runs = failures = 0

    def failing_commit(batches: Batches) -> Flow[None]:
        nonlocal failures
        if runs == 1 and failures < 4:
            failures += 1
            raise down
        yield from commit(batches)

    def failing_renew(core: ConsumerCore, receipts: list[Receipt]) -> Flow[Failures]:
        return dict.fromkeys(receipts, down) if failures <= failures_of_shard else (yield from renew(core, receipts))

    async def main() -> None:
        async def handle(handling: Handling) -> None:
            nonlocal runs
            runs += 1
            async with db.transaction() as tx:
                for key in keys:
                    tx.incr(key)
                tx.ack(handling.message)
                handling.buffer, tx._is_committed_elsewhere = tx._view.buffer, True

        async with gimmal_cluster.connect_async() as db, asyncio.timeout(PATIENCE_S):
            queue, pool = db.queue(gimmal_prefix), ConsumerPool(2, logging.DEBUG)
            job_id = await queue.produce(0)
            await pool.start_consumer(queue, handle, ConsumerOptions(None, "default", 2, None, pass_message=True))
            while (await queue.get(job_id)).state != "completed":
                await asyncio.sleep(0.05)
            pool.stop()
            assert await db.get_many(keys) == dict.fromkeys(keys, 1)
            await queue.delete()

    monkeypatch.setattr(Batches, "commit", failing_commit)
    monkeypatch.setattr(ConsumerCore, "renew", failing_renew)
    asyncio.run(main())
    assert runs == deliveries


@pytest.mark.parametrize("error", [gimmal.NoRoute("the store is down"), gimmal.Overloaded("a backup is running")])
@pytest.mark.parametrize("has_conflict", [False, True])
def test_a_sequential_job_waits_for_the_repeated_commit_of_the_one_before_it(
    error: gimmal.GimmalError,
    has_conflict: bool,
    gimmal_cluster: LocalCluster,
    gimmal_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app, key = gimmal.App(gimmal_prefix.rstrip(":"), f"gimmal://{gimmal_cluster.seeds}"), f"{gimmal_prefix}count"
    commit, errors, runs = TransactionBuffer.commit, [error] * 4, []

    @app.job(transaction=True)
    def count(tx: gimmal.Transaction, number: int) -> None:
        tx.set(key, app.db.get(key, 0) + 1)  # no commit checks this read
        if has_conflict and not tx.get(f"{key}:changed"):
            app.db.set(f"{key}:changed", True)
        runs.append(number)

    def failing_commit(buffer: TransactionBuffer, *arguments: Any) -> Flow[None]:
        if errors:
            raise errors.pop()
        yield from commit(buffer, *arguments)

    def failing_renew(core: ConsumerCore, receipts: list[Receipt]) -> Flow[Failures]:
        yield from ()
        return dict.fromkeys(receipts, error)

    def handle(handling: Handling) -> None:
        Attempt(count._definition, handling, asyncio.run, in_worker=True).make()

    async def main() -> None:
        async with gimmal_cluster.connect_async() as db, asyncio.timeout(PATIENCE_S):
            queue, pool = db.queue(count.queue.name), ConsumerPool(1, logging.DEBUG)
            await pool.start_consumer(queue, handle, ConsumerOptions(None, "default", 1, None, pass_message=True))
            while (await queue.stats())["completed"] < 2:
                await asyncio.sleep(0.05)
            pool.stop()

    monkeypatch.setattr(TransactionBuffer, "commit", failing_commit)
    monkeypatch.setattr(ConsumerCore, "renew", failing_renew)
    with app.db:
        count.enqueue_many([{"number": 1}, {"number": 2}])
        asyncio.run(main())
        assert app.db.get(key) == 2
        assert has_conflict or runs == [1, 2]
        count.queue.delete()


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
