"""One consume from several queues: it returns messages of one queue and cancels its requests to the others."""

import random
from typing import Any

import pytest

from gimmal.client.queues.consume import consume_any
from gimmal.errors import InvalidArgument
from tests.harness.cluster.queue_world import VALUES, Handle, Interrupt, QueueClient, QueueWorld, RunningFlow, payloads
from tests.harness.counts import Counts


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld()


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


def consume(*queues: Handle, timeout: float = 0.0) -> RunningFlow:
    plan = consume_any([(queue.shards, VALUES) for queue in queues], consumer_id="me", group="default", timeout=timeout)
    return queues[0].begin(plan, extra_s=timeout)


@pytest.mark.slow
def test_earlier_queues_come_first(client: QueueClient) -> None:
    urgent, normal = client.queue("urgent", shards=2), client.queue("normal")
    normal.now(normal.produce_many([1, 2]))
    urgent.now(urgent.produce_many([3]))
    for payload, queue in ((3, urgent), (1, normal), (2, normal)):
        (message,) = urgent.now(consume(urgent, normal))
        assert (message.payload, message.queue) == (payload, queue.shards.name)
        queue.now(queue.ack(message))
    assert urgent.now(consume(urgent, normal)) == []


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 3])
def test_a_message_for_any_queue_ends_the_wait(world: QueueWorld, client: QueueClient, shards: int) -> None:
    queues = [client.queue(name, shards=shards) for name in "abc"]
    running = consume(*queues, timeout=30.0)
    world.run(2.0)
    assert not running.is_done
    queues[2].produce("x")
    world.run(0.2)
    assert payloads(running.result()) == ["x"]
    for queue in queues[:2]:
        queue.now(queue.produce("later"))
        (message,) = queue.now(queue.consume())
        assert message.attempts == 1, "the waiting request was cancelled"


@pytest.mark.slow
def test_messages_that_a_second_queue_delivers_are_requeued(world: QueueWorld, client: QueueClient) -> None:
    first, second = client.queue("a"), client.queue("b")
    running = consume(first, second, timeout=30.0)
    world.run(1.0)
    other = world.client()
    for queue in (other.queue("b"), other.queue("a")):
        queue.produce("x")
    world.run(1.0)
    (message,) = running.result()
    left = second if message.queue == "a" else first
    assert left.counts() == Counts(pending=1)
    (again,) = left.now(left.consume())
    assert (again.attempts, again.retry_count) == (1, 0)


@pytest.mark.slow
def test_an_interrupted_consume_requeues_its_messages(world: QueueWorld, client: QueueClient) -> None:
    queues = [client.queue("a"), client.queue("b")]
    running = consume(*queues, timeout=30.0)
    world.run(1.0)
    running.interrupt(Interrupt())
    for queue in queues:
        queue.now(queue.produce("x"))
        assert queue.counts() == Counts(pending=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_every_message_is_delivered_once(world: QueueWorld, client: QueueClient, seed: int) -> None:
    print(f"seed {seed}")
    rng = random.Random(seed)
    workers = [client, world.client()]
    found: list[Any] = []
    trips: dict[int, RunningFlow] = {}
    producer = world.client()
    for number in range(60):
        queue = producer.queue(rng.choice("abc"))
        queue.produce(number)
        if rng.random() < 0.5:
            world.run(rng.choice((0.0, 0.001, 0.01)))
        for index, worker in enumerate(workers):
            if index not in trips:
                trips[index] = consume(*[worker.queue(name) for name in rng.sample("abc", 3)], timeout=5.0)
            elif trips[index].is_done:
                found += trips.pop(index).result()
    for _ in range(200):
        world.run(0.2)
        for index, worker in enumerate(workers):
            if index not in trips:
                trips[index] = consume(*[worker.queue(name) for name in "abc"], timeout=1.0)
            elif trips[index].is_done:
                found += trips.pop(index).result()
        if len(found) >= 60:
            break
    assert sorted(payloads(found)) == list(range(60))
    assert {message.attempts for message in found} == {1}


def test_at_least_one_queue_is_needed() -> None:
    with pytest.raises(InvalidArgument, match="at least one queue"):
        next(consume_any([], consumer_id="me", group="default", timeout=1.0))


def test_a_handle_of_another_client_consumes_for_this_client(world: QueueWorld, client: QueueClient) -> None:
    theirs, ours = world.client().queue("q"), client.queue("q")
    theirs.now(theirs.produce("x"))
    shards = theirs.shards.for_client(client.book)
    (message,) = ours.now(ours.begin(consume_any([(shards, VALUES)], consumer_id="me", group="default", timeout=0.0)))
    assert not theirs.client.at.partitions()
    ours.now(ours.ack(message.id))
