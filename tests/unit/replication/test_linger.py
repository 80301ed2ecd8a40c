"""New entries linger while the last batch is in flight, and commit positions ride with other entries."""

import pytest

from gimmal.replication.append_pipeline import BATCH_BYTES
from gimmal.replication.disk_stream import DiskStream
from gimmal.replication.linger import TURNS_MAX
from gimmal.replication.parameters import COMMIT_AFTER_S, LINGER_S
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.wire.replication_messages import Append
from tests.harness.replicas.replica_group import ReplicaGroup, set_


@pytest.fixture
def group() -> ReplicaGroup:
    """Return three nodes at rest; n1 leads both partitions."""
    group = ReplicaGroup("n1", "n2", "n3", partitions=2)
    group.run(2 * COMMIT_AFTER_S)
    return group


def appends(group: ReplicaGroup) -> list[Append]:
    """Run a turn of n1, and return its Appends to n2."""
    return [message for _, target, message in group.turn("n1") if target == "n2" and isinstance(message, Append)]


def sent(group: ReplicaGroup) -> list[int]:
    """Run a turn of n1, and return the number of entries in each of its Appends to n2."""
    return [sum(len(entries) for *_, entries in append.sections) for append in appends(group)]


def acknowledge(group: ReplicaGroup, follower: str) -> None:
    """Deliver the messages of n1 to a follower and its replies, without a turn of n1."""
    for packet in [packet for packet in group.in_flight if packet.target == follower]:
        group.in_flight.remove(packet)
        group.deliver_packet(packet)
    for packet in group.turn(follower):
        group.in_flight.remove(packet)
        group.deliver_packet(packet)


def let_one_linger(group: ReplicaGroup) -> None:
    """Send the write of a, and propose that of b in a later turn."""
    group.write("n1", "a")
    assert sent(group) == [1]
    group.write("n1", "b")
    assert sent(group) == []


def test_the_writes_of_several_turns_and_partitions_leave_together_after_the_last_commit(group: ReplicaGroup) -> None:
    let_one_linger(group)
    group.write("n1", "c", partition=1)
    acknowledge(group, "n2")
    assert sent(group) == []
    acknowledge(group, "n3")
    assert sent(group) == [2]


def test_a_write_that_is_alone_never_lingers(group: ReplicaGroup) -> None:
    for partition, key in ((0, "a"), (1, "b"), (1, "c")):
        group.write("n1", key, partition=partition)
        assert sent(group) == [1]
        acknowledge(group, "n2")
        acknowledge(group, "n3")
        assert group.results[key]


def test_an_entry_for_which_nobody_waits_delays_no_write(group: ReplicaGroup) -> None:
    group.fill("n1")
    assert sent(group) == [1]
    group.write("n1", "a")
    assert sent(group) == [1]


def test_a_follower_outside_the_isr_delays_no_write(group: ReplicaGroup) -> None:
    group.cuts.add("n3")
    group.write("n1", "a")
    group.settle()
    group.alter("n1", "n2")
    group.apply_table()
    group.settle()
    for key in "bc":
        group.write("n1", key)
        assert sent(group) == [1]
        acknowledge(group, "n2")


def test_lingering_ends_at_its_deadline(group: ReplicaGroup) -> None:
    ends_at_s = group.now + LINGER_S
    let_one_linger(group)
    group.now += LINGER_S / 2
    group.write("n1", "c")
    assert (sent(group), group["n1"].next_deadline()) == ([], ends_at_s)
    group.now = ends_at_s
    assert sent(group) == [2]
    assert group["n1"].next_deadline() > group.now + LINGER_S


def test_a_partition_that_does_not_commit_delays_the_others_only_once(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    group.drop()
    group.now += LINGER_S
    group.write("n1", "b", partition=1)
    assert sent(group) == [1]
    acknowledge(group, "n2")
    acknowledge(group, "n3")
    assert group.results == {"b": True}
    group.write("n1", "c", partition=1)
    assert sent(group) == [2], "with the lost entry of a"


def test_lingering_ends_when_the_entries_fill_a_message(group: ReplicaGroup) -> None:
    let_one_linger(group)
    group.propose("n1", "c", set_("c", bytes(BATCH_BYTES)))
    assert sum(sent(group)) == 2


def test_further_writes_end_lingering_also_if_the_clock_stands_still(group: ReplicaGroup) -> None:
    let_one_linger(group)
    for _ in range(TURNS_MAX - 1):
        group.fill("n1")
        assert sent(group) == []
    group.fill("n1")
    assert sent(group) == [1 + TURNS_MAX]


def test_lingering_ends_with_a_new_table(group: ReplicaGroup) -> None:
    let_one_linger(group)
    group["n1"].on_table(group.version + 1, group.instant())
    assert sent(group) == [1]


class StoredLeader(ReplicaGroup):
    """Only n1 has a disk."""

    def _new(self, name: str) -> ReplicaManager:
        manager = super()._new(name)
        manager.disk = DiskStream({}) if name == "n1" else None
        return manager

    def store(self) -> bool:
        """Store what n1 writes after it has sent its messages; return whether there is anything."""
        write = self["n1"].take_write(self.now, is_sent=True)
        if write is not None:
            self["n1"].on_written(write.number, self.instant())
        return write is not None


def test_the_write_to_the_disk_of_the_leader_lingers_with_its_entries() -> None:
    group = StoredLeader("n1", "n2")
    group.settle()
    group.store()
    group.write("n1", "a")
    assert (sent(group), group.store()) == ([1], True)
    group.write("n1", "b")
    assert (sent(group), group.store()) == ([], False)
    acknowledge(group, "n2")
    assert (sent(group), group.store()) == ([1], True)


def test_a_leader_without_followers_delays_nothing() -> None:
    group = StoredLeader("n1")
    for key in "ab":
        group.write("n1", key)
        group.turn("n1")
        assert group["n1"].take_write(group.now, is_sent=True) is not None


@pytest.mark.parametrize(("part", "partitions"), [(0.4, [1]), (0.6, [1, 0])])
def test_a_commit_position_that_is_due_soon_leaves_with_other_entries(
    group: ReplicaGroup, part: float, partitions: list[int]
) -> None:
    group.write("n1", "a")
    group.settle()
    group.now += part * COMMIT_AFTER_S
    group.write("n1", "b", partition=1)
    [append] = appends(group)
    assert [partition for partition, *_ in append.sections] == partitions
