"""`ConsumerPool` within the test's process, where a commit can be made to fail."""

import asyncio
from typing import Any

import pytest

import gimmal
from gimmal.client.transactions.batches import Batches
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until


@pytest.mark.parametrize("shards", [1, 4])
def test_a_commit_is_repeated_unless_it_would_hold_up_other_shards(
    shards: int, gimmal_cluster: LocalCluster, gimmal_prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_commit, failures_left = Batches.start_commit, 3 if shards == 1 else 10**9
    completed: list[gimmal.Message] = []

    def failing_in_shard_0(batches: Batches, new_id: Any) -> Any:
        nonlocal failures_left
        if batches.waiting[0].shard == 0 and failures_left:
            failures_left -= 1
            raise gimmal.NoRoute("the shard is down")
        yield from start_commit(batches, new_id)

    async def main() -> None:
        async def handle(message: gimmal.Message) -> None:
            async with db.transaction() as tx:
                tx.ack(message, batch=True)

        async with gimmal_cluster.connect_async() as db:
            queue = db.queue(gimmal_prefix, shards=shards)
            for number in range(12):
                await queue.produce(number)
            pool = gimmal.ConsumerPool(2, on_completed=lambda message, _: completed.append(message))
            await pool.start_consumer(queue, handle)
            try:
                await asyncio.to_thread(wait_until, lambda: len(completed) == 12, "all messages are completed")
            finally:
                pool.stop()
            await queue.delete()

    monkeypatch.setattr(Batches, "start_commit", failing_in_shard_0)
    asyncio.run(main())
    assert sum(message.attempts > 1 for message in completed) == (0 if shards == 1 else 3)
