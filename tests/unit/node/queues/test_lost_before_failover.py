"""Consumers that are lost shortly before their queue gets another leader, and live ones that look like them."""

import pytest

from gimmal.node.leader.closed_store import ClosedStore
from gimmal.store.queues import commands as queue_commands
from gimmal.wire.messages import Disconnect, KeepAlive
from tests.harness.cluster.data_planes import CLUSTER
from tests.harness.cluster.replicated_queue import ANNA, BEN, SHARD, ReplicatedQueue

ALL = "n1", "n2", "n3"


def holding() -> ReplicatedQueue:
    """Return a queue in which Anna holds a message, and has a connection to each node."""
    queue = ReplicatedQueue()
    for plane in queue.planes.planes.values():
        plane.watch_connections(lambda peer: True, lambda peer: None)
    queue.produce(b"one")
    queue.consume()
    connect(queue, *ALL)
    queue.wait(3.0)
    return queue


def connect(queue: ReplicatedQueue, *names: str) -> None:
    for name in names:
        queue.planes[name].receive(b"anna", KeepAlive(CLUSTER, 0, 0, 0, ANNA), queue.planes.instant())


def disconnect(queue: ReplicatedQueue, *names: str) -> None:
    for name in names:
        queue.planes[name].on_connection_ended(b"anna", queue.planes.instant())


def losses(queue: ReplicatedQueue) -> int | None:
    """Return how many consumers the message has lost; None while it is in flight."""
    group = queue.planes.replica(queue.leader, SHARD).engine.queues.shards[SHARD].groups[b"default"]
    (delivery,) = map(group.delivery_of, [*group.in_flight, *group.requeued])
    assert delivery is not None
    return None if group.in_flight else delivery.lost


@pytest.mark.parametrize("leads_after_s", [0.25, 1.25, 3.0, 8.0])
def test_the_time_to_reconnect_passes_during_a_failover(leads_after_s: float) -> None:
    queue = holding()
    queue.planes.cuts.add("n1")
    disconnect(queue, "n2", "n3")
    queue.wait(leads_after_s)
    queue.fail_over()
    if leads_after_s < 1.5:
        queue.wait(1.4 - leads_after_s)
        assert losses(queue) is None
    queue.wait(0.2)
    assert losses(queue) == 1


def test_a_client_that_has_closed_during_a_failover_causes_no_failure() -> None:
    queue = holding()
    queue.planes["n2"].receive(b"anna", Disconnect(CLUSTER, 0, 0, 1, ANNA), queue.planes.instant())
    disconnect(queue, "n2")
    queue.wait(2.0)
    queue.fail_over()
    queue.wait(0.1)
    assert losses(queue) == 0


def test_a_client_that_has_reconnected_to_a_follower_keeps_its_message() -> None:
    queue = holding()
    disconnect(queue, "n2")
    queue.wait(2.0)
    connect(queue, "n2")
    queue.fail_over()
    queue.wait(20.0)
    assert losses(queue) is None


@pytest.mark.slow
def test_a_client_that_got_a_message_after_it_had_lost_a_connection_has_time_for_the_next() -> None:
    queue = holding()
    disconnect(queue, "n2")
    queue.wait(2.0)
    queue.produce(b"two")
    queue.consume()
    queue.fail_over()
    queue.wait(1.25)
    connect(queue, "n2")
    queue.wait(20.0)
    assert queue.stats()["in_progress"] == 2


@pytest.mark.parametrize("how", ["the leader writes on", "the leader tells", "long ago"])
def test_a_client_that_has_lost_only_a_follower_gets_the_full_time(how: str) -> None:
    queue = holding()
    disconnect(queue, "n2")
    queue.wait(11.0 if how == "long ago" else 4.0)
    if how == "the leader writes on":
        queue.call(queue_commands.CREATE_GROUP, b"default")
    if how == "the leader tells":
        queue.transfer_leadership("n2")
    else:
        queue.fail_over()
    queue.wait(4.75)
    assert losses(queue) is None


@pytest.mark.parametrize(
    ("ended", "closed", "expected"),
    [(ANNA, BEN, 1), (ANNA, BEN + ANNA, 0), (BEN, b"", None)],
    ids=["its consumer", "its consumer in order", "another client"],
)
def test_a_client_that_has_ended_with_its_store_is_lost_at_once(
    ended: bytes, closed: bytes, expected: int | None
) -> None:
    queue = ReplicatedQueue()
    queue.produce(b"one")
    queue.consume()
    queue.planes["n2"].serving.leadership.closed_store = ClosedStore(ended.__eq__, closed=closed)
    queue.fail_over()
    assert losses(queue) == expected
