"""Followers that need a snapshot, do not respond, or were fenced and unfenced."""

import pytest

from gimmal.cluster.table import PartitionRow
from gimmal.store import keys as kv
from gimmal.store.numbers import NOOP
from gimmal.wire import limits
from gimmal.wire.codec import frames
from gimmal.wire.replication_messages import Append, Histories, SnapshotAck, SnapshotChunk
from tests.harness.replicas.replica_group import ReplicaGroup, set_
from tests.unit.replication.test_replica_manager import catching_up, leader_state_of


@pytest.fixture
def group() -> ReplicaGroup:
    """Return three nodes; n1 leads and is ready."""
    group = ReplicaGroup("n1", "n2", "n3")
    group.run(1)
    return group


# -- snapshots


def compacted() -> ReplicaGroup:
    """Return three nodes with compacted logs; n3 has restarted and is empty."""
    group = ReplicaGroup("n1", "n2", "n3", log_bytes=0)
    group.run(1)
    group.write("n1", "a", "b")
    group.run(1)
    group.restart("n3")
    group.apply_table()
    return group


def test_writes_commit_while_a_follower_receives_a_snapshot() -> None:
    group = compacted()
    group.deliver_until(SnapshotChunk)
    group.write("n1", "c")
    group.deliver("n1->n2")
    group.deliver("n2->n1")
    assert group.results["c"] is True
    assert group.log("n3") == "...|"
    assert [type(message) for message in group.deliver("n3->n1")] == [SnapshotAck]
    group.run(1)
    assert group.keys("n3") == ["a", "b", "c"]
    decision = group.decide("n1")
    assert decision is not None
    assert decision.made == 1


def test_a_snapshot_of_many_chunks_survives_message_loss() -> None:
    group = ReplicaGroup("n1", "n2", "n3", log_bytes=0)
    group.run(1)
    for number in range(40):
        group.propose("n1", None, kv.set_command(b"k%d" % number, b"\xc4\x02" + bytes(60_000)))
    group.run(1)
    group.restart("n3")
    group.apply_table()
    group.settle_with_losses()
    assert len(group.keys("n3")) == 40
    assert group.replica("n3").engine.digest() == group.replica("n1").engine.digest()


def test_a_late_alignment_append_does_not_restart_a_snapshot() -> None:
    group = ReplicaGroup("n1", "n2", "n3", log_bytes=0)
    group.run(1)
    for number in range(40):
        group.propose("n1", None, kv.set_command(b"k%d" % number, b"\xc4\x02" + bytes(60_000)))
    group.run(1)
    group.restart("n3")
    group.apply_table()
    probes = group.take("n1->n3")
    assert [type(packet.message) for packet in probes] == [Append]
    group.deliver("n3->n1")
    for packet in probes:
        group.deliver_packet(packet)
    group.deliver_until(SnapshotChunk)
    for packet in probes:
        group.deliver_packet(packet)
    group.run(1)
    assert len(group.keys("n3")) == 40, "acknowledged chunks are not sent again"


def test_a_late_chunk_of_an_installed_snapshot_does_not_discard_the_next_snapshot() -> None:
    group = compacted()
    group.deliver_until(Histories)
    packets = group.take()
    (late,) = (packet for packet in packets if isinstance(packet.message, SnapshotChunk))
    for packet in packets:
        group.deliver_packet(packet)
    assert group.keys("n3") == ["a", "b"]
    group.drop("n3->n1")
    for number in range(40):
        group.propose("n1", None, kv.set_command(b"k%d" % number, b"\xc4\x02" + bytes(60_000)))
    group.flush()
    group.deliver("n1->n2")
    group.deliver("n2->n1")
    group.deliver_until(SnapshotChunk)
    assert group.keys("n3") == ["a", "b"], "the next snapshot is not complete yet"
    group.deliver_packet(late)
    group.run(2)
    assert len(group.keys("n3")) == 42, "acknowledged chunks are not sent again"


def test_a_snapshot_transfer_ends_with_the_epoch_of_its_leader() -> None:
    group = compacted()
    group.deliver_until(SnapshotChunk)
    group.elect("n2")
    group.apply_table()
    group.run(1)
    assert {group.keys(name)[-1] for name in group.incarnations} == {"b"}
    assert {group.replica(name).epoch for name in group.incarnations} == {2}


def test_a_leader_that_is_alone_in_sync_sends_snapshots_before_its_no_op_commits() -> None:
    """The no-op needs a second in-sync replica, and an empty replica joins the ISR only after a snapshot."""
    group = ReplicaGroup("n1", "n2", "n3", log_bytes=0)
    group.run(1)
    group.write("n1", "a")
    group.run(1)
    group.restart("n1")
    group.restart("n2")
    assert group.rows[0].in_sync == (group.incarnations["n3"],)
    group.apply_table()
    group.run(1)
    assert not group.replica("n3").is_ready
    decision = group.decide("n3")
    assert decision is not None
    assert decision.made == 1
    group.apply_table()
    group.run(1)
    assert group.replica("n3").is_ready
    assert {tuple(group.keys(name)) for name in group.incarnations} == {("a",)}


def test_a_follower_that_is_unfenced_while_it_catches_up_is_aligned_again() -> None:
    """The leader has dropped its progress, and first tries an index that the follower has not reached."""
    group = catching_up()
    group.fence("n3")
    group.apply_table("n2")
    group.drop()
    group.unfence("n3")
    group.apply_table()
    group.run(2)
    assert {group.log(name) for name in group.incarnations} == {"11112|"}


def test_a_follower_that_is_unfenced_during_a_snapshot_receives_it_from_the_start() -> None:
    group = ReplicaGroup("n1", "n2", "n3")
    group.run(1)
    for number in range(20):
        group.propose("n1", None, set_(f"k{number}", bytes(100_000)))
    group.run(1)
    group.replica("n1").log.compact(10)
    group.elect("n1")
    group.restart("n3")
    group.apply_table()
    group.deliver_until(SnapshotChunk)
    group.drop()
    group.fence("n3")
    group.apply_table("n1")
    group.unfence("n3")
    group.apply_table()
    group.run(2)
    assert len(group.keys("n3")) == 20


def test_a_single_in_sync_replica_commits_at_once_and_replicates_to_a_new_replica() -> None:
    group = ReplicaGroup("n1", "n2")
    group.rows[0] = PartitionRow("n1", 2, 2, ("n1",), (group.incarnations["n1"],), adding=("n2",))
    group.apply_table()
    group.deliver("n2->n1")
    group.deliver("n1->n2")
    group.write("n1", "a", "b")
    assert group.results == {"a": True, "b": True}
    group.settle()
    assert group.keys("n2") == ["a", "b"]
    assert group.replica("n1").log.last == group.replica("n2").log.last


def test_an_acknowledgement_from_before_a_follower_was_fenced_is_ignored() -> None:
    """The follower is fenced and unfenced in the same incarnation and epoch."""
    group = ReplicaGroup("n1", "n2", "n3")
    late = group.take("n1->n3")
    group.settle()
    group.fence("n3")
    group.apply_table("n1")
    group.run(1)
    group.apply_table("n1")
    group.unfence("n3")
    group.apply_table("n1")
    group.write("n1", "a")
    group.drop("n1->n3")
    for packet in late:
        group.deliver_packet(packet)
    group.deliver("n3->n1")
    assert group.replica("n3").log.last == 1
    assert leader_state_of(group, "n1").followers_by_member[group.incarnations["n3"]].match < 2


@pytest.mark.slow
def test_long_histories_of_many_partitions_are_sent_in_several_messages() -> None:
    group = ReplicaGroup("n1", "n2", partitions=200)
    group.settle()
    log = group.replica("n2").log
    for epoch in range(2, 400):
        log.append((epoch, 0, 0, 0, 0, (NOOP,)))
    for replica in group["n2"].replicas.values():
        replica.log = log  # all replicas share one log, to save time
    for partition in range(200):
        group.elect("n1", partition)
    group.apply_table("n2")
    messages = [message for message in group.drop() if isinstance(message, Histories)]
    assert len(messages) > 5
    assert [row[0] for message in messages for row in message.histories] == list(range(200))
    assert all(len(frame) < limits.PLAIN_FRAME_BYTES_MAX for message in messages for _, frame in frames(message))


def test_an_unassigned_replica_reports_its_proposals_as_undecided(group: ReplicaGroup) -> None:
    group.write("n1", "a")
    row = group.rows[0]
    group.rows[0] = row._replace(leader="n2", epoch=2, version=2, replicas=("n2", "n3"), in_sync=row.in_sync[1:])
    group.apply_table("n1")
    assert group.undecided == ["a"]
    assert group["n1"].replicas == {}
