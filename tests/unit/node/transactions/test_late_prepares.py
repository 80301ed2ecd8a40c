"""A late PREPARE takes no lock if its transaction has committed, or has sent its ABORT."""

import pytest

from gimmal.store.transactions.commands import PREPARE
from gimmal.wire.codec import encode
from tests.harness.cluster.queue_world import QueueClient, QueueWorld
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import Steps, delaying, has, is_settled, keys_in
from tests.unit.node.transactions.test_overload import lock_for
from tests.unit.node.transactions.test_transaction_protocol import Interrupt

pytestmark = pytest.mark.slow


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld(table=three_replicas(8))


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


def repeat_first_prepare(client: QueueClient) -> None:
    address, request = next((address, request) for address, request in client.requests if has(PREPARE)(request))
    client.world.send(address, client, encode(request), is_to_node=True)


def test_a_copy_takes_no_lock_in_any_phase_of_a_commit(world: QueueWorld, client: QueueClient) -> None:
    keys = keys_in(world, 0, 7)
    running = Steps(client).incr(*keys).commit()
    for _ in range(100):
        world.run(0.0004)
        if client.operations(PREPARE):
            repeat_first_prepare(client)
    world.run(0.2)
    assert (running.result(), list(map(world.value, keys)), is_settled(world)) == (None, [1, 1], True)


def test_a_copy_of_a_refused_attempt_takes_no_lock_after_the_commit(world: QueueWorld, client: QueueClient) -> None:
    """The leader has not logged the first copy, so the write session has no reply for it."""
    keys = keys_in(world, 0, 7)
    lock_for(world.client(), keys[0], 0.1)
    running = Steps(client).incr(*keys).commit()
    world.run(0.3)
    assert (running.result(), len(client.operations(PREPARE))) == (None, 2)
    repeat_first_prepare(client)
    world.run(0.1)
    assert (list(map(world.value, keys)), is_settled(world)) == ([1, 1], True)


@pytest.mark.parametrize("end", ["timeout", "interrupt"])
def test_a_prepare_that_arrives_after_its_abort_takes_no_lock(world: QueueWorld, client: QueueClient, end: str) -> None:
    world.fate = delaying(PREPARE)
    running = Steps(client).incr(*keys_in(world, 0, 7)).commit(timeout=0.2)
    world.run(0.1)
    if end == "interrupt":
        assert running.call is not None
        client.core.forget(running.call)  # as the networks of both clients do
        running.interrupt(Interrupt())
    world.run(0.2)
    assert running.is_done
    world.fate = lambda address, message: 0.001
    repeat_first_prepare(client)
    world.run(0.1)
    assert is_settled(world)
