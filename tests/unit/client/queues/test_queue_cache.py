"""The client's cache of queues and groups, and when it is invalid."""

import pytest

from gimmal.client.queues import admin
from gimmal.client.queues.consumer_core import ConsumerOptions, create_group
from tests.harness.cluster.queue_world import QueueClient, QueueWorld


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


def test_a_client_with_another_id_has_an_empty_cache(client: QueueClient) -> None:
    """It belongs to another cluster, or to another process."""
    queue = client.queue("q")
    queue.now(queue.produce("a"))
    client.at.on_new_cluster(b"n" * 16)
    client.requests.clear()
    queue.now(queue.produce("b"))
    assert client.names() == ["declare", "produce"]
