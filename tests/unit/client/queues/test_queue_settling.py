"""Settling messages: which clients may do it, and the result of a batch."""

import pickle
from collections import OrderedDict
from typing import Any

import pytest

from gimmal.client.queues import settle
from gimmal.client.queues.consumer_core import ConsumerCore, ConsumerOptions
from gimmal.errors import StaleLease
from gimmal.store.queues import commands as queue_commands
from tests.harness.cluster.queue_world import VALUES, QueueClient, QueueWorld
from tests.harness.counts import Counts
from tests.unit.store.queues.queue_partition import ADA, BOB, DEFAULT, DONE, QUEUE, STALE, QueuePartition

pytestmark = pytest.mark.slow


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld()


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


@pytest.mark.parametrize("is_held", [True, False])
def test_only_the_client_that_holds_a_delivery_can_settle_it(*, is_held: bool) -> None:
    """Numbers and tokens are consecutive, so a client can guess them."""
    queue = QueuePartition()
    queue.produce(b"a")
    queue.grant(who=ADA)
    delivery, details = queue.deliveries((1,), None), ((True, None), b"")
    if not is_held:
        assert queue.lease_end(1) == 1
    before = queue.engine.digest()
    for code, *more in (
        (queue_commands.ACK,),
        (queue_commands.NACK, *details),
        (queue_commands.RELEASE,),
        (queue_commands.EXTEND, 9_000),
    ):
        assert queue.apply(code, QUEUE, DEFAULT, BOB[0], delivery, *more) == (STALE,)
    assert queue.engine.digest() == before
    assert queue.apply(queue_commands.ACK, QUEUE, DEFAULT, ADA[0], delivery) == (DONE,)


def test_a_message_with_another_consumer_is_stale(world: QueueWorld, client: QueueClient) -> None:
    queue, other = client.queue("q", lease=1.0, backoff=0.0), world.client().queue("q")
    queue.now(queue.produce("a"))
    (mine,) = queue.now(queue.consume())
    world.run(1.5)
    (theirs,) = other.now(other.consume())
    for code, details in (
        (queue_commands.ACK, ()),
        (queue_commands.NACK, ((True, None), b"")),
        (queue_commands.RELEASE, ()),
        (queue_commands.EXTEND, (500,)),
    ):
        trip = queue.settle(code, mine, *details)
        world.run(0.1)
        assert isinstance(trip.error(), StaleLease)
        assert mine.id in str(trip.error())
    other.now(other.ack(theirs))
    assert queue.counts() == Counts(completed=1)


def test_a_batch_acknowledgement_returns_the_failed_messages(world: QueueWorld, client: QueueClient) -> None:
    queue, other = client.queue("q", shards=4, lease=1.0, backoff=0.0), world.client().queue("q")
    queue.now(queue.produce_many(range(8)))
    mine = queue.now(queue.consume(most=8))
    world.run(1.5)
    theirs = other.now(other.consume(most=3))
    trip = queue.ack_many(mine)
    world.run(0.1)
    error = trip.error()
    assert isinstance(error, StaleLease)
    assert sorted(error.failed) == sorted(message.id for message in theirs)
    assert sorted([*error.done, *error.failed]) == sorted(message.id for message in mine)
    other.now(other.ack_many(theirs))
    assert queue.counts() == Counts(completed=8)
    assert queue.now(queue.ack_many([])) is None


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("is_newest_first", [False, True])
def test_a_message_is_acknowledged_if_one_of_its_deliveries_is(
    world: QueueWorld, client: QueueClient, shards: int, *, is_newest_first: bool
) -> None:
    queue = client.queue("q", shards=shards, lease=1.0, backoff=0.0)
    queue.now(queue.produce_many(range(6)))
    old = queue.now(queue.consume(most=6))
    world.run(1.5)
    new = queue.now(queue.consume(most=6))
    assert sorted(old, key=str) == sorted(new, key=str)
    both = [*new, *old, *new] if is_newest_first else [*old, *new, *old]
    assert queue.now(queue.ack_many(both)) is None
    assert queue.counts() == Counts(completed=6)


def test_an_id_is_listed_once_among_the_settled_or_failed_ones(world: QueueWorld, client: QueueClient) -> None:
    queue, other = client.queue("q", lease=1.0, backoff=0.0), world.client().queue("q")
    queue.now(queue.produce_many(range(3)))
    old = queue.now(queue.consume(most=3))
    world.run(1.5)
    (lost,) = other.now(other.consume())
    new = queue.now(queue.consume(most=2))
    trip = queue.ack_many([*old, *new, *old])
    world.run(0.1)
    error = trip.error()
    assert isinstance(error, StaleLease)
    assert error.done == [message.id for message in new]
    assert list(error.failed) == [lost.id]


def test_a_message_can_be_settled_by_another_process(world: QueueWorld, client: QueueClient) -> None:
    queue, other = client.queue("q"), world.client().queue("q")
    queue.now(queue.produce_many([*"abc"]))
    mine = queue.now(queue.consume(most=3))
    theirs = pickle.loads(pickle.dumps(mine))
    assert client.at.client.hex() not in repr(theirs)
    other.now(other.nack(theirs[0], requeue=False))
    other.now(other.ack_many([theirs[1], mine[2]]))
    assert queue.counts() == Counts(completed=2, dead_letter=1)


def test_many_acknowledgements_are_sent_in_several_commands(world: QueueWorld, client: QueueClient) -> None:
    """In one step, their replies exceeded the number that a shard keeps for one client, which refused the rest."""
    queue = client.queue("q", shards=2)
    queue.produce_many(range(24_000))
    world.run(2.0)
    messages: list[Any] = []
    while found := queue.now(queue.consume(most=24_000)):
        messages += found
    trip = queue.ack_many(messages)
    world.run(1.0)
    assert trip.result() is None
    assert len(client.sent_operations(queue_commands.ACK)) == 24
    assert queue.counts() == Counts(completed=24_000)


def test_an_extended_lease_expires_later(world: QueueWorld, client: QueueClient) -> None:
    queue = client.queue("q", lease=1.0)
    queue.now(queue.produce("a"))
    (message,) = queue.now(queue.consume())
    for _ in range(5):
        queue.now(queue.begin(settle.extend(queue.shards, message, 1_000)))
        world.run(0.7)
    assert queue.counts()[1] == 1
    world.run(1.5)
    assert queue.counts()[1] == 0


@pytest.mark.parametrize("is_consumer", [False, True])
def test_a_client_remembers_a_message_that_it_keeps_for_long(
    world: QueueWorld, client: QueueClient, *, is_consumer: bool
) -> None:
    queue, other = client.queue("q", lease=1.0), client.queue("other")
    queue.now(queue.produce("a"))
    other.now(other.produce("b"))
    (message,) = queue.now(queue.consume())
    receipt = settle.receipt_of(queue.shards, message)
    if is_consumer:
        options = ConsumerOptions("me", "default", 1, 600.0, pass_message=False)
        queue.now(queue.begin(ConsumerCore(queue.shards, VALUES, options).renew([receipt])))
    else:
        queue.now(queue.begin(settle.extend(queue.shards, message, 600_000)))
    world.run(100.0)
    other.now(other.consume())  # old entries are dropped when new ones are added
    world.run(10.0)
    assert queue.counts() == Counts(in_progress=1)
    queue.now(queue.ack(message.id))


def test_the_node_refuses_an_ack_after_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueWorld()
    queue = world.client().queue("q")
    queue.now(queue.produce("a"))
    (message,) = queue.now(queue.consume())
    with monkeypatch.context() as process:  # only the consumer's process knows of the limit
        process.setattr(settle, "_revoked", OrderedDict())
        settle.revoke(message._receipt)
        queue.now(queue.nack(message, delay_ms=0))
    late = queue.ack(message)
    world.run(0.1)
    assert isinstance(late.failed, StaleLease)
    assert [again.retry_count for again in queue.now(queue.consume())] == [1]
