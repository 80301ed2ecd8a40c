"""What the Redis gateway needs of transactions: the results of steps, reservations, and checks without locks."""

from functools import partial
from typing import Any

import pytest

from gimmal.client.core.calls import Call
from gimmal.client.flows import Flow
from gimmal.client.transactions.commit import commit_with_results
from gimmal.client.transactions.reservations import Reservation
from gimmal.client.transactions.stamps import stamped, validation
from gimmal.errors import Conflict, NotAnInteger
from gimmal.store.transactions.commands import ID_BYTES
from gimmal.wire import limits
from gimmal.wire.codec import decode
from gimmal.wire.peer_messages import Append
from tests.changes import changed
from tests.harness.cluster.fake_network import PEER_DELAY_S
from tests.harness.cluster.queue_world import QueueClient, QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, is_settled, keys_in, led_apart
from tests.unit.node.transactions.test_commit_order import lose_finishes
from tests.unit.node.transactions.test_overload import lock_for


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


def reserved(client: QueueClient, *keys: str) -> tuple[Reservation, RunningFlow]:
    reservation = Reservation(client.world.commands, [key.encode() for key in keys])
    return reservation, start(client, reservation.take(0))


def test_a_commit_returns_each_result_and_skips_refused_writes(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    new_id = partial(world.rng.randbytes, ID_BYTES)
    steps = Steps(client).incr(high).set(low, "text").incr(low, high).draft.key_steps
    first, is_set, refused, second = start(client, commit_with_results(steps, new_id), 0.2).result()
    assert (first, is_set, type(refused), second) == (1, True, NotAnInteger, 2)
    steps = Steps(client).check(low, 0).incr(high).draft.key_steps
    assert isinstance(start(client, commit_with_results(steps, new_id), 0.2).error(), Conflict)
    text = start(client, world.commands.get(low, None, "linearizable")).result()
    assert (text, world.value(high), is_settled(world)) == ("text", 2, True)


def test_the_next_leader_of_the_home_returns_the_same_results(world: QueueWorld, client: QueueClient) -> None:
    low, high = led_apart(world, 2)
    keys = keys_in(world, low, high)
    lose_finishes(world, low, 0.7)
    steps = Steps(client).incr(*keys, keys[1]).draft.key_steps
    running = start(client, commit_with_results(steps, partial(world.rng.randbytes, ID_BYTES)), 0.2)
    assert (world.value(keys[1]), running.is_done) == (2, False)
    world.kill(world.table.partitions[high].leader or "")
    world.run(3.0)
    assert (running.result(), list(map(world.value, keys))) == ([1, 1, 2], [1, 2])


def test_a_reservation_ends_with_its_leader(world: QueueWorld, client: QueueClient) -> None:
    low, high = led_apart(world, 2)
    (key,) = keys_in(world, low)
    reserved(client, key)
    write = start(client, world.commands.incr(key, 1))
    world.become(world.with_leaders({low: world.table.partitions[high].leader or ""}))
    world.run(0.5)
    assert write.result() == 1
    assert not any(core.serving.components.transactions.lock_waits.reservations.tokens for core in world.cores.values())


def test_only_its_holder_writes_a_reserved_key(world: QueueWorld, client: QueueClient) -> None:
    low, high = keys_in(world, 0, 7)
    reservation, _ = reserved(client, low, high)
    others = [start(client, world.commands.incr(low, 1)), Steps(client).incr(low, high).commit()]
    assert start(client, world.commands.get(low, 0, "linearizable")).result() == 0, "reads do not wait"
    assert not any(other.is_done for other in others)
    start(client, Steps(client).set(low, 10).set(high, 10).draft.commit(reservation.new_id), 0.2).result()
    assert (world.value(low), world.value(high)) == (12, 11)


@pytest.mark.parametrize("end", ["release", "expiry"])
def test_reservations_take_turns_after_the_waiting_writes(world: QueueWorld, client: QueueClient, end: str) -> None:
    first, _ = reserved(client, "key")
    _, second = reserved(client, "key")
    write = start(client, world.commands.incr("key", 1))
    assert not second.is_done
    start(client, first.release()) if end == "release" else world.run(1.0)
    assert (write.result(), second.is_done) == (1, True)
    assert not start(client, world.commands.incr("key", 1)).is_done


def test_a_reservation_begins_after_earlier_writes_and_locks(world: QueueWorld, client: QueueClient) -> None:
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


@pytest.mark.parametrize("waiter", ["commit", "reservation"])
def test_two_busy_keys_do_not_starve_what_needs_both(world: QueueWorld, client: QueueClient, waiter: str) -> None:
    keys = "{a}1", "{a}2"
    queues = [[reserved(client, key) for _ in range(2)] for key in keys]
    both = Steps(world.client()).incr(*keys).commit() if waiter == "commit" else reserved(client, *keys)[1]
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
    checks = start(client, stamped(world.commands.get_many(keys_in(world, 0, 7), "linearizable"))).result().checks
    assert start(client, validation(checks)).result()
    start(client, world.commands.set(keys_in(world, 7)[0], 1))
    start(client, world.commands.delete(keys_in(world, 7)[0]))
    assert not start(client, validation(checks)).result()
