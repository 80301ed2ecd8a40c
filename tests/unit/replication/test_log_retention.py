"""Log retention: a leader keeps entries for a running snapshot transfer, up to a limit."""

import pytest

from gimmal.replication import snapshot_transfer
from gimmal.wire.replication_messages import SnapshotChunk
from tests.harness.replicas.replica_group import Packet, ReplicaGroup, state_of

pytestmark = pytest.mark.slow

LOG_BYTES = 8_000


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> ReplicaGroup:
    """Return two partitions led by a, with long logs; c is empty and receives snapshots of many chunks."""
    monkeypatch.setattr(snapshot_transfer, "CHUNK_BYTES", 20)
    monkeypatch.setattr(snapshot_transfer, "UNACKED_CHUNKS_MAX", 1)
    group = ReplicaGroup(*"abc", partitions=0, log_bytes=LOG_BYTES)
    for partition in (0, 1):
        group.apply_state(state_of(1, 1, "a", "abc"), partition=partition)
        group.fill("a", 200, partition)
        group.run(0.2)
        group.apply_state(state_of(1, 2, "a", "ab", assigned="ab"), "ab", partition)  # c is fenced
    group.wipe("c")
    for partition in (0, 1):
        group.apply_state(state_of(1, 3, "a", "ab"), partition=partition)
    return group


def exchange(group: ReplicaGroup) -> list[Packet]:
    """Run one turn of each node and deliver all messages; return them."""
    sent = [packet for name in "abc" for packet in group.turn(name)]
    counters = group["a"].status()
    state_bytes = group.replica("a").engine.keys.footprint.size_bytes
    assert counters["log_bytes"] - counters["uncommitted_bytes"] <= 2 * LOG_BYTES + state_bytes // 2
    group.in_flight.clear()
    for packet in sent:
        group.deliver_packet(packet)
    return sent


def snapshots(group: ReplicaGroup, rounds: int, each: int, partition: int = 0) -> list[int]:
    """Write to a partition during the transfer; return the indexes of the snapshots that were sent, in order."""
    snapshot_indexes = dict[int, None]()
    for _ in range(rounds):
        group.fill("a", each, partition)
        for _, _, message in exchange(group):
            if isinstance(message, SnapshotChunk) and message.partition == partition:
                snapshot_indexes[message.base] = None
    return list(snapshot_indexes)


def test_a_leader_keeps_all_entries_behind_a_snapshot_that_it_sends(group: ReplicaGroup) -> None:
    snapshot_indexes = snapshots(group, 40, 1)
    log = group.replica("a").log
    assert log.base <= snapshot_indexes[0], "all entries behind the snapshot are there"
    assert log.size_bytes > LOG_BYTES
    group.run(5.0)
    assert group.replica("c").log.last == log.last
    assert group.replica("c").log.base == snapshot_indexes[0], "the transfer was not restarted"


def test_the_entries_kept_for_a_snapshot_are_limited(group: ReplicaGroup) -> None:
    group.apply_state(
        state_of(1, 4, "a", "ab", assigned="ab"), "ab", partition=1
    )  # else c receives the snapshot of partition 1 first
    assert len(snapshots(group, 100, 5)) > 1, "the transfer was restarted: the memory limit has priority"
    group.run(5.0)
    assert group.replica("c").log.last == group.replica("a").log.last


def test_a_log_is_compacted_when_the_follower_has_caught_up(group: ReplicaGroup) -> None:
    group.run(5.0)
    group.fill("a", 200)
    group.run(0.2)
    assert group["a"].status()["log_bytes"] <= LOG_BYTES


def test_a_log_is_compacted_when_the_follower_is_fenced(group: ReplicaGroup) -> None:
    snapshots(group, 3, 1)
    for partition in (0, 1):
        group.apply_state(state_of(1, 4, "a", "ab", assigned="ab"), "ab", partition)
    group.fill("a", 200)
    group.run(0.2)
    assert group["a"].status()["log_bytes"] <= LOG_BYTES
    assert "c" not in [packet.target for packet in group.turn("a")]
