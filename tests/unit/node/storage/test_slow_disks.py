"""Slow disks of nodes that store their replicas: the ISR, leaderships, and the length of the log."""

import pytest

from gimmal.replication import log_rewrite
from gimmal.replication.disk_stream import DiskStream
from gimmal.replication.parameters import SLOW_AFTER_S
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.store import keys as kv
from gimmal.wire.limits import PARTITIONS_MAX
from tests.harness.cluster.stored_node import StoredNode
from tests.harness.replicas.replica_group import ReplicaGroup


class StoredLeader(ReplicaGroup):
    """Three nodes. n1 leads, and only n1 has a disk, which stores its log when the test calls `store`."""

    def __init__(self) -> None:
        super().__init__("n1", "n2", "n3")
        self.settle()
        self.store()
        self.settle()

    def _new(self, name: str) -> ReplicaManager:
        manager = super()._new(name)
        manager.disk = DiskStream({}) if name == "n1" else None
        return manager

    def store(self, took_s: float = 0.0) -> None:
        write = self["n1"].take_write(self.now, is_sent=True)
        assert write is not None
        self.run(took_s)
        self["n1"].on_written(write.number, self.instant())
        self._collect("n1")


class StoredFollower(ReplicaGroup):
    """Two nodes. n1 leads, and only n2 has a disk, which stores its log when the test calls `store`."""

    def __init__(self) -> None:
        super().__init__("n1", "n2")
        self.store()

    def _new(self, name: str) -> ReplicaManager:
        manager = super()._new(name)
        manager.disk = DiskStream({}) if name == "n2" else None
        return manager

    def store(self) -> None:
        self.settle()
        write = self["n2"].take_write(self.now, is_sent=True)
        assert write is not None
        self["n2"].on_written(write.number, self.instant())
        self._collect("n2")
        self.settle()


def test_a_follower_acknowledges_an_entry_only_when_its_disk_has_it() -> None:
    group = StoredFollower()
    committed = group.replica("n1").commit
    group.write("n1", "a")
    group.settle()
    assert group.replica("n2").log.last == committed + 1
    assert group.replica("n1").commit == committed
    group.store()
    assert group.replica("n1").commit == committed + 1


def test_a_follower_stays_in_sync_while_the_disk_of_the_leader_is_slower() -> None:
    group = StoredLeader()
    group.cuts.add("n3")
    group.write("n1", "a")
    group.store(took_s=2 * SLOW_AFTER_S)
    group.run(SLOW_AFTER_S)
    assert group.decide("n1") is None
    group.write("n1", "b")
    group.store()
    group.run(SLOW_AFTER_S)
    decision = group.decide("n1")
    assert decision is not None
    assert decision.request.changes == ((0, 1, 1, (("n1", 1), ("n2", 2))),)


@pytest.mark.parametrize("waits_s", [0.5, 1.5])
def test_a_leadership_transfer_does_not_wait_for_a_slow_disk(waits_s: float) -> None:
    group = StoredLeader()
    group.write("n1", "a")
    group["n1"].take_write(group.now, is_sent=True)
    group["n1"].transfer_leadership(group.replica("n1"), "n2")
    group.run(waits_s)
    assert group.results == {}
    group["n1"].transfer_leadership(group.replica("n1"), "n2")
    group.flush()
    assert group["n1"].alter_queue.is_due == (waits_s > 1)


def test_a_node_with_a_slow_or_nearly_full_disk_has_no_room_for_replicas() -> None:
    node = StoredNode()
    assert node.ask(kv.set_command(b"data", bytes(100_000))) is True
    assert node.core.data.replicas_max == PARTITIONS_MAX
    node.disk_s = 1.5
    node.ask(kv.incr_command(b"count", 1))
    node.disk_s = 0.0
    assert node.core.data.replicas_max == 0
    node.wait(11.0)
    assert node.core.data.replicas_max == PARTITIONS_MAX
    live_bytes = node.core.data.serving.replica_manager.memory.footprint.size_bytes
    node.segments.disk_bytes = (node.segments.size_bytes() + live_bytes) * 1_000 // 925  # 5 % more is refused
    node.wait(2.0)
    assert node.core.data.replicas_max == 0
    assert node.ask(kv.incr_command(b"count", 1)) == 2


@pytest.mark.slow
def test_the_log_grows_only_by_a_part_of_the_data_while_it_is_rewritten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 6_000_000)
    node, value, sizes = StoredNode(), bytes(200_000), list[int]()
    for number in range(100):
        node.ask(kv.set_command(b"%d" % (number % 10), value))
        sizes.append(node.segments.size_bytes())
    live_bytes = 10 * len(value)
    assert max(sizes) <= 6_000_000 + 2.5 * live_bytes
    assert min(sizes[50:]) < 6_000_000
