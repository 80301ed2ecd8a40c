"""The client's cache of queues and groups, and when it is invalid."""

import pytest

from gimmal.client.queues import admin, replay
from gimmal.client.queues.consumer_core import ConsumerOptions, create_group
from gimmal.errors import QueueNotFound
from gimmal.wire.queue_settings import Settings
from tests.harness.cluster.queue_world import QueueClient, QueueWorld

pytestmark = pytest.mark.slow


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld()


@pytest.fixture
def client(world: QueueWorld) -> QueueClient:
    return world.client()


@pytest.mark.parametrize("shards", [1, 4])
def test_the_group_of_a_consumer_exists_before_its_first_consume(
    world: QueueWorld, client: QueueClient, shards: int
) -> None:
    queue = client.queue("q", shards=shards)
    options = ConsumerOptions("me", "new", 1, None, pass_message=False)
    for _ in range(2):  # another client may delete the group without this one noticing
        queue.now(queue.begin(create_group(queue.shards, options)))
        queue.now(queue.produce("first"))
        assert queue.now(queue.consume(group="new")).pop().payload == "first"
        other = world.client().queue("q")
        assert other.now(other.begin(admin.delete_group(other.shards, b"new")))


def test_a_read_does_not_create_a_deleted_queue_without_its_retention(world: QueueWorld, client: QueueClient) -> None:
    owner, reader = world.client().queue("q", retention=60), client.queue("q")
    owner.now(owner.produce("a"))
    assert len(reader.now(reader.begin(replay.read(reader.shards, None, 1, None, bytes)))) == 1
    owner.now(owner.begin(owner.shards.delete()))
    reader.now(reader.begin(reader.shards.ensure_declared())).fresh_until = 0.0
    with pytest.raises(QueueNotFound):
        reader.now(reader.begin(replay.read(reader.shards, None, 1, None, bytes)))
    owner.now(owner.produce("b"))


def test_a_client_with_another_id_has_an_empty_cache(client: QueueClient) -> None:
    """It belongs to another cluster, or to another process."""
    queue = client.queue("q")
    queue.now(queue.produce("a"))
    client.at.on_new_cluster(b"n" * 16)
    client.requests.clear()
    queue.now(queue.produce("b"))
    assert client.names() == ["declare queue", "produce"]


def test_a_client_that_uses_ever_new_queues_forgets_the_unused_ones(world: QueueWorld, client: QueueClient) -> None:
    unused, used = client.queue("unused"), client.queue("used")
    unused.now(unused.produce("a"))
    for minute in range(60):
        world.now += 60
        used.now(used.produce("a"))
        for number in range(20):
            client.book.add(f"reply {minute} {number}".encode(), Settings()).fresh_until = world.now
        assert b"used" in client.book.info_by_name
    assert len(client.book.info_by_name) < 500
    assert b"unused" not in client.book.info_by_name
    unused.now(unused.produce("b"))
    assert unused.counts()[0] == 2
