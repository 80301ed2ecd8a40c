"""A follower writes a snapshot to its disk in parts, and confirms it only after the last one."""

import pytest

from gimmal.replication import log_frames, snapshot_transfer
from gimmal.replication.disk_stream import DiskStream, DiskWrite
from gimmal.replication.parameters import RESTART_AFTER_S
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.replication.stored_replicas import StoredReplicas
from gimmal.wire.limits import INTEGER_MAX
from tests.harness.replicas.replica_group import ReplicaGroup

KEYS = 200
_CHUNK_BYTES = 100


class StoredFollower(ReplicaGroup):
    """Three nodes with two partitions. Only n3 has a disk. It has missed entries of partition 0 that no log has."""

    def __init__(self) -> None:
        super().__init__("n1", "n2", "n3", partitions=2, log_bytes=1_000)
        self.writes = list[DiskWrite]()
        self.write("n1", "old")
        self.store_all()
        self.cuts.add("n3")
        self.write("n1", *(f"key {number}" for number in range(KEYS)))
        self.settle()
        self.alter("n1", "n2")
        self.apply_table()
        self.settle()
        self.cuts.clear()
        while len(self.keys("n3")) <= KEYS:
            self.store()
            self.now += 0.1  # `run` would wait for the disk
            self["n1"].tick(self.instant())
            self.settle()

    def _new(self, name: str) -> ReplicaManager:
        manager = super()._new(name)
        manager.disk = DiskStream({}) if name == "n3" else None
        return manager

    def store(self) -> bool:
        """Store the next write of n3, and deliver what follows. Return False if there is none."""
        self.settle()
        write = self["n3"].take_write(self.now, is_sent=True)
        if write is not None:
            self.writes.append(write)
            self["n3"].on_written(write.number, self.instant())
        self._collect("n3")
        self.settle()
        return write is not None

    def store_all(self) -> None:
        while self.store():
            pass

    def stored_keys(self) -> int:
        """Return how many keys of partition 0 the next process of n3 would have, with all entries applied."""
        ends = [place for place, write in enumerate(self.writes) if write.ends_rewrite]
        begins = [
            place for place, write in enumerate(self.writes[: ends[-1] + 1 if ends else 0]) if write.begins_rewrite
        ]
        stored = StoredReplicas()
        for write in self.writes[max(begins, default=0) :]:
            for frame in write.frames:
                stored.receive(frame)
        assert not stored.lacks_messages
        replica = stored.replicas[0]
        replica.append(replica.last, replica.last_epoch, (), replica.last)
        return len(replica.engine.keys.records)

    def acknowledged(self, leader: str) -> int:
        """Return the last entry of partition 0 that n3 has acknowledged to a leader."""
        leader_state = self.replica(leader).leader_state
        assert leader_state is not None
        return leader_state.followers_by_member[self.incarnations["n3"]].match


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> StoredFollower:
    monkeypatch.setattr(log_frames, "CHUNK_BYTES", _CHUNK_BYTES)
    return StoredFollower()


def test_a_snapshot_is_written_in_small_parts(group: StoredFollower) -> None:
    group.store_all()
    assert group.stored_keys() == KEYS + 1
    assert max(sum(map(len, write.frames)) for write in group.writes) < 8 * _CHUNK_BYTES


def test_a_slow_disk_gets_one_part_at_a_time(group: StoredFollower) -> None:
    assert group["n3"].take_write(group.now, is_sent=True) is not None
    assert group["n3"].take_write(group.now, is_sent=True) is None


def test_the_disk_keeps_the_earlier_replica_until_the_snapshot_is_confirmed(group: StoredFollower) -> None:
    while group.stored_keys() == 1:
        assert group.acknowledged("n1") < KEYS
        assert group.store()
    assert group.stored_keys() == KEYS + 1
    assert group.acknowledged("n1") > KEYS


def test_other_partitions_commit_while_a_snapshot_is_written(group: StoredFollower) -> None:
    group.write("n1", "other", partition=1)
    group.store()
    assert group.keys("n1", 1) == ["other"]
    assert group.stored_keys() == 1


def test_entries_of_the_next_leader_are_confirmed_only_with_the_whole_snapshot(group: StoredFollower) -> None:
    group.elect("n2")
    group.apply_table()
    group.write("n2", "new")
    group.store()
    assert group.replica("n3").log.last == group.replica("n2").log.last
    while group.stored_keys() == 1:
        assert group.acknowledged("n2") < KEYS
        assert group.store()
    assert group.acknowledged("n2") == group.replica("n2").log.last
    assert group.stored_keys() == len(group.keys("n2"))


def test_a_replica_that_leads_commits_only_with_the_whole_snapshot(group: StoredFollower) -> None:
    group.alter("n1", "n2", "n3")
    group.elect("n3")
    group.apply_table()
    while group.stored_keys() == 1:
        assert not group.replica("n3").is_ready
        assert group.store()
    assert group.replica("n3").is_ready


@pytest.mark.slow
def test_a_rewrite_waits_for_a_snapshot_that_is_being_written(group: StoredFollower) -> None:
    disk = group["n3"].disk
    assert disk is not None
    group.store()
    disk.rewrite.repair()
    disk.on_space(INTEGER_MAX, INTEGER_MAX, 0, 0, 0)
    while group.store():
        assert group.stored_keys() in (1, KEYS + 1)
    assert disk.rewrite.count == 1
    assert group.stored_keys() == KEYS + 1


class MovedReplica:
    """A disk that writes a replica which has moved to its node. Each write takes `WRITE_S`."""

    WRITE_S = 0.001

    def __init__(self, group: StoredFollower, *, is_repair: bool = False, received_in_s: float = 0.0) -> None:
        self.replica, self.disk = group.replica("n3"), DiskStream({})
        assert self.replica.view is not None
        self.replica.view = self.replica.view._replace(is_under_replicated=is_repair)
        self.replica.reset(group.replica("n1").engine, KEYS, 1, 0)
        self.replica.received_in_s = received_in_s
        self.disk.follow(self.replica)
        assert self.write(0.0)

    def write(self, now_s: float) -> int:
        """Store the next write, and return its number of parts; 0 if there is none."""
        self.disk.tick(now_s)
        write = self.disk.take({0: self.replica}, now_s)
        if write is None:
            return 0
        list(self.disk.on_written(write.number, now_s + self.WRITE_S))
        return len(write.frames)


def test_a_moved_replica_is_written_in_single_parts_with_rests(group: StoredFollower) -> None:
    moved = MovedReplica(group)
    assert moved.disk.next_deadline() == pytest.approx(4 * moved.WRITE_S)
    assert moved.write(2 * moved.WRITE_S) == 0
    assert moved.write(moved.disk.next_deadline()) == 1


def test_a_repaired_replica_is_written_without_rests(group: StoredFollower) -> None:
    moved = MovedReplica(group, is_repair=True)
    assert moved.write(moved.WRITE_S) > 1


@pytest.mark.parametrize("cause", ["a replica fails", "it is in sync", "a new leader sends entries"])
def test_a_moved_replica_stops_resting(group: StoredFollower, cause: str) -> None:
    moved = MovedReplica(group)
    replica = moved.replica
    assert replica.view is not None
    if cause == "a replica fails":
        replica.view = replica.view._replace(is_under_replicated=True)
    elif cause == "it is in sync":
        replica.view = replica.view._replace(in_sync=replica.view.assigned)
    else:  # the replies for all partitions wait from now on
        moved.disk.follow(replica, (0, 2, KEYS, 1, KEYS, ()))
    assert moved.write(moved.WRITE_S) > 1


@pytest.mark.source_only
@pytest.mark.parametrize(
    ("is_large", "received_in_s", "rests"), [(True, 60, True), (False, 60, False), (True, 1, False)]
)
def test_a_moved_replica_rests_only_as_long_as_its_leader_and_the_log_of_that_can_wait(
    group: StoredFollower, monkeypatch: pytest.MonkeyPatch, received_in_s: float, *, is_large: bool, rests: bool
) -> None:
    if is_large:
        monkeypatch.setattr(snapshot_transfer, "_DISK_BYTES_PER_S_MIN", 1)  # the leader waits a second for each byte
    assert (MovedReplica(group, received_in_s=received_in_s).write(RESTART_AFTER_S) == 1) == rests


@pytest.mark.parametrize("cause", ["", "the log is damaged", "the disk is short", "writers outrun it"])
def test_a_rewrite_rests_unless_it_has_a_reason_to_hurry(group: StoredFollower, cause: str) -> None:
    group.store_all()
    disk, replicas = group["n3"].disk, group["n3"].replicas
    assert disk is not None
    if cause == "the log is damaged":
        disk.rewrite.repair()
    for _ in range(10):
        disk.on_space(INTEGER_MAX, INTEGER_MAX, 2**40, 0, 0)
    disk.is_short = cause == "the disk is short"
    first = disk.take(replicas, 100.0)
    assert first is not None
    assert first.begins_rewrite
    list(disk.on_written(first.number, 100.001))
    if cause == "writers outrun it":
        disk.rewrite.on_write(10 * _CHUNK_BYTES, is_paused=False)
        disk._changed_replicas[replicas[1]] = None
    second = disk.take(replicas, 100.001)
    assert (second is not None and len(second.frames) > 2) == bool(cause)
    if not cause:
        assert disk.next_deadline() == pytest.approx(100.004)
