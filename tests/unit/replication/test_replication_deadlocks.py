"""Schedules in which replication once stopped for ever; the simulation found most of them."""

from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica import Replica
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.store import keys as kv
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.types import Incarnation, Instant
from tests.harness.replicas.replica_group import ReplicaGroup, state_of

N1, N2, N2_AGAIN = Incarnation("n1", 1), Incarnation("n2", 1), Incarnation("n2", 9)
COMMAND = kv.incr_command(b"k", 1)


def exchange(one: ReplicaManager, other: ReplicaManager, now: float) -> None:
    """Deliver all messages between two nodes for one second."""
    for step in range(20):
        at = Instant(now + step * 0.05, 0)
        for source, target in ((one, other), (other, one)):
            source.tick(at)
            for member, message in source.drain(at):
                if member == target.me:
                    target.receive(message, source.me, at)


def test_a_leader_without_enough_in_sync_replicas_sends_the_snapshot_that_adds_one() -> None:
    leader, follower = ReplicaManager(N1, log_bytes=1), ReplicaManager(N2, log_bytes=1)
    view = PartitionState(1, 1, N1, (N1, N2), (N1, N2), min_in_sync=2)
    for replica_manager in (leader, follower):
        replica_manager.apply_state(0, view, Instant(0.0, 0))
    exchange(leader, follower, 0.0)
    leader.propose(leader.replicas[0], None, (0, 0, 0), COMMAND, 0)
    exchange(leader, follower, 1.0)
    assert leader.replicas[0].log.base == leader.replicas[0].commit == 2
    restarted = ReplicaManager(N2_AGAIN)
    for replica_manager in (leader, restarted):
        replica_manager.apply_state(0, PartitionState(2, 2, N1, (N1, N2_AGAIN), (N1,), min_in_sync=2), Instant(2.0, 0))
    exchange(leader, restarted, 2.0)
    request = leader.alter_queue.take()
    assert request is not None
    assert request.changes == ((0, 2, 2, (tuple(N1), tuple(N2_AGAIN))),)


def test_snapshots_to_unreachable_nodes_do_not_keep_others_from_starting() -> None:
    group, added = ReplicaGroup(*"abcde", partitions=0, log_bytes=1), "ccdde"
    for partition in range(len(added)):
        group.apply_state(state_of(1, 1, "a", "ab", assigned="ab"), "ab", partition)
        group.fill("a", 5, partition)
    group.run(0.2)
    group.cuts = {"a->c", "a->d"}
    for partition, name in enumerate(added):
        group.apply_state(state_of(1, 2, "a", "ab", assigned=f"ab{name}"), f"ab{name}", partition)
        group.run(0.1)
    assert group["e"].snapshots_taken == 0, "receivers that may only be slow keep their places"
    group.run(3.0)
    assert [group[name].snapshots_taken for name in "cde"] == [0, 0, 1]
    group.cuts = set()
    group.run(1.0)
    assert [group[name].snapshots_taken for name in "cde"] == [2, 2, 1]


def test_an_aligned_replica_refuses_an_index_that_it_has_not_reached() -> None:
    replica = Replica(0, N2, Engine(Footprint()))
    replica.apply_partition_state(PartitionState(2, 2, N1, (N1, N2), (N1,), min_in_sync=1), 0)
    assert replica.align(0, 0)
    assert replica.align(0, 0)
    assert not replica.align(5, 1)
