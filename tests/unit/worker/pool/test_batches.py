"""The transactions of many handlers commit as one, on three nodes in simulated time."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

import gimmal
from gimmal.client.transactions.advisory_locks import random_id
from gimmal.store.keys import INCR
from gimmal.store.queues.commands import PRODUCE_FOR_TENANTS
from gimmal.store.transactions.advisory_locks import RESERVE, RESERVE_STEPS
from gimmal.store.transactions.commands import COMMIT
from gimmal.wire import limits
from gimmal.wire.commands import steps_of
from gimmal.worker.pool.batches import Batches, Handling, fits_batch
from tests.harness.cluster.awaited import SimulatedClient, Task, finish, run
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_network import three_replicas


class Scene:
    """A consumer that holds `count` messages, whose payloads are their positions."""

    def __init__(self, count: int, partitions: int = 8, **settings: Any) -> None:
        self.world = QueueWorld(table=three_replicas(partitions))
        self.client = self.world.client()
        self.db, self.queue = SimulatedClient(self.client), self.client.queue("pay", **settings)
        self.queue.now(self.queue.produce_many(range(count)))
        self.messages = self.queue.now(self.queue.consume(most=count))
        self.batches = Batches(random_id)

    def handle(self, message: gimmal.Message, steps: Callable[[Any], Any] = lambda tx: None) -> bool:
        """Run a handler that also counts in "paid". Return whether it has left its transaction to the consumer."""

        async def handler() -> None:
            async with self.db.transaction() as tx:
                if (read := steps(tx)) is not None:
                    await read
                tx.incr("paid")
                tx.ack(message)
                if fits_batch(message, tx._view.buffer):
                    handling.buffer, tx._is_committed_elsewhere = tx._view.buffer, True

        handling = Handling(message, 0.0)
        run(self.world, handler())
        if handling.buffer is not None:
            self.batches.add(handling)
        return handling.buffer is not None

    async def committing(self) -> dict[int, type]:
        failed: dict[int, type] = {}
        while self.batches.waiting:
            try:
                self.batches.close()
                await self.db._run_flow(self.batches.commit(), None)
                self.batches.end_commit(None)
            except gimmal.GimmalError as error:
                failed |= {one.message.payload: type(error) for one in self.batches.end_commit(error)}
        return failed

    def commit(self) -> dict[int, type]:
        """Commit all batches, and return the errors by payload."""
        return run(self.world, self.committing())

    def get(self, key: str) -> Any:
        return run(self.world, self.db.transact(lambda tx: tx.get(key)))


def setting(key: str, value: object) -> Callable[[Any], None]:
    return lambda tx: tx.set(key, value)


def test_one_commit_has_the_writes_and_acks_of_all_in_their_order() -> None:
    scene = Scene(10)
    assert all(scene.handle(message, setting("last", message.payload)) for message in scene.messages)
    assert (scene.get("paid"), scene.queue.counts().completed) == (None, 0)
    assert scene.commit() == {}
    assert (scene.get("paid"), scene.get("last"), scene.queue.counts().completed) == (10, 9, 10)
    assert len(scene.client.sent_commands(COMMIT)) == 1


def test_the_messages_and_the_increments_of_a_batch_share_steps() -> None:
    def produce(number: int, tx: Any) -> None:
        tx.produce("next", number, dedup_id=str(min(number, 4)), priority=number // 3, tenant="ab"[number % 2])

    scene = Scene(6, partitions=1)
    for message in scene.messages:
        scene.handle(message, partial(produce, message.payload))
    assert scene.commit() == {}
    (commit,) = scene.client.sent_commands(COMMIT)
    codes = [code for code, *_ in steps_of(commit)]
    assert (codes.count(INCR), codes.count(PRODUCE_FOR_TENANTS)) == (1, 1)
    queue = scene.client.queue("next")
    assert [message.payload for message in queue.now(queue.consume(most=9))] == [3, 4, 0, 1, 2]
    assert scene.get("paid") == 6


def test_a_batch_that_has_read_nothing_may_grow_until_it_is_closed() -> None:
    scene = Scene(1)
    scene.handle(scene.messages[0], setting("k", 1))
    assert scene.batches.should_grow
    scene.batches.close()
    assert not scene.batches.should_grow


@pytest.mark.slow
def test_a_transaction_has_more_messages_than_one_command() -> None:
    def produce(tx: Any) -> None:
        for number in range(limits.PRODUCE_MAX + 1):
            tx.produce("next", number, delay=number % 2 * 60)

    scene = Scene(1)
    scene.handle(scene.messages[0], produce)
    assert scene.commit() == {}
    queue = scene.client.queue("next")
    due = queue.now(queue.consume(most=limits.PRODUCE_MAX))
    assert [message.payload for message in due] == list(range(0, limits.PRODUCE_MAX + 1, 2))


def test_a_refused_step_and_a_lost_lease_fail_alone() -> None:
    scene = Scene(9)
    for message in scene.messages:
        scene.handle(message, setting("paid" if message.payload == 3 else "other", "no number"))
    scene.queue.now(scene.queue.nack(scene.messages[7], requeue=False))
    assert scene.commit() == {3: gimmal.NotAnInteger, 7: gimmal.StaleLease}
    assert scene.get("paid") == scene.queue.counts().completed == 7


def test_a_batch_whose_reply_was_lost_is_not_applied_again_and_takes_no_later_member() -> None:
    scene = Scene(3)
    *earlier, later = scene.messages
    for message in earlier:
        scene.handle(message)
    scene.batches.close()
    run(scene.world, scene.db._run_flow(scene.batches.commit(), None))
    scene.handle(later)
    assert len(scene.batches.waiting) == 2
    assert scene.commit() == {0: gimmal.StaleLease, 1: gimmal.StaleLease}
    assert scene.get("paid") == 3


def test_a_job_that_another_delivery_has_completed_does_not_count_as_committed() -> None:
    scene = Scene(1)
    scene.handle(scene.messages[0])
    scene.batches.close().buffer.may_be_applied = True
    scene.queue.now(scene.queue.nack(scene.messages[0]))
    scene.world.run(2.0)
    (again,) = scene.queue.now(scene.queue.consume())
    scene.queue.now(scene.queue.ack(again))
    assert scene.commit() == {0: gimmal.StaleLease}


def test_what_cannot_join_a_batch_commits_at_once() -> None:
    scene = Scene(7)
    checks, checks_version, reads_ttl, large, snoozed, first, second = scene.messages
    assert not scene.handle(checks, lambda tx: tx.check("limit"))
    assert not scene.handle(checks_version, lambda tx: tx.check("limit", 0))
    assert not scene.handle(reads_ttl, lambda tx: tx.ttl("limit"))
    assert scene.handle(large, setting("large", bytes(50_000)))
    assert scene.handle(replace(snoozed, attempts=9))
    assert not scene.handle(first, lambda tx: tx.ack(second))
    assert (scene.get("paid"), scene.queue.counts().completed) == (4, 5)


def test_a_postponed_commit_still_checks_what_it_has_read() -> None:
    async def read_and_leave() -> None:
        async with scene.db.transaction() as tx:
            tx.set("paid", await tx.get("paid", 0) + 1)
            tx.ack(reader)
            tx._is_committed_elsewhere = True
            scene.batches.add(Handling(reader, 0.0, tx._view.buffer), alone=True)

    scene = Scene(3)
    earlier, reader, later = scene.messages
    scene.handle(earlier)
    run(scene.world, read_and_leave())
    scene.handle(later)
    assert scene.commit() == {1: gimmal.Conflict}
    assert scene.get("paid") == 2


@pytest.mark.slow
def test_batches_are_divided_by_shard_and_by_size() -> None:
    scene = Scene(160, shards=2)
    assert all(scene.handle(message, setting("result", bytes(40_000))) for message in scene.messages)
    assert len(scene.batches.waiting) > 2
    assert scene.commit() == {}
    assert scene.get("paid") == scene.queue.counts().completed == 160


@pytest.mark.slow
def test_a_very_large_job_is_a_batch_by_itself_and_no_batch_stays_half_empty() -> None:
    scene = Scene(4)
    for message, size in zip(scene.messages, (1, 4_000_000, 1_900_000, 750_000), strict=True):
        assert scene.handle(message, setting("result", bytes(size)))
    assert [len(batch.members) for batch in scene.batches.waiting] == [1, 1, 2]
    assert (scene.commit(), scene.get("paid")) == ({}, 4)


@pytest.mark.slow
def test_the_waiting_batches_grow_when_a_commit_has_met_others() -> None:
    async def read_and_write(tx: Any) -> None:
        await tx.get("limit")
        tx.set("result", bytes(200_000))

    scene = Scene(12)
    for message in scene.messages:
        scene.handle(message, read_and_write)
    assert [len(batch.members) for batch in scene.batches.waiting] == [3] * 4
    first = scene.batches.close()
    first.advisory_lock.include(first.buffer.key_steps)
    first.advisory_lock.has_met_others = True
    run(scene.world, scene.db._run_flow(scene.batches.commit(), None))
    scene.batches.end_commit(None)
    payloads = [[member.message.payload for member in batch.members] for batch in scene.batches.waiting]
    assert payloads == [[3, 4, 5, 6, 7, 8], [9, 10, 11]]
    assert (scene.commit(), scene.get("paid")) == ({}, 12)


def test_a_reader_has_the_more_time_the_larger_it_is_and_commits_alone_only_if_it_is_slow_again() -> None:
    async def read(tx: Any, count: int) -> None:
        await tx.get_many(map(str, range(count)))

    scene = Scene(2)
    for message, count in zip(scene.messages, (1, 200), strict=True):
        scene.handle(message, partial(read, count=count))
    small, large = scene.batches.waiting[0].members
    for member in small, large:
        member.note_end(member.steps, member.reads_until + 1)
        assert member.reason_to_commit_alone(member.steps) == ""
        member.message = replace(member.message, attempts=2)
    assert "it reads, and has taken" in small.reason_to_commit_alone(small.steps)
    assert large.reason_to_commit_alone(large.steps) == ""


@pytest.mark.slow
@pytest.mark.parametrize("hot_count", [1, 6])
def test_wide_transactions_on_hot_keys_need_one_turn_each(hot_count: int) -> None:
    async def pay(name: str) -> None:
        async with scene.db.transaction() as tx:
            for key in [f"hot:{number % hot_count}" for number in range(12)] + [name * size for size in range(1, 19)]:
                tx.incr(key)

    scene = Scene(1, partitions=64)
    finish(scene.world, *[Task(scene.world, pay(name)) for name in "abc"])
    assert scene.get("hot:0") == 3 * 12 // hot_count
    turns = [token for _, token, *_ in scene.client.sent_commands(RESERVE, RESERVE_STEPS)]
    assert 0 < len(set(turns)) <= 3
