"""Replication rules that random schedules rarely reach, each with its own schedule."""

import pytest

from gimmal.cluster.table import PartitionRow, Table
from gimmal.errors import RemoteProtocolError
from gimmal.node.data.partition_states import partition_states
from gimmal.replication import append_pipeline
from gimmal.replication.snapshot_transfer import checksum
from gimmal.types import Incarnation
from gimmal.wire.messages import Wire
from gimmal.wire.replication_messages import Histories, SnapshotChunk
from tests.harness.cluster.meta_states import Meta
from tests.harness.replicas.replica_group import Packet, ReplicaGroup, first_incarnation, state_of

SMALL_LOG_BYTES = 1_000


def led_by_a(log_bytes: int = 1 << 20) -> ReplicaGroup:
    """Return three in-sync replicas with a few entries; a leads."""
    group = ReplicaGroup(*"abc", partitions=0, log_bytes=log_bytes)
    group.apply_state(state_of(1, 1, "a", "abc"))
    group.fill("a", 3)
    group.run(0.2)
    assert [group.replica(name).commit for name in "abc"] == [4, 4, 4]
    return group


def test_a_fenced_replica_appends_nothing() -> None:
    group = led_by_a()
    group.apply_state(state_of(1, 2, "a", "ab", assigned="ab"), "c")
    group.fill("a")
    group.run(0.0)
    assert group.replica("c").log.last == 4
    assert not group.replica("c").follows(first_incarnation("a"), 1)


def test_a_leader_sends_snapshots_while_its_no_op_waits_for_a_silent_follower() -> None:
    """The silent follower can leave the ISR only after the one that needs the snapshot has joined."""
    group = led_by_a(SMALL_LOG_BYTES)
    group.fill("a", 10)
    group.apply_state(state_of(1, 2, "a", "ab"))
    group.run(0.2)
    group.wipe("c")  # c is empty, and all logs are compacted
    group.apply_state(state_of(2, 3, "b", "ab"), "bc")  # a never gets this row, so it refuses the no-op
    group.run(1.0)
    assert not group.replica("b").is_ready
    request = group["b"].alter_queue.take()
    assert request is not None
    assert [name for name, _ in request.changes[0][3]] == ["a", "b", "c"]


@pytest.mark.parametrize("knows_commit", [False, True])
def test_a_snapshot_before_the_no_op_replaces_no_log_with_later_commits(knows_commit: bool) -> None:
    """The state of b lacks an acknowledged write. c has it, applied or not, and must keep it."""
    group = led_by_a(SMALL_LOG_BYTES)
    group.fill("a", 10)
    group.run(0.2)
    group.write("a", "acknowledged")
    group.settle()
    group.cuts = {"b"} if knows_commit else {"b", "c"}
    group.run(0.2)
    assert "acknowledged" in group.results
    assert ["acknowledged" in group.keys(name) for name in "bc"] == [False, knows_commit]
    group.cuts = {"a"}
    group.apply_state(state_of(2, 2, "b", "ab"), "bc")
    group.run(1.0)
    assert not group.replica("b").is_ready
    assert group.replica("b").log.base > 0
    assert (group["c"].snapshots_taken, group.replica("c").log.last) == (0, group.replica("b").log.last)


def test_a_leader_without_enough_in_sync_replicas_sends_snapshots_before_its_no_op() -> None:
    group = led_by_a(SMALL_LOG_BYTES)
    group.fill("a", 10)
    group.run(0.2)
    for name in "ac":  # both are restarted: b is left and cannot commit alone
        group.wipe(name)
    group.apply_state(state_of(2, 2, "b", "b"))
    group.run(1.0)
    assert [group.replica(name).log.last for name in "abc"] == [15, 15, 15]
    request = group["b"].alter_queue.take()
    assert request is not None
    assert request.changes[0][3] in ((("b", 2), ("a", 1)), (("b", 2), ("c", 3)))


def test_an_acknowledgement_of_an_older_epoch_is_ignored() -> None:
    group = ReplicaGroup(*"ab", partitions=0)
    group.apply_state(state_of(1, 1, "a", "ab", assigned="ab"))
    group.turn("a")
    group.deliver_packet(group.in_flight.pop())
    (late,) = group.turn("b")
    group.run(1.0)
    group.apply_state(state_of(2, 2, "b", "ab", assigned="ab"), "a")  # a stops its pipeline to b
    group.apply_state(state_of(3, 3, "a", "ab", assigned="ab"), "a")
    group.in_flight.clear()
    group.turn("a")
    group.deliver_packet(late)
    assert group.replica("a").commit == 1, "b does not have the row of epoch 3"


def test_an_unfenced_replica_sends_its_alignment_to_a_leader_that_dropped_its_progress(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(append_pipeline, "BATCH_BYTES", 1)
    group = led_by_a()
    group.apply_state(state_of(1, 2, "a", "ab"))
    group.fill("a", 3)
    while group.turn("a"):  # the entries reach b, the next leader, but not c
        for packet in group.in_flight:
            if packet.target == "b":
                group.deliver_packet(packet)
        group.in_flight.clear()
        for packet in group.turn("b"):
            group.deliver_packet(packet)
        group.in_flight.clear()
    group.apply_state(state_of(2, 3, "b", "ab"))
    (histories,) = [packet for packet in group.turn("c") if isinstance(packet.message, Histories)]
    group.deliver_packet(histories)
    group.in_flight.clear()
    cut_back, *_ = [packet for packet in group.turn("b") if packet.target == "c"]
    group.deliver_packet(cut_back)
    group.in_flight.clear()
    assert group.replica("c").aligned_epoch == 2
    assert group.replica("c").log.last == 5, "b had 7 entries when it became leader"
    group.apply_state(state_of(2, 4, "b", "ab", assigned="ab"), "b")
    group.apply_state(state_of(2, 5, "b", "ab"))
    group.run(1.0)
    assert group.replica("c").log.last == group.replica("b").log.last == 8


def test_a_replica_that_is_unfenced_in_the_same_epoch_needs_no_snapshot() -> None:
    group = led_by_a(SMALL_LOG_BYTES)
    group.fill("a", 10)
    group.run(0.2)
    group.apply_state(state_of(1, 2, "a", "ab", assigned="ab"))
    group.fill("a", 2)
    group.run(0.2)
    assert group.replica("a").log.base > 1
    group.apply_state(state_of(1, 3, "a", "ab"))
    sent = [packet.message for packet in group.turn("a")]
    assert not [message for message in sent if isinstance(message, SnapshotChunk)]
    group.run(0.2)
    assert group.replica("c").commit == 16


def test_a_snapshot_older_than_the_log_is_restarted_in_the_same_turn() -> None:
    group = _without_c()
    assert _bases(group.turn("a")) == [14]
    group.in_flight.clear()
    group.fill("a", 10)
    (append,) = [packet for packet in group.turn("a") if packet.target == "b"]
    group.deliver_packet(append)
    (acknowledgement,) = group.turn("b")
    group.deliver_packet(acknowledgement)
    assert _bases(group.turn("a")) == [24], "no timer would restart it"
    assert group.replica("a").log.base > 14


@pytest.mark.parametrize("tree", [(7, ()), (0, ((99, 0),)), (0, ()), "no tree"])
def test_a_malformed_snapshot_does_not_replace_a_replica(tree: Wire) -> None:
    group = _without_c()
    ((source, target, message),) = group.turn("a")
    assert isinstance(message, SnapshotChunk)
    message.chunk, message.checksum = tree, checksum(tree)
    with pytest.raises(RemoteProtocolError, match="malformed snapshot of partition 0"):
        group.deliver_packet(Packet(source, target, message))
    assert group.replica("c").log.last == 0


def test_a_node_owes_no_acknowledgement_after_its_leader_has_changed() -> None:
    group = led_by_a()
    group.apply_state(state_of(1, 1, "a", "abc"), partition=1)
    group.run(0.2)
    group.fill("a")
    group.turn("a")
    group.in_flight.clear()
    group.apply_state(state_of(2, 2, "b", "abc"))  # the messages that a has sent get no acknowledgement
    group.run(0.5)
    alter_queue = group["a"].alter_queue
    while (request := alter_queue.take()) is not None:  # b and c did not respond for a while; the meta group refuses
        group["a"].on_answer(request.number, 2, group.instant())
    group.run(1.0)
    assert not alter_queue.is_due, "b and c respond, and are in sync in partition 1"


def test_a_leader_that_commits_alone_limits_the_log_it_keeps_for_a_learner() -> None:
    group = ReplicaGroup(*"ab", partitions=0, log_bytes=SMALL_LOG_BYTES)
    group.apply_state(state_of(1, 1, "a", "a", assigned="ab", min_in_sync=1), "a")
    group.fill("a", 50)
    group.turn("a")
    assert group.replica("a").commit == 51
    assert group.replica("a").log.size_bytes <= SMALL_LOG_BYTES
    group.apply_state(state_of(1, 1, "a", "a", assigned="ab", min_in_sync=1), "b")
    group.run(1.0)
    assert group.replica("b").commit == 51


@pytest.mark.parametrize("has_copy", [True, False])
def test_a_learner_is_identified_by_its_registered_incarnation(has_copy: bool) -> None:
    meta = Meta("abcd", ("abc",))
    row = meta.row(0)._replace(adding=("d",) if has_copy else ())
    before = _with_row(meta.table, row)
    meta.fence("d")
    seen = dict(partition_states(_with_row(meta.table, row), Incarnation("a", meta.incarnation("a")), before))
    assert bool(seen) == has_copy
    if has_copy:
        row_seen = seen[0]
        assert row_seen is not None
        assert [member.name for member in row_seen.assigned] == ["a", "b", "c"]


def _without_c() -> ReplicaGroup:
    """Return three replicas; a leads and needs to send a snapshot to c, which is empty."""
    group = led_by_a(SMALL_LOG_BYTES)
    group.apply_state(state_of(1, 2, "a", "ab", assigned="ab"), "ab")
    group.fill("a", 10)
    group.run(0.2)
    group.wipe("c")  # empty
    group.apply_state(state_of(1, 3, "a", "ab"))
    (histories,) = group.turn("c")
    group.deliver_packet(histories)
    return group


def _bases(packets: list[Packet]) -> list[int]:
    return [message.base for _, _, message in packets if isinstance(message, SnapshotChunk)]


def _turned(group: ReplicaGroup, name: str, seconds: float) -> list[Packet]:
    group.now += seconds
    return group.turn(name)


def _with_row(table: Table, row: PartitionRow) -> Table:
    return Table(table.cluster, table.version, table.voters, table.nodes, (row,))
