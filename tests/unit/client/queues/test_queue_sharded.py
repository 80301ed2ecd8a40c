"""Consuming from several shards: few requests, fair, and never more messages than requested."""

import random
from collections import Counter
from itertools import pairwise
from typing import Any

import pytest

from gimmal.errors import NoRoute, OperationTimeout
from gimmal.wire.messages import Message, Reply
from tests.harness.cluster.fake_network import DROP
from tests.harness.cluster.queue_world import (
    Handle,
    Interrupt,
    QueueClient,
    QueueWorld,
    RunningFlow,
    cut_off,
    fill,
    payloads,
)
from tests.harness.counts import Counts


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld()


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


@pytest.mark.slow
def test_all_shards_are_consumed_in_turn(world: QueueWorld, client: QueueClient) -> None:
    queue = client.queue("q", shards=4)
    queue.declare()
    queue.now(queue.produce_many(range(20)))
    shards = []
    for _ in range(20):
        client.requests.clear()
        (message,) = queue.now(queue.consume())
        shards.append(int(message.id.split("-")[0]))
        assert client.names() == ["consume"]
    assert all((after - before) % 4 == 1 for before, after in pairwise(shards))


@pytest.mark.slow
@pytest.mark.parametrize("shards", [2, 3, 16, 64])
def test_the_only_shard_with_messages_is_found_in_a_few_requests(world: QueueWorld, shards: int) -> None:
    client = world.client()
    queue = client.queue("q", shards=shards)
    queue.declare()
    for index in range(5):
        queue.now(queue.produce(index, group_key=f"g{index}"))
        client.requests.clear()
        (message,) = queue.now(queue.consume())
        assert message.payload == index
        assert Counter(client.names())["consume"] <= 2
        queue.now(queue.ack(message))
    assert queue.counts() == Counts(completed=5)


@pytest.mark.slow
def test_shards_that_are_only_slow_soon_stop_sending_messages_in_vain(world: QueueWorld, client: QueueClient) -> None:
    queue, sent = client.queue("q", shards=4), list[object]()
    queue.declare()
    queue.now(queue.produce_many(range(40)))

    def fate(address: str, message: Message) -> float:
        deliveries = [one for one in message.results if type(one) is tuple and one] if type(message) is Reply else []
        sent.extend(deliveries)
        return 0.8 if deliveries else 0.001

    def consume(count: int) -> None:
        for _ in range(count):
            running = queue.consume(timeout=10.0)
            while not running.is_done:
                world.run(0.1)
            assert len(running.result()) == 1

    world.fate = fate
    consume(5)
    sent.clear()
    consume(12)
    assert len(sent) == 12


@pytest.mark.slow
def test_a_busy_shard_does_not_starve_the_others(world: QueueWorld, client: QueueClient) -> None:
    queue = client.queue("q", shards=8)
    queue.now(queue.produce_many(["busy"] * 200, group_key=None))
    queue.now(queue.produce("rare", group_key="one"))
    for _ in range(8 * 30):
        (message,) = queue.now(queue.consume())
        queue.now(queue.ack(message))
        if message.payload == "rare":
            return
        queue.now(queue.produce("busy"))
    raise AssertionError("it starves")


@pytest.mark.slow
def test_a_consume_waits_at_all_shards_of_an_empty_queue(world: QueueWorld, client: QueueClient) -> None:
    queue, other = client.queue("q", shards=6), world.client().queue("q")
    queue.declare()
    client.requests.clear()
    trip = queue.consume(timeout=8.0)
    world.run(1.0)
    names = Counter(client.names())
    assert (names["consume"], names["queue stats"]) == (1 + 6, 5)
    assert client.at.partitions() == {world.home(b"{q/%d}" % shard) for shard in range(6)}
    client.requests.clear()
    other.now(other.produce("a"))
    assert payloads(trip.result()) == ["a"]
    assert Counter(client.names()) == {"cancel consume": 5}
    world.run(8.0)
    assert queue.counts() == Counts(in_progress=1)
    assert client.core.counters["resent_reads"] == 0
    assert client.table_requests() == []


@pytest.mark.slow
def test_when_several_shards_grant_messages_only_one_grant_is_kept(world: QueueWorld, client: QueueClient) -> None:
    queue, other = client.queue("q", shards=6), world.client().queue("q")
    trip = queue.consume(timeout=8.0)
    world.run(1.0)
    other.now(other.produce_many(range(12)))
    assert len(trip.result()) == 1
    world.run(1.0)
    assert queue.counts() == Counts(pending=11, in_progress=1)
    assert client.at.partitions() == {world.home(b"{q/%s}" % trip.result()[0].id.split("-")[0].encode())}
    rest = [message for _ in range(11) for message in queue.now(queue.consume())]
    assert [message.attempts for message in rest] == [1] * 11, "the returned messages have no visible delivery"


@pytest.mark.slow
def test_additional_messages_of_a_first_reply_are_returned_without_a_delivery(world: QueueWorld) -> None:
    queue, other = world.client().queue("q", shards=3), world.client().queue("q", shards=3)
    queue.declare()
    trip = queue.consume(timeout=30.0)
    world.run(1.0)
    other.now(other.produce_many(range(6)))
    world.run(1.0)
    rest = [message for _ in range(6) for message in queue.now(queue.consume(timeout=0.0))]
    assert sorted(payloads([*trip.result(), *rest])) == list(range(6))
    assert {message.attempts for message in rest} == {1}


@pytest.mark.slow
def test_a_grant_that_exceeds_the_request_is_returned_as_a_whole(world: QueueWorld) -> None:
    queue, other = world.client().queue("q", shards=2), world.client().queue("q", shards=2)
    queue.declare()
    trip = queue.consume(timeout=30.0, most=3)
    world.run(1.0)
    other.now(other.produce_many(range(4)))
    world.run(1.0)
    assert len(trip.result()) == 2
    rest = [message for _ in range(2) for message in queue.now(queue.consume())]
    assert {message.attempts for message in rest} == {1}, "the returned messages have no visible delivery"
    assert sorted(payloads([*trip.result(), *rest])) == [0, 1, 2, 3]


@pytest.mark.slow
def test_a_wait_that_has_ended_leaves_no_waiting_request(world: QueueWorld, client: QueueClient) -> None:
    queue = client.queue("q", shards=6)
    trip = queue.consume(timeout=2.0)
    world.run(3.0)
    assert trip.result() == []
    queue.now(queue.produce_many(range(12)))
    assert queue.counts() == Counts(pending=12)


@pytest.mark.slow
def test_large_requests_are_divided_among_the_shards_and_topped_up(world: QueueWorld, client: QueueClient) -> None:
    queue = client.queue("q", shards=4)
    fill(queue, 2, 100)
    queue.now(queue.produce_many(range(12)))
    client.requests.clear()
    found = queue.now(queue.consume(most=40))
    assert len(found) == 40
    assert Counter(client.names())["consume"] <= 4 + 1
    assert queue.counts()[1] == 40
    assert len(queue.now(queue.consume(most=1_000))) == 112 - 40


@pytest.mark.slow
def test_a_consume_never_requests_more_than_it_returns(world: QueueWorld, client: QueueClient) -> None:
    rng = random.Random(5)
    queue = client.queue("q", shards=5)
    left = 300
    queue.now(queue.produce_many(range(left)))
    while left:
        most = rng.randrange(1, 40)
        found = queue.now(queue.consume(most=most))
        assert len(found) == min(most, left), "there were as many messages"
        assert queue.counts()[1] == len(found)
        queue.now(queue.ack_many(found))
        left -= len(found)
    assert queue.counts() == Counts(completed=300)


@pytest.mark.slow
def test_an_unreachable_shard_does_not_block_the_others(world: QueueWorld, client: QueueClient) -> None:
    queue = client.queue("q", shards=8)
    queue.declare()
    queue.now(queue.produce_many(range(80)))
    address, others = cut_off(world, client, 0)
    took: list[float] = []
    for _ in range(10 * len(others)):
        started_at = world.now
        trip = queue.consume(timeout=0.0)
        world.run(2.0)
        queue.now(queue.ack_many(trip.result()))
        assert trip.ended_at is not None
        took.append(trip.ended_at - started_at)
    assert max(took) < 8 * 0.6
    trip = queue.consume(timeout=0.0)
    world.run(8.0)
    assert isinstance(trip.error(), NoRoute | OperationTimeout), "it is unknown whether the shard has messages"
    world.disconnected.discard(address)
    world.run(2.0)
    assert len(queue.now(queue.consume(most=80))) == 80 - 10 * len(others)


@pytest.mark.slow
def test_a_shard_without_replies_is_asked_only_now_and_then(world: QueueWorld, client: QueueClient) -> None:
    queue = client.queue("q", shards=8)
    queue.declare()
    queue.now(queue.produce_many(range(800)))
    cut_off(world, client, 0)
    took = []
    for _ in range(100):
        trip = queue.consume(timeout=5.0)
        started_at = world.now
        while not trip.is_done:
            world.run(0.01)
        took.append(world.now - started_at)
    assert sum(took) < 10.0
    assert sorted(took)[80] < 0.02


@pytest.mark.slow
def test_a_consume_that_waits_at_several_shards_gets_messages_although_one_is_unreachable(
    world: QueueWorld, client: QueueClient
) -> None:
    queue = client.queue("q", shards=8)
    queue.declare()
    _, others = cut_off(world, client, 0)
    waiting = [queue.consume(timeout=60.0) for _ in range(3)]
    world.run(15.0)
    assert not any(trip.is_done for trip in waiting)
    fill(queue, others[0], 3)
    world.run(1.0)
    assert sorted(payloads([trip.result()[0] for trip in waiting])) == [0, 1, 2]


# -- random faults --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_no_message_is_lost_or_stays_in_flight_with_random_faults(seed: int) -> None:
    world, rng = QueueWorld(seed), random.Random(seed)
    ends = [world.client() for _ in range(3)]
    shards = rng.choice([1, 2, 5])
    queues = [end.queue("q", shards=shards, lease=3_600.0) for end in ends]  # no lease expires here
    arrives_at: dict[tuple[str, type[Message]], float] = {}

    def lossy(address: str, message: Message) -> float | None:
        """Return a link that loses messages, but keeps their order."""
        if rng.random() < 0.05:
            return DROP
        way = address, type(message)
        arrives_at[way] = max(world.now + rng.uniform(0.0005, 0.02), arrives_at.get(way, 0.0) + 1e-6)
        return arrives_at[way] - world.now

    world.fate = lossy
    makes: list[RunningFlow] = []
    takes: list[tuple[Handle, RunningFlow]] = []
    for turn in range(60):
        queue = queues[turn % 3]
        if turn < 40:
            makes.append(queue.produce_many([turn * 100 + index for index in range(rng.randrange(1, 6))]))
        trip = queue.consume(timeout=rng.choice([0.0, 0.5, 3.0]), most=rng.choice([1, 3]))
        takes.append((queue, trip))
        world.run(rng.uniform(0.0, 1.5))
        if not trip.is_done and rng.random() < 0.3:
            trip.interrupt(Interrupt())
        if turn in (20, 40):
            home = world.home(b"{q/0}")
            others = [row.name for row in world.table.nodes if row.name != world.table.partitions[home].leader]
            world.become(world.with_leaders({home: rng.choice(others)}))
        if rng.random() < 0.2:
            world.run(5.0)
    world.fate = lambda address, message: 0.001
    world.run(80.0)
    acknowledged: list[Any] = []
    for queue, trip in takes:
        assert trip.is_done
        if isinstance(trip.failed, Interrupt | OperationTimeout | NoRoute):
            continue
        assert all(message.retry_count == 0 for message in trip.result())
        queue.now(queue.ack_many(trip.result()))
        acknowledged += payloads(trip.result())
    queue = queues[0]
    while rest := queue.now(queue.consume(most=100)):
        assert all(message.retry_count == 0 for message in rest)
        acknowledged += payloads(rest)
        queue.now(queue.ack_many(rest))
    assert queue.counts() == (0, 0, len(acknowledged), 0), "no message is in flight without a consumer"
    assert len(set(acknowledged)) == len(acknowledged), "acknowledged messages were delivered"
    assert len(acknowledged) >= sum(len(trip.result()) for trip in makes if trip.failed is None)
