"""A follower writes a snapshot to its disk in parts, and confirms it only after the last one."""

import pytest

from gimmal.replication import disk_stream
from gimmal.replication.disk_stream import DiskStream, DiskWrite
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
    monkeypatch.setattr(disk_stream, "_CHUNK_BYTES", _CHUNK_BYTES)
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
    disk.on_space(INTEGER_MAX, INTEGER_MAX, 0, 0)
    while group.store():
        assert group.stored_keys() in (1, KEYS + 1)
    assert disk.rewrite.count == 1
    assert group.stored_keys() == KEYS + 1


@pytest.mark.parametrize(
    ("has_clients", "is_repair", "after_s", "is_small"),
    [(True, False, 4.0, True), (True, False, 5.0, False), (True, True, 0.0, False), (False, False, 0.0, False)],
)
def test_a_moved_replica_is_written_in_single_small_parts_for_a_while(
    group: StoredFollower, after_s: float, *, has_clients: bool, is_repair: bool, is_small: bool
) -> None:
    replica, disk = group.replica("n3"), DiskStream({})
    assert replica.view is not None
    replica.view = replica.view._replace(is_under_replicated=is_repair)
    replica.reset(group.replica("n1").engine, KEYS, 1, 0)
    disk.follow(replica)
    assert disk.take({0: replica}, 0.0, has_clients=has_clients) is not None
    list(disk.on_written(1, 0.0))
    write = disk.take({0: replica}, after_s, has_clients=has_clients)
    assert write is not None
    assert (sum(map(len, write.frames)) < _CHUNK_BYTES) == is_small


@pytest.mark.parametrize("cause", ["a replica fails", "it is in sync", "a new leader sends entries"])
def test_a_moved_replica_stops_giving_way(group: StoredFollower, cause: str) -> None:
    replica, disk = group.replica("n3"), DiskStream({})
    assert replica.view is not None
    replica.view = replica.view._replace(is_under_replicated=False)
    replica.reset(group.replica("n1").engine, KEYS, 1, 0)
    disk.follow(replica)
    assert disk.take({0: replica}, 0.0, has_clients=True) is not None
    list(disk.on_written(1, 0.0))
    if cause == "a replica fails":
        replica.view = replica.view._replace(is_under_replicated=True)
    elif cause == "it is in sync":
        replica.view = replica.view._replace(in_sync=replica.view.assigned)
    else:  # the replies for all partitions wait from now on
        disk.follow(replica, (0, 2, KEYS, 1, KEYS, ()))
    write = disk.take({0: replica}, 0.0, has_clients=True)
    assert write is not None
    assert sum(map(len, write.frames)) > _CHUNK_BYTES
