"""A follower keeps committed entries that its leader lacks, after the meta group has forgotten decisions."""

from copy import deepcopy
from dataclasses import replace
from random import Random

import pytest

from gimmal.cluster.meta import partition_commands
from gimmal.errors import SEE_DISASTER_RECOVERY
from gimmal.node.data.memory import MemoryLimits
from gimmal.node.data.plane import DataPlane
from gimmal.node.storage.salvage import Doubt, choose_replicas, survey
from gimmal.replication.disk_stream import DiskStream
from gimmal.replication.log_frames import copy_of
from gimmal.store.numbers import EPOCH_STARTS_MAX
from gimmal.wire.replication_messages import RESTORED, LogsCompared
from tests.harness.cluster.data_planes import DataPlanes, set_
from tests.harness.replicas.replica_group import ReplicaGroup, state_of
from tests.harness.replicas.stored_log import StoredLog
from tests.harness.replicas.stored_replica_group import StoredReplicaGroup


def gone_back(*, elections: int = 0, knows_commit: bool = True) -> StoredReplicaGroup:
    """Return a group in which only the disk of b has the acknowledged key `lost`. a and c run, and wait for b.

    c was away, and the directory of a was replaced by a copy, which takes the meta group back too.
    """
    group = StoredReplicaGroup("a", "b", "c", spare=("d",))
    group.write("a", "old")
    group.converge()
    copy = deepcopy((group.meta, group.disks["a"]))
    group.kill("c")
    change_leaders(group, elections, "ba", is_slow=knows_commit)
    group.write(str(group.rows[0].leader), "lost")
    group.run(0.5 if knows_commit else 0.0)
    assert "lost" in [ticket for _, ticket, _ in group.answered]
    group.kill("a", "b")
    group.meta, group.disks["a"] = copy
    group.replica_manager["d"] = group._new("d")
    group.now += 10
    group.meta.fence("a", "b", "c")
    group.start("a", "c")
    return group


def change_leaders(group: StoredReplicaGroup, count: int, names: str, *, is_slow: bool = False) -> None:
    for _ in range(count):
        group.elect(next(name for name in names if name != group.rows[0].leader))
        group.apply_table()
        group.run(0.5 if is_slow else 0.0)


def continued(group: StoredReplicaGroup, writes: int = 0) -> StoredReplicaGroup:
    """End the wait for b, and let a and c write."""
    group.command(partition_commands.ELECT_RETURNED, group.meta.table.version)
    group.converge()
    group.fill(str(group.rows[0].leader), writes)
    group.converge()
    return group


def assert_kept(group: StoredReplicaGroup) -> None:
    group.converge()
    assert group["b"].diverged() == [0]
    assert "b" not in [member.name for member in group.rows[0].in_sync]
    stored = deepcopy(group.disks["b"]).start()[0]
    stored.append(stored.last, stored.last_epoch, (), stored.last)
    assert list(stored.engine.keys.records) == [b"old", b"lost"]
    assert copy_of(group.replica("b")).last == stored.last


@pytest.mark.parametrize("elections", range(6))
def test_nothing_is_lost_if_the_last_replica_returns_in_time(elections: int) -> None:
    group = gone_back(elections=elections)
    assert group.rows[0].leader is None
    group.start("b")
    group.converge()
    assert [group.keys(name) for name in "abc"] == [["old", "lost"]] * 3
    epochs = [epoch for epoch, _, _ in group.replica("a").engine.numbers.epoch_starts]
    assert epochs == sorted(set(epochs))


@pytest.mark.parametrize("elections", range(4), ids=["same epoch", "skipped epoch", "epoch used twice", "later epoch"])
@pytest.mark.parametrize("writes", [0, 20])
@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_follower_keeps_committed_entries_that_its_leader_lacks(
    elections: int, writes: int, is_compacted: bool
) -> None:
    group = continued(gone_back(elections=elections), writes)
    if is_compacted:
        group.kill("a", "c")
        group.start("a", "c")
        group.converge()
    group.start("b")
    assert_kept(group)
    assert group["b"].take_newly_diverged() == [0]
    assert min(manager.next_deadline() for manager in group.replica_manager.values()) == float("inf")


@pytest.mark.slow
@pytest.mark.parametrize("elections", [2, 3])
def test_entries_of_a_forgotten_epoch_are_kept_although_their_commit_is_not_known(elections: int) -> None:
    group = gone_back(elections=elections, knows_commit=False)
    assert b"lost" not in deepcopy(group.disks["b"]).start()[0].engine.keys.records
    continued(group, 20).start("b")
    assert_kept(group)


@pytest.mark.parametrize("elections", range(4))
def test_a_backup_from_the_directories_has_the_kept_entries(elections: int) -> None:
    group = continued(gone_back(elections=elections))
    change_leaders(group, 6, "ac", is_slow=True)
    group.start("b")
    assert_kept(group)
    salvage = choose_replicas([survey(name, bytes(16), b"", group.disks[name].start()) for name in "abc"])
    assert (salvage.sources, salvage.doubts) == ({0: 1}, {0: Doubt.DIVERGED})


@pytest.mark.slow
def test_the_entries_outlast_elections_restarts_and_a_reassignment() -> None:
    group = continued(gone_back(), 20)
    group.start("b")
    assert_kept(group)
    group.reassign("a", "c", "d")
    group.apply_table()
    group.converge()
    assert group.rows[0].replicas == ("a", "c", "d")
    assert_kept(group)
    assert group["b"].take_newly_diverged() == [0], "it is reported once"
    group.kill("b")
    group.start("b")
    assert_kept(group)
    change_leaders(group, EPOCH_STARTS_MAX + 1, "ac")
    assert_kept(group)


def test_a_restored_replica_that_has_moved_is_deleted_when_the_leader_has_its_entries() -> None:
    group = StoredReplicaGroup("a", "b", "c", spare=("d",))
    group.write("a", "old")
    group.converge()
    group.kill("b")
    group.reassign("a", "c", "d")
    group.converge()
    group.start("b")
    assert group.replica("b").standing == RESTORED
    group.converge()
    assert not group["b"].replicas


def test_the_comparison_is_repeated_if_its_result_is_lost() -> None:
    group = continued(gone_back())
    group.start("b")
    group.deliver(f"b->{group.rows[0].leader}")
    assert LogsCompared in map(type, group.drop())
    assert_kept(group)


@pytest.mark.parametrize("is_known", [False, True])
def test_no_log_has_diverged_after_an_accepted_loss(is_known: bool) -> None:
    group = gone_back()
    if is_known:
        continued(group).start("b")
        assert_kept(group)
        group.kill("a", "c")
        group.start("c")
    group.command(partition_commands.UNSAFE_ELECT, 0, "c")
    if not is_known:
        group.start("b")
    group.converge()
    assert not group["b"].diverged()
    assert group.keys("b") == ["old"]


def test_uncommitted_entries_of_a_restored_replica_are_truncated() -> None:
    group = StoredReplicaGroup("a", "b", "c")
    group.converge()
    group.write("a", "never acknowledged")
    group.drop()
    group.kill("a")
    group.converge()
    group.start("a")
    group.converge()
    assert (group["a"].diverged(), group.keys("a"), len(group.rows[0].in_sync)) == ([], [], 3)


@pytest.mark.parametrize("order", ["bc", "cb"], ids=["follower first", "leader first"])
def test_a_diverged_follower_leaves_a_minimal_isr_when_another_one_has_joined(order: str) -> None:
    """The follower sends its history once for each row, maybe before the leader has that row."""
    group = ReplicaGroup(*"abc", partitions=0)
    group.apply_state(state_of(1, 1, "a", "ab", assigned="ab"), "ab")
    group.write("a", "lost")
    group.run(0.2)
    group.wipe("a")
    group.apply_state(state_of(2, 2, "c", "bc"))
    group.run(1.0)
    assert group["b"].diverged() == [0]

    def requested_isr(granted_in: int) -> str:
        request = group["c"].alter_queue.take()
        assert request is not None
        group["c"].on_answer(request.number, granted_in, group.instant())
        ((_partition, _epoch, _version, in_sync),) = request.changes
        return "".join(sorted(name for name, _ in in_sync))

    assert requested_isr(granted_in=3) == "abc"
    for name in order:
        group.apply_state(state_of(2, 3, "c", "abc"), name)
        group.run(1.0)
    assert requested_isr(granted_in=4) == "ac"
    group.apply_state(state_of(2, 4, "c", "ac"))
    assert group.replica("c").is_ready
    assert group.keys("b") == ["lost"]


def test_a_running_node_logs_once_and_reports_that_it_has_diverged() -> None:
    planes = DataPlanes()
    planes.settle()
    planes.fence("n3")
    planes.change(in_sync=planes.in_sync("n1", "n2"))
    planes.adopt("n1", "n2")
    assert planes.call("n1", set_(b"k")) == [True]
    planes.run(0.2)
    planes.cuts = {"n1"}
    planes.unfence("n3")
    for _ in range(2):
        planes.change(leader="n3", in_sync=planes.in_sync("n2", "n3"))
        planes.adopt("n2", "n3")
        planes.run(1.0)
    replica = planes.replica("n2", b"k")
    assert list(replica.engine.keys.records) == [b"k"]
    assert planes["n2"].serving.replica_manager.diverged() == [replica.partition]
    assert planes["n2"].status()["replicas_diverged"] == 1
    ((level, text),) = planes["n2"].log_lines()
    assert (level, SEE_DISASTER_RECOVERY in text) == ("error", True)


def test_a_running_node_that_is_registered_again_keeps_its_stored_replicas() -> None:
    planes, log = DataPlanes(), StoredLog()
    plane = planes.planes["n2"] = DataPlane("n2", MemoryLimits(), Random(1), planes.instant())
    plane.disk = DiskStream(log.start())
    planes.adopt("n2")

    def write() -> None:
        while (taken := plane.take_write(is_sent=True)) is not None:
            log.write(taken)
            plane.on_written(log.confirm(), planes.instant())

    planes.settle()
    write()
    planes.run(0.1)
    planes.send("n1", set_(b"k"))
    planes.settle()  # the disk does not get this entry
    before = planes.replica("n2", b"k")
    plane.adopt(planes.table, planes.incarnations["n2"].number + 1, planes.instant())
    write()
    replica = planes.replica("n2", b"k")
    assert (replica is before, replica.standing, replica.log.last) == (False, RESTORED, before.log.last)
    assert log.start()[replica.partition].last == before.log.last == 3


def test_a_row_with_an_earlier_epoch_is_ignored() -> None:
    planes = DataPlanes()
    planes.change(leader="n2")
    planes.adopt()
    table = planes.change()
    planes.table = replace(table, partitions=tuple(row._replace(epoch=1) for row in table.partitions))
    planes.adopt()
    assert planes.call("n2", set_(b"k")) == [True]
