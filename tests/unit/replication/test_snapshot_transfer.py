"""Snapshot transfers between two nodes with late, duplicate and reordered messages."""

from gimmal.replication.leader_state import Progress
from gimmal.replication.snapshot_transfer import IncomingSnapshot, OutgoingSnapshot, checksum
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.snapshot import HEAD
from gimmal.types import Incarnation
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.replication_messages import SnapshotChunk


def chunk(base: int, index: int, *, is_last: bool = False) -> SnapshotChunk:
    head = (HEAD, 0, 0, 0, 0, 0)
    tree = (index, () if index else (head,))
    return SnapshotChunk(*BLANK, 0, 3, base, 2, 1_000, index, is_last, checksum(tree), tree)


def test_a_late_chunk_of_an_earlier_snapshot_is_recognized() -> None:
    incoming = IncomingSnapshot(chunk(6, 0), 0.0)
    assert not incoming.take(chunk(6, 0))
    assert not incoming.is_of(chunk(4, 1))
    assert not incoming.is_before(chunk(4, 1))
    assert incoming.is_before(chunk(7, 0))
    assert incoming.take(chunk(6, 1, is_last=True))


def test_a_snapshot_that_is_restarted_at_the_same_index_has_the_same_content() -> None:
    incoming = IncomingSnapshot(chunk(6, 0), 0.0)
    again = chunk(6, 0)
    again.now_ms += 1  # written meanwhile, and not committed
    assert incoming.is_of(again)


def test_an_unacknowledged_chunk_is_sent_again_at_the_deadline_with_any_rounding() -> None:
    for number in range(100):
        outgoing = OutgoingSnapshot((0, 1, 4, 1, 1_000), Engine(Footprint()), Progress(Incarnation("b", 1), 0))
        outgoing.next_chunk(number / 7)
        assert len(outgoing.resend(outgoing.next_deadline(), outgoing.next_deadline())) == 1
