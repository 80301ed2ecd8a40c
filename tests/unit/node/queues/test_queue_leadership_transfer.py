"""Queue consumers while the leadership of their queue is transferred."""

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.wire.component_messages import ConsumersLastSeen
from gimmal.wire.messages import KeepAlive, Refusal
from tests.harness.cluster.data_planes import CLUSTER, home
from tests.harness.cluster.replicated_queue import ANNA, BEN, SHARD, ReplicatedQueue


@pytest.fixture
def queue() -> ReplicatedQueue:
    return ReplicatedQueue()


@pytest.mark.slow
def test_a_leadership_transfer_includes_the_time_since_each_clients_last_keepalive() -> None:
    """Otherwise the messages of a lost consumer would wait for another five seconds after each transfer."""
    queue = ReplicatedQueue(backoff_ms=100)
    queue.produce(b"one", b"two")
    queue.consume()
    given = queue.consume(BEN)
    queue.wait(3.0, BEN)
    queue.transfer_leadership("n2")
    waiting = queue.consume(BEN, wait_ms=60_000)
    queue.wait(1.75, BEN)
    queue.transfer_leadership("n3")
    assert queue.got(waiting) == Refusal.MOVED
    waiting = queue.consume(BEN, wait_ms=60_000)
    queue.wait(0.5, BEN)
    assert [(row[2], row[3], row[-1]) for row in queue.rows(waiting)] == [(2, 0, b"one")]
    queue.wait(10.0, BEN)
    assert queue.call(queue_commands.ACK, b"default", *queue.held(given)) == (queue_commands.Outcome.DONE,)


@pytest.mark.parametrize("sees_each", [True, False], ids=["one by one", "both at once"])
def test_a_stopping_node_leaves_no_message_with_a_lost_client(sees_each: bool, queue: ReplicatedQueue) -> None:
    """It is fenced right after the transfer: the next leader may see that before or after it is ready."""
    queue.produce(b"one")
    queue.consume()
    queue.wait(3.0)
    queue.begin_transfer("n2")
    planes = queue.planes
    planes.change(leader="n2")
    if sees_each:
        planes.adopt()
    planes.change(in_sync=planes.in_sync("n2", "n3"))
    planes.adopt()
    planes.settle()
    queue.leader = "n2"
    queue.wait(2.5)
    assert queue.stats()["in_progress"] == 0


def test_a_client_that_reaches_only_the_next_leader_is_alive(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume()
    planes = queue.planes
    for _ in range(5):
        planes["n2"].receive(b"peer", KeepAlive(CLUSTER, 0, 0, 0, ANNA), planes.instant())
        queue.wait(0.9)
    queue.transfer_leadership("n2")
    queue.wait(3.75)
    assert queue.stats()["in_progress"] == 1


def test_a_keepalive_during_a_transfer_reaches_the_next_leader(
    queue: ReplicatedQueue,
) -> None:
    queue.produce(b"one")
    queue.consume()
    queue.wait(4.0)
    queue.begin_transfer("n2")
    planes = queue.planes
    planes["n2"].receive(b"peer", KeepAlive(CLUSTER, 0, 0, 0, ANNA), planes.instant())
    queue.elect("n2")
    queue.wait(4.75)
    assert queue.stats()["in_progress"] == 1
    queue.wait(0.5)
    assert queue.stats()["in_progress"] == 0


def test_times_of_last_keepalives_are_accepted_from_the_leader_only(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume()
    planes = queue.planes
    row = planes.table.partitions[0]
    false = ConsumersLastSeen(
        CLUSTER, 3, 2, 1, "n3", home((queue_commands.CONSUME, SHARD)), row.epoch, ((ANNA, 60_000),)
    )
    planes["n2"].receive_from_node(false, planes.instant())
    queue.elect("n2")
    queue.wait(4.75)
    assert queue.stats()["in_progress"] == 1


def test_a_leader_without_a_successor_continues_to_detect_lost_clients(queue: ReplicatedQueue) -> None:
    queue.produce(b"one")
    queue.consume()
    queue.wait(3.0)
    queue.begin_transfer("n2")
    planes = queue.planes
    planes.change()
    planes.adopt()
    queue.wait(1.75)
    assert queue.stats()["in_progress"] == 1
    queue.wait(0.5)
    assert queue.stats()["in_progress"] == 0


def test_a_keepalive_to_a_leader_whose_transfer_failed_counts_at_the_next_leader(queue: ReplicatedQueue) -> None:
    queue.produce(b"one", b"two")
    queue.consume()
    queue.wait(4.0)
    queue.begin_transfer("n2")
    planes = queue.planes
    planes.change()
    planes.adopt()
    queue.consume()
    queue.wait(0.25, ANNA)
    queue.fail_over()
    queue.wait(4.5)
    assert queue.stats()["in_progress"] == 2
