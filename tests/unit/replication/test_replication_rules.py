"""Replication rules that random schedules rarely reach, each with its own schedule."""

import pytest

from gimmal.cluster.table import PartitionRow, Table
from gimmal.errors import RemoteProtocolError
from gimmal.node.data.partition_states import partition_states
from gimmal.replication import append_pipeline
from gimmal.replication.snapshot_transfer import checksum
from gimmal.wire.messages import Wire
from gimmal.wire.peer_messages import Histories, SnapshotChunk
from tests.harness.cluster.meta_states import Meta
from tests.harness.replicas.copies import Copies, Packet, life, view

SMALL_LOG_BYTES = 1_000


def led_by_a(log_bytes: int = 1 << 20) -> Copies:
    """Return three in-sync replicas with a few entries; a leads."""
    group = Copies(log_bytes=log_bytes)
    group.apply_state(view(1, 1, "a", "abc"))
    group.write("a", 3)
    group.settle(0.2)
    assert [group.replica(name).commit for name in "abc"] == [4, 4, 4]
    return group


def test_a_fenced_replica_appends_nothing() -> None:
    group = led_by_a()
    group.apply_state(view(1, 2, "a", "ab", assigned="ab"), "c")
    group.write("a")
    group.settle()
    assert group.replica("c").log.last == 4
    assert not group.replica("c").follows(life("a"), 1)


def test_a_leader_sends_no_snapshot_before_its_no_op_commits() -> None:
    group = led_by_a(SMALL_LOG_BYTES)
    group.write("a", 10)
    group.apply_state(view(1, 2, "a", "ab"))
    group.settle(0.2)
    del group.replica_manager["c"]
    group.replica_manager["c"] = Copies("c").replica_manager["c"]  # c is empty, and all logs are compacted
    row = view(2, 3, "b", "ab")
    group.apply_state(row, "bc")
    group.settle()
    assert not group.replica("b").is_ready, "a does not have the new row and has not acknowledged the no-op"
    (histories,) = [packet for packet in _turned(group, "c", 0.4) if isinstance(packet[2], Histories)]
    group.deliver(histories)
    assert not [packet for packet in group.turn("b") if isinstance(packet[2], SnapshotChunk)]
    group.net.clear()
    group.apply_state(row, "a")
    group.settle(1.0)
    assert group.replica("c").commit == group.replica("b").log.last


def test_a_leader_without_enough_in_sync_replicas_sends_snapshots_before_its_no_op() -> None:
    group = led_by_a(SMALL_LOG_BYTES)
    group.write("a", 10)
    group.settle(0.2)
    for name in "ac":  # both are restarted: b is left and cannot commit alone
        group.replica_manager[name] = Copies(name).replica_manager[name]
    group.apply_state(view(2, 2, "b", "b"))
    group.settle(1.0)
    assert [group.replica(name).log.last for name in "abc"] == [15, 15, 15]
    request = group.replica_manager["b"].alter_queue.take()
    assert request is not None
    assert request.changes[0][3] in ((("b", 1), ("a", 1)), (("b", 1), ("c", 1)))


def test_an_acknowledgement_of_an_older_epoch_is_ignored() -> None:
    group = Copies("ab")
    group.apply_state(view(1, 1, "a", "ab", assigned="ab"))
    group.turn("a")
    group.deliver(group.net.pop())
    (late,) = group.turn("b")
    group.settle(1.0)
    group.apply_state(view(2, 2, "b", "ab", assigned="ab"), "a")  # a stops its pipeline to b
    group.apply_state(view(3, 3, "a", "ab", assigned="ab"), "a")
    group.net.clear()
    group.turn("a")
    group.deliver(late)
    assert group.replica("a").commit == 1, "b does not have the row of epoch 3"


def test_an_unfenced_replica_sends_its_alignment_to_a_leader_that_dropped_its_progress(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(append_pipeline, "BATCH_BYTES", 1)
    group = led_by_a()
    group.apply_state(view(1, 2, "a", "ab"))
    group.write("a", 3)
    while group.turn("a"):  # the entries reach b, the next leader, but not c
        for packet in group.net:
            if packet[1].name == "b":
                group.deliver(packet)
        group.net.clear()
        for packet in group.turn("b"):
            group.deliver(packet)
        group.net.clear()
    group.apply_state(view(2, 3, "b", "ab"))
    (histories,) = [packet for packet in group.turn("c") if isinstance(packet[2], Histories)]
    group.deliver(histories)
    group.net.clear()
    cut_back, *_ = [packet for packet in group.turn("b") if packet[1].name == "c"]
    group.deliver(cut_back)
    group.net.clear()
    assert group.replica("c").aligned_epoch == 2
    assert group.replica("c").log.last == 5, "b had 7 entries when it became leader"
    group.apply_state(view(2, 4, "b", "ab", assigned="ab"), "b")
    group.apply_state(view(2, 5, "b", "ab"))
    group.settle(1.0)
    assert group.replica("c").log.last == group.replica("b").log.last == 8


def test_a_replica_that_is_unfenced_in_the_same_epoch_needs_no_snapshot() -> None:
    group = led_by_a(SMALL_LOG_BYTES)
    group.write("a", 10)
    group.settle(0.2)
    group.apply_state(view(1, 2, "a", "ab", assigned="ab"))
    group.write("a", 2)
    group.settle(0.2)
    assert group.replica("a").log.base > 1
    group.apply_state(view(1, 3, "a", "ab"))
    sent = [packet[2] for packet in group.turn("a")]
    assert not [message for message in sent if isinstance(message, SnapshotChunk)]
    group.settle(0.2)
    assert group.replica("c").commit == 16


def test_a_snapshot_older_than_the_log_is_restarted_in_the_same_turn() -> None:
    group = _without_c()
    assert _bases(group.turn("a")) == [14]
    group.net.clear()
    group.write("a", 10)
    (append,) = [packet for packet in group.turn("a") if packet[1].name == "b"]
    group.deliver(append)
    (acknowledgement,) = group.turn("b")
    group.deliver(acknowledgement)
    assert _bases(group.turn("a")) == [24], "no timer would restart it"
    assert group.replica("a").log.base > 14


@pytest.mark.parametrize("tree", [(7, ()), (0, ((99, 0),)), (0, ()), "no tree"])
def test_a_malformed_snapshot_does_not_replace_a_replica(tree: Wire) -> None:
    group = _without_c()
    ((source, target, message),) = group.turn("a")
    assert isinstance(message, SnapshotChunk)
    message.chunk, message.checksum = tree, checksum(tree)
    with pytest.raises(RemoteProtocolError, match="malformed snapshot of partition 0"):
        group.deliver((source, target, message))
    assert group.replica("c").log.last == 0


def test_a_node_owes_no_acknowledgement_after_its_leader_has_changed() -> None:
    group = led_by_a()
    group.apply_state(view(1, 1, "a", "abc"), partition=1)
    group.settle(0.2)
    group.write("a")
    group.turn("a")
    group.net.clear()
    group.apply_state(view(2, 2, "b", "abc"))  # the messages that a has sent get no acknowledgement
    group.settle(0.5)
    alter_queue = group.replica_manager["a"].alter_queue
    while (request := alter_queue.take()) is not None:  # b and c did not respond for a while; the meta group refuses
        group.replica_manager["a"].on_answer(request.number, 2, group.now)
    group.settle(1.0)
    assert not alter_queue.is_due, "b and c respond, and are in sync in partition 1"


def test_a_leader_that_commits_alone_limits_the_log_it_keeps_for_a_learner() -> None:
    group = Copies("ab", log_bytes=SMALL_LOG_BYTES)
    group.apply_state(view(1, 1, "a", "a", assigned="ab", min_in_sync=1), "a")
    group.write("a", 50)
    group.turn("a")
    assert group.replica("a").commit == 51
    assert group.replica("a").log.size_bytes <= SMALL_LOG_BYTES
    group.apply_state(view(1, 1, "a", "a", assigned="ab", min_in_sync=1), "b")
    group.settle(1.0)
    assert group.replica("b").commit == 51


@pytest.mark.parametrize("has_copy", [True, False])
def test_a_learner_is_identified_by_its_registered_incarnation(has_copy: bool) -> None:
    meta = Meta("abcd", ("abc",))
    row = meta.row(0)._replace(adding=("d",) if has_copy else ())
    before = _with_row(meta.table, row)
    meta.fence("d")
    seen = dict(partition_states(_with_row(meta.table, row), life("a", meta.incarnation("a")), before))
    assert bool(seen) == has_copy
    if has_copy:
        row_seen = seen[0]
        assert row_seen is not None
        assert [member.name for member in row_seen.assigned] == ["a", "b", "c"]


def _without_c() -> Copies:
    """Return three replicas; a leads and needs to send a snapshot to c, which is empty."""
    group = led_by_a(SMALL_LOG_BYTES)
    group.apply_state(view(1, 2, "a", "ab", assigned="ab"), "ab")
    group.write("a", 10)
    group.settle(0.2)
    group.replica_manager["c"] = Copies("c").replica_manager["c"]  # empty
    group.apply_state(view(1, 3, "a", "ab"))
    (histories,) = group.turn("c")
    group.deliver(histories)
    return group


def _bases(packets: list[Packet]) -> list[int]:
    return [message.base for _, _, message in packets if isinstance(message, SnapshotChunk)]


def _turned(group: Copies, name: str, seconds: float) -> list[Packet]:
    group.now_s += seconds
    return group.turn(name)


def _with_row(table: Table, row: PartitionRow) -> Table:
    return Table(table.cluster, table.version, table.voters, table.nodes, (row,))
