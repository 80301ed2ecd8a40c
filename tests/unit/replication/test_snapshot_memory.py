"""The memory of a follower that has an older replica and receives a snapshot."""

import pytest

from gimmal.replication import snapshot_transfer
from gimmal.wire.replication_messages import SnapshotChunk
from tests.harness.replicas.replica_group import ReplicaGroup

KEYS = 20


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> ReplicaGroup:
    """n3 has `KEYS` keys, has left the ISR, and needs a snapshot with twice as many."""
    monkeypatch.setattr(snapshot_transfer, "CHUNK_ITEMS", 4)
    group = ReplicaGroup("n1", "n2", "n3", log_bytes=0)
    group.write("n1", *(f"old {number}" for number in range(KEYS)))
    group.run(1)
    group.cuts.add("n3")
    group.write("n1", *(f"new {number}" for number in range(KEYS)))
    group.settle()
    group.alter("n1", "n2")
    group.apply_table()
    group.run(1)
    group.cuts.clear()
    return group


def fewest_keys(group: ReplicaGroup, max_memory_bytes: int | None) -> int:
    """Let n3 catch up, and return the fewest keys that it has had meanwhile."""
    group["n3"].memory.max_bytes = max_memory_bytes
    counts = [KEYS]
    for _ in range(100):
        group.now += 0.1
        group["n1"].tick(group.instant())
        group.deliver()
        counts.append(len(group.keys("n3")))
    assert counts[-1] == 2 * KEYS
    return min(counts)


def test_the_older_replica_is_dropped_if_both_do_not_fit(group: ReplicaGroup) -> None:
    assert fewest_keys(group, group["n1"].memory.footprint.size_bytes) == 0


@pytest.mark.parametrize("max_memory_bytes", [None, 1_000_000])
def test_the_older_replica_stays_if_both_fit(group: ReplicaGroup, max_memory_bytes: int | None) -> None:
    assert fewest_keys(group, max_memory_bytes) == KEYS


@pytest.mark.parametrize("reason", ["in sync", "one in sync", "eligible", "void"])
def test_an_older_replica_that_may_be_needed_stays(group: ReplicaGroup, reason: str) -> None:
    replica = group.replica("n3")
    assert replica.view is not None
    replica.view = {
        "in sync": replica.view._replace(in_sync=replica.view.assigned),
        "one in sync": replica.view._replace(in_sync=replica.view.in_sync[:1], min_in_sync=1),
        "eligible": replica.view._replace(min_in_sync=3),
        "void": replica.view._replace(reset_epoch=2),
    }[reason]
    assert fewest_keys(group, 1) == KEYS


def test_an_abandoned_snapshot_is_freed_in_batches(group: ReplicaGroup) -> None:
    while not any(isinstance(message, SnapshotChunk) for message in group.deliver()):
        group.now += 0.1
        group["n1"].tick(group.instant())
    assert not group["n3"].memory.freeing
    group.elect("n2")
    group.apply_table()
    assert group["n3"].memory.freeing
