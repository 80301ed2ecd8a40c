"""Replicas whose partition is assigned to other nodes now."""

from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica_manager import DELETE_AFTER_S, ReplicaManager
from gimmal.types import Incarnation, Instant
from tests.harness.replicas.replica_group import ReplicaGroup


def without(group: ReplicaGroup, name: str) -> None:
    """Assign the partition to the other nodes only."""
    group.version += 1
    row = group.rows[0]
    in_sync = tuple(member for member in row.in_sync if member.name != name)
    leader, epoch = (in_sync[0].name, row.epoch + 1) if row.leader == name else (row.leader, row.epoch)
    replicas = tuple(other for other in row.replicas if other != name)
    group.change(0, row._replace(replicas=replicas, in_sync=in_sync, leader=leader, epoch=epoch))


def test_a_follower_continues_until_its_leader_has_the_newer_table() -> None:
    group = ReplicaGroup("n1", "n2", "n3")
    group.run(0.1)
    without(group, "n3")
    group.apply_table("n3")
    group.write("n1", "a")
    group.run(0.1)
    assert group.results["a"] is True, "n1 still waits for the acknowledgements of n3"
    group.apply_table("n1", "n2")
    group.run(DELETE_AFTER_S - 0.2)
    assert 0 in group["n3"].replicas
    group.run(0.2)
    assert 0 not in group["n3"].replicas
    group.write("n1", "b")
    group.run(0.1)
    assert group.results["b"] is True


def test_a_leader_is_deleted_at_once() -> None:
    group = ReplicaGroup("n1", "n2", "n3")
    group.run(0.1)
    group.write("n1", "a")
    without(group, "n1")
    group.apply_table("n1")
    assert 0 not in group["n1"].replicas
    assert group.undecided == ["a"]


def test_a_follower_that_is_assigned_again_is_kept() -> None:
    group = ReplicaGroup("n1", "n2", "n3")
    group.run(0.1)
    row = group.rows[0]
    without(group, "n3")
    group.apply_table("n3")
    group.version += 1
    group.change(0, row._replace(epoch=row.epoch + 1))
    group.apply_table()
    group.run(2 * DELETE_AFTER_S)
    group.write("n1", "a")
    group.run(0.1)
    assert group.keys("n3") == ["a"]


def test_a_turn_deletes_one_replica() -> None:
    me, leader = Incarnation("n1", 1), Incarnation("n2", 1)
    manager = ReplicaManager(me)
    for partition in range(3):
        manager.apply_state(partition, PartitionState(1, 1, leader, (me, leader), (me, leader), 2), Instant(0.0, 0))
        manager.unassign(partition, Instant(1.0, 1_000))
    later = Instant(1.0 + DELETE_AFTER_S, 3_000)
    for left in (2, 1, 0):
        assert manager.next_deadline() <= later.seconds
        manager.tick(later)
        manager.drain(later)
        assert len(manager.replicas) == left
