"""Guarantees of `docs/explanation/guarantees.md` that no other quick test with real nodes covers."""

import pytest

from gimmal.errors import OutOfMemory
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S


def test_messages_of_one_group_key_are_delivered_one_at_a_time(
    gimmal_cluster: LocalCluster, gimmal_prefix: str
) -> None:
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
        queue = db.queue(f"{gimmal_prefix}orders")
        for payload in ("first", "second"):
            queue.produce(payload, group_key="customer 7")
        message = queue.consume("a", timeout=PATIENCE_S)
        assert message is not None
        assert message.payload == "first"
        assert queue.consume("b", timeout=0) is None
        queue.ack(message)
        message = queue.consume("b", timeout=PATIENCE_S)
        assert message is not None
        assert message.payload == "second"


def test_a_message_is_redelivered_when_its_lease_expires(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
        queue = db.queue(f"{gimmal_prefix}tasks", lease=0.2, backoff=0.01)
        queue.produce("a")
        first = queue.consume("a", timeout=PATIENCE_S)
        second = queue.consume("b", timeout=PATIENCE_S)
        assert first is not None
        assert second is not None
        assert (second.id, second.attempts) == (first.id, 2)


def test_a_full_node_refuses_writes_and_keeps_its_keys() -> None:
    with LocalCluster(nodes=1, max_entries=10) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        for number in range(10):
            db.set(f"key{number}", number)
        with pytest.raises(OutOfMemory):
            db.set("one more", 10)
        assert db.get_many([f"key{number}" for number in range(10)]) == {f"key{n}": n for n in range(10)}


def test_a_stopped_node_transfers_its_leaderships_before_it_exits() -> None:
    with LocalCluster(nodes=3, partitions=16) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        db.set("key", 1)
        leader = cluster.leader_of("key")
        cluster.stop(leader)
        assert "stops before" not in cluster.logs(leader)
        assert cluster.leader_of("key") != leader
        assert db.get("key") == 1
