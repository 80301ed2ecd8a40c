"""Advisory locks, the runner that takes them after a conflict, the results of steps, and checks without locks."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from gimmal import AsyncTransaction
from gimmal.client.calls.flows import Flow
from gimmal.client.core.calls import Call
from gimmal.client.transactions.advisory_locks import AdvisoryLock, random_id
from gimmal.client.transactions.commit import commit_with_results
from gimmal.client.transactions.read_versions import validation, versioned
from gimmal.errors import Conflict, NotAnInteger, PermissionDenied
from gimmal.store.transactions.advisory_locks import RESERVE
from gimmal.store.transactions.commands import COMMIT, ID_BYTES, PREPARE
from gimmal.wire import limits
from gimmal.wire.codec import decode
from gimmal.wire.replication_messages import Append
from tests.changes import changed
from tests.harness.cluster.awaited import SimulatedClient, Task, finish, run
from tests.harness.cluster.fake_network import PEER_DELAY_S
from tests.harness.cluster.queue_world import QueueClient, QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, is_settled, keys_in, led_apart, without_early_return
from tests.unit.node.transactions.test_commit_order import lose_finishes
from tests.unit.node.transactions.test_overload import lock_for

pytestmark = pytest.mark.slow


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld(table=three_replicas(8))


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


def start(client: QueueClient, work: Call[Any] | Flow[Any], run_s: float = 0.05) -> RunningFlow:
    def flow() -> Flow[Any]:
        return (yield work) if isinstance(work, Call) else (yield from work)

    running = RunningFlow(client, flow(), 5.0, 0.0)
    client.world.run(run_s)
    return running


def reserved(client: QueueClient, *keys: str) -> tuple[AdvisoryLock, RunningFlow]:
    advisory_lock = AdvisoryLock()
    advisory_lock.include(Steps(client).incr(*keys).buffer.key_steps)
    return advisory_lock, start(client, advisory_lock.take())


def test_a_commit_returns_each_result_and_skips_refused_writes(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    new_id = partial(world.rng.randbytes, ID_BYTES)
    steps = Steps(client).incr(high).set(low, "text").incr(low, high).buffer.key_steps
    first, is_set, refused, second = start(client, commit_with_results(steps, new_id), 0.2).result()
    assert (first, is_set, type(refused), second) == (1, True, NotAnInteger, 2)
    steps = Steps(client).check(low, 0).incr(high).buffer.key_steps
    assert isinstance(start(client, commit_with_results(steps, new_id), 0.2).error(), Conflict)
    text = start(client, world.commands.get(low, None, "linearizable")).result()
    assert (text, world.value(high), is_settled(world)) == ("text", 2, True)


def test_the_next_leader_of_the_coordinator_returns_the_same_results(monkeypatch: pytest.MonkeyPatch) -> None:
    world = without_early_return(monkeypatch)
    client = world.client()
    low, high = led_apart(world, 2)
    keys = keys_in(world, low, high)
    lose_finishes(world, low, 0.7)
    steps = Steps(client).incr(*keys, keys[1]).buffer.key_steps
    running = start(client, commit_with_results(steps, partial(world.rng.randbytes, ID_BYTES)), 0.2)
    assert (world.value(keys[1]), running.is_done) == (2, False)
    world.kill(world.table.partitions[high].leader or "")
    world.run(3.0)
    assert (running.result(), list(map(world.value, keys))) == ([1, 1, 2], [1, 2])


def test_an_advisory_lock_ends_with_its_leader(world: QueueWorld, client: QueueClient) -> None:
    low, high = led_apart(world, 2)
    (key,) = keys_in(world, low)
    reserved(client, key)
    write = start(client, world.commands.incr(key, 1))
    world.become(world.with_leaders({low: world.table.partitions[high].leader or ""}))
    world.run(0.5)
    assert write.result() == 1
    assert not any(
        core.serving.components.transactions.lock_waits.advisory_locks.tokens for core in world.cores.values()
    )


def test_only_its_holder_writes_a_reserved_key(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    advisory_lock, _ = reserved(client, low, high)
    others = [start(client, world.commands.incr(low, 1)), Steps(client).incr(low, high).commit()]
    assert start(client, world.commands.get(low, 0, "linearizable")).result() == 0, "reads do not wait"
    assert not any(other.is_done for other in others)
    start(client, Steps(client).set(low, 10).set(high, 10).buffer.commit(random_id, advisory_lock), 0.2).result()
    assert (world.value(low), world.value(high)) == (12, 11)


@pytest.mark.parametrize("end", ["release", "expiry"])
def test_advisory_locks_take_turns_after_the_waiting_writes(world: QueueWorld, client: QueueClient, end: str) -> None:
    first, _ = reserved(client, "key")
    _, second = reserved(client, "key")
    write = start(client, world.commands.incr("key", 1))
    assert not second.is_done
    start(client, first.release()) if end == "release" else world.run(1.0)
    assert (write.result(), second.is_done) == (1, True)
    assert not start(client, world.commands.incr("key", 1)).is_done


def test_the_first_turn_outlasts_a_slow_attempt(world: QueueWorld, client: QueueClient) -> None:
    advisory_lock = AdvisoryLock()
    advisory_lock.include(Steps(client).incr("key").buffer.key_steps)
    advisory_lock.attempt_s = 1.5
    start(client, advisory_lock.take())
    start(world.client(), world.commands.incr("key", 1), advisory_lock.attempt_s)
    start(client, Steps(client).check("key", 0).incr("key").buffer.commit(random_id, advisory_lock), 0.2).result()
    assert world.value("key") == 2


def test_an_advisory_lock_begins_after_earlier_writes_and_locks(world: QueueWorld, client: QueueClient) -> None:
    start(client, world.commands.incr("key", 1))
    world.peer_fate = lambda address, frame: 0.2 if isinstance(decode(frame), Append) else PEER_DELAY_S
    write = start(client, world.commands.incr("key", 1), 0.01)
    _, taking = reserved(client, "key")
    assert not taking.is_done
    world.run(0.5)
    assert (write.result(), taking.is_done) == (2, True)
    world.peer_fate = lambda address, frame: PEER_DELAY_S
    lock_for(client, "other", 0.3)
    _, taking = reserved(client, "other")
    assert not taking.is_done
    world.run(0.4)
    assert taking.is_done


@pytest.mark.parametrize("waiter", ["commit", "advisory_lock"])
def test_two_busy_keys_do_not_starve_what_needs_both(world: QueueWorld, client: QueueClient, waiter: str) -> None:
    keys = "{a}1", "{a}2"
    queues = [[reserved(client, key) for _ in range(2)] for key in keys]
    both = Steps(world.client()).incr(*keys).commit(4.0) if waiter == "commit" else reserved(client, *keys)[1]
    for _ in range(4):
        for key, queue in zip(keys, queues, strict=True):
            queue.append(reserved(client, key))
            for holder in [one for one in queue if one[1].is_done]:
                queue.remove(holder)
                start(client, holder[0].release())
    assert both.is_done


def test_a_node_reserves_a_limited_number_of_keys(world: QueueWorld, client: QueueClient) -> None:
    with changed(((limits, "RESERVED_KEYS_MAX", lambda _: 1),)):
        assert reserved(client, "{a}1", "{a}2")[1].is_done
    assert start(client, world.commands.incr("{a}1", 1)).result() == 1


def test_validation_notices_a_key_that_was_created_and_deleted(world: QueueWorld, client: QueueClient) -> None:
    checks = start(client, versioned(world.commands.get_many(keys_in(world, 0, 7), "linearizable"))).result().checks
    assert start(client, validation(checks)).result()
    start(client, world.commands.set(keys_in(world, 7)[0], 1))
    start(client, world.commands.delete(keys_in(world, 7)[0]))
    assert not start(client, validation(checks)).result()


def test_a_cancelled_waiter_gets_no_turn(world: QueueWorld, client: QueueClient) -> None:
    hot, high = keys_in(world, 0, 7)
    lock_for(client, hot, 0.1)
    waiter = Steps(client).incr(hot, high).commit()
    world.run(0.05)
    waiter.interrupt(asyncio.CancelledError())
    world.run(0.1)
    assert start(client, world.commands.incr(hot, 1)).result() == 1


def test_a_client_that_has_crashed_loses_its_turn_and_its_places(world: QueueWorld, client: QueueClient) -> None:
    (leader,) = [core for core in world.cores.values() if world.partition("key") in core.serving.served]
    for _ in range(4):
        reserved(client, "key")
    leadership = leader.serving.leadership
    (line,) = leadership.purgatory.waiting.values()
    crashed = line[0].caller.peer
    _, taking = reserved(world.client(), "key")
    leader.watch_connections(lambda peer: peer != crashed, lambda peer: None)
    leader.on_connection_ended(crashed, leadership.now)
    world.run(0.1)
    assert taking.is_done


def test_a_client_without_permission_asks_for_a_turn_only_once(client: QueueClient) -> None:
    advisory_lock = AdvisoryLock()
    advisory_lock.include(Steps(client).incr("key").buffer.key_steps)
    next(taking := advisory_lock.take())
    taking.throw(PermissionDenied("it may only read"))
    assert list(advisory_lock.take()) == []


@pytest.mark.parametrize("change", ["prepared", "expired"])
def test_validation_notices_a_change_between_two_reads(world: QueueWorld, client: QueueClient, change: str) -> None:
    participant, coordinator = led_apart(world, 2)
    first, second = keys_in(world, participant, coordinator)
    start(client, world.commands.set(first, 0, 0.3 if change == "expired" else None))

    async def read_both() -> None:
        async with SimulatedClient(client).transaction() as tx:
            assert await tx.get(first) == 0
            lose_finishes(world, participant, 0.8)
            Steps(world.client()).incr(*([first, second] if change == "prepared" else [second])).commit()
            world.run(0.3)
            assert await tx.get(second) == 1

    with pytest.raises(Conflict):
        run(world, read_both())


def test_a_late_copy_of_an_advisory_lock_gets_no_turn(world: QueueWorld, client: QueueClient) -> None:
    advisory_lock, _ = reserved(client, "key")
    ((_, (*_, command)),) = client.sent_operations(RESERVE)
    start(client, Steps(client).incr("key").buffer.commit(random_id, advisory_lock))
    assert start(client, Call([(world.partition("key"), command)], all)).result() is False


def test_transactions_that_may_not_reserve_wait_with_their_prepares(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AdvisoryLock, "_wait", Mock(side_effect=PermissionDenied("no permission")))
    world = QueueWorld(table=three_replicas(8))
    client, (low, middle, high) = world.client(), keys_in(world, 0, 3, 7)
    running = [Steps(client).incr(middle, high).produce(f"{{{low}}}", number).commit() for number in range(8)]
    world.run(0.5)
    assert [one.result() for one in running] == [None] * 8
    assert len(client.sent_operations(PREPARE)) <= 8 * 2 * 2, "none has polled"


@pytest.mark.parametrize("kind", ["reads", "writes", "produces", "acknowledges"])
def test_transact_needs_two_attempts_beside_a_busy_writer(world: QueueWorld, client: QueueClient, kind: str) -> None:
    db, other, (low, hot) = SimulatedClient(client), SimulatedClient(world.client()), keys_in(world, 0, 7)
    client.queue("jobs").produce(1)
    world.run(0.1)
    job, attempts = client.queue("jobs").consume(), []
    world.run(0.1)

    async def add(tx: AsyncTransaction) -> None:
        tx.incr(hot)
        if kind == "produces":
            tx.produce(f"{{{low}}}", 1)

    async def slowly(tx: AsyncTransaction) -> None:
        attempts.append(tx)
        for key in (hot, *"abcdefgh"):
            await tx.get(key)
        if kind != "reads":
            await add(tx)
        if kind == "acknowledges":
            tx.ack(*job.result())

    async def keep_writing() -> None:
        while task.ended_at is None and world.now < task.starts_at + 1.0:
            await other.transact(add)

    task = Task(world, db.transact(slowly), 0.05)
    finish(world, task, Task(world, keep_writing()))
    assert (task.error, len(attempts)) == (None, 2)
    assert world.now - task.starts_at < 0.9, "nobody has waited for an advisory lock to expire"
    if kind == "acknowledges":
        assert all(hold_ms for _, (*_, (_, _, _, hold_ms)) in client.sent_operations(RESERVE)), "it has kept its turn"


def test_a_transaction_without_writes_logs_nothing(world: QueueWorld, client: QueueClient) -> None:
    assert run(world, SimulatedClient(client).transact(lambda tx: tx.get_many(keys_in(world, 0, 7)))) == {}
    assert client.sent_operations(PREPARE) == client.sent_operations(COMMIT) == []


def test_25_000_keys_are_reserved_and_validated(world: QueueWorld, client: QueueClient) -> None:
    keys = [f"{{a}}{number}" for number in range(25_000)]
    reserved(client, *keys)
    assert not start(client, world.commands.incr(keys[-1], 1)).is_done

    async def read_all(tx: AsyncTransaction) -> None:
        for first in range(0, len(keys), 5_000):
            await tx.get_many(keys[first : first + 5_000])

    run(world, SimulatedClient(client).transact(read_all))


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("key", "ace")
def test_a_conflict_names_the_key_and_the_remedy(world: QueueWorld, key: str, writes: bool) -> None:
    async def disturbed() -> None:
        async with db.transaction() as tx:
            for name in "abcde":
                await tx.check(name)
            await db._run(world.commands.incr(key, 1), None)
            if writes:
                tx.incr("other")

    db = SimulatedClient(world.client())
    with pytest.raises(Conflict, match=f"'{key}' in a transaction: .* Run the transaction again") as raised:
        run(world, disturbed())
    assert raised.value.key == key


def test_wide_operations_that_hold_keys_of_each_other_do_not_wait_for_their_turns_to_end() -> None:
    world = QueueWorld(table=three_replicas(16))
    keys, locks = keys_in(world, *range(16)), [AdvisoryLock(), AdvisoryLock()]
    takers, clients = [], [world.client(), world.client()]
    world.fate = lambda *_: 0.005  # so that each has its line before the other asks for the rest
    for line, (lock, client) in enumerate(zip(locks, clients, strict=True)):
        lock.include(Steps(client).incr(*keys).buffer.key_steps)
        lock.expect_others([line])
        takers.append(start(client, lock.released_after(lock.take()), 0.0))
    world.run(0.5)
    assert [taker.result() for taker in takers] == [None, None]
    assert [lock._turns for lock in locks] == [1, 1]


def test_the_longest_wait_ends_first_if_one_release_frees_the_keys_of_several(client: QueueClient) -> None:
    holder, _ = reserved(client, "{a}hot", "{a}cold")
    _, earlier = reserved(client, "{a}cold", "{a}hot")
    _, later = reserved(client, "{a}hot")
    start(client, holder.release())
    assert (earlier.is_done, later.is_done) == (True, False)
