"""Sending and receiving snapshots in chunks: retransmission and order."""

from dataclasses import replace
from math import inf

import pytest

from gimmal.replication.append_pipeline import LARGE_BYTES
from gimmal.replication.leader_state import Progress
from gimmal.replication.parameters import PROBE_AFTER_S, RESTART_AFTER_S
from gimmal.replication.snapshot_transfer import CHUNK_ITEMS, IncomingSnapshot, OutgoingSnapshot, checksum
from gimmal.store import keys as kv
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.types import Incarnation
from gimmal.wire.codec import encode, pack_value
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.replication_messages import SnapshotAck, SnapshotChunk

N2 = Incarnation("n2", 7)
TAG = (3, 5, 40, 4, 1_000)


def engine_of(count: int, value_bytes: int = 100_000) -> Engine:
    engine = Engine(Footprint())
    for seq in range(1, count + 1):
        command = kv.set_command(b"k%d" % seq, pack_value(bytes(value_bytes)))
        engine.apply(seq, (4, 1_000, 0, 0, 0, command))
    return engine


def outgoing(engine: Engine) -> OutgoingSnapshot:
    return OutgoingSnapshot(TAG, engine, Progress(N2, 0))


def sent(snapshot: OutgoingSnapshot, now: float = 0.0) -> list[SnapshotChunk]:
    """Send all remaining chunks."""
    found = []
    while snapshot.has_more:
        found.append(snapshot.next_chunk(now))
    return found


def ack(index: int, *, is_complete: bool = False) -> SnapshotAck:
    return SnapshotAck(*BLANK, *TAG[:3], index, is_complete)


def test_a_small_state_is_one_chunk() -> None:
    (chunk,) = sent(outgoing(engine_of(1, 10)))
    assert (chunk.partition, chunk.epoch, chunk.base, chunk.base_epoch, chunk.now_ms) == TAG
    assert (chunk.index, chunk.is_last, chunk.destination) == (0, True, 7)
    assert chunk.checksum == checksum(chunk.chunk)


def test_an_empty_state_is_one_chunk_too() -> None:
    (chunk,) = sent(outgoing(Engine(Footprint())))
    incoming = IncomingSnapshot(chunk, 0.0)
    assert incoming.take(chunk)
    assert incoming.engine(Footprint()).digest() == Engine(Footprint()).digest()


def test_a_chunk_of_small_items_is_limited_by_their_number() -> None:
    chunks = sent(outgoing(engine_of(2 * CHUNK_ITEMS, 1)))
    assert [len(chunk.chunk[1]) for chunk in chunks] == [CHUNK_ITEMS, CHUNK_ITEMS, 1]


@pytest.mark.parametrize("now", [0.0, 0.1, 6.539999999999998, 1e9 / 7])
def test_unacknowledged_chunks_are_sent_again_when_a_probe_has_overtaken_them(now: float) -> None:
    sending = outgoing(engine_of(4))
    assert sending.next_deadline() == inf, "there is no timeout yet"
    assert len(sent(sending, now)) == 4
    sending.on_ack(ack(2), now)
    again = sending.next_deadline()
    assert not sending.wants_probe(now)
    assert sending.wants_probe(again), "at the deadline, with any rounding"
    assert sending.next_deadline() > again
    assert [chunk.index for chunk in sending.resend(again, again)] == [2, 3]
    assert sending.resend(again, again + 60) == [], "the copies have followed the probe"


def test_chunks_that_may_be_on_their_way_are_neither_sent_again_nor_given_up() -> None:
    sending = outgoing(engine_of(2))
    sending.next_chunk(1.0)
    assert sending.resend(1.0, 10 * RESTART_AFTER_S) == []
    assert not sending.has_failed


def test_a_busy_follower_gets_few_copies_of_a_chunk() -> None:
    sending = outgoing(engine_of(2))
    sending.next_chunk(0.0)
    assert sum(len(sending.resend(tenths / 10, tenths / 10)) for tenths in range(20)) == 3
    sending.on_ack(ack(1), 2.0)
    sending.next_chunk(2.0)
    assert sending.resend(2.5, 2.5), "a chunk that is lost later does not wait for so long"


def test_a_follower_that_is_back_gets_a_lost_chunk_as_soon_as_a_new_follower() -> None:
    returned, new = outgoing(engine_of(2)), outgoing(engine_of(2))
    returned.next_chunk(0.0)
    assert returned.resend(1.0, 1.0)
    returned.restart_timeouts(5.0)
    new.next_chunk(5.0)
    assert returned.next_deadline() == new.next_deadline()


def test_the_last_chunk_is_small_because_it_is_repeated_while_the_follower_stores_the_snapshot() -> None:
    engine = engine_of(1, 2 * LARGE_BYTES)
    chunks = sent(outgoing(engine))
    assert len(encode(chunks[-1])) < 100
    incoming = IncomingSnapshot(chunks[0], 0.0)
    assert [incoming.take(chunk) for chunk in chunks] == [False, False, True]
    assert incoming.engine(Footprint()).digest() == engine.digest()


def test_the_timeout_begins_when_a_chunk_is_sent() -> None:
    sending = outgoing(engine_of(2))
    sending.next_chunk(1.0)
    sending.on_ack(ack(1), 1.0)
    sending.next_chunk(5.0)
    assert sending.next_deadline() == 5.0 + PROBE_AFTER_S


def test_without_unacknowledged_chunks_there_is_no_timeout() -> None:
    sending = outgoing(engine_of(4))
    sent(sending)
    sending.on_ack(ack(4), 0.1)
    assert sending.next_deadline() == inf
    assert sending.resend(100.0, 100.0) == []


def test_later_writes_are_not_in_a_snapshot() -> None:
    engine = engine_of(20)
    before = engine.digest()
    sending = outgoing(engine)
    chunks = [sending.next_chunk(0.0)]
    engine.apply(21, (4, 1_000, 0, 0, 0, kv.delete_command(b"k20")))
    chunks += sent(sending)
    incoming = IncomingSnapshot(chunks[0], 0.0)
    assert [incoming.take(chunk) for chunk in chunks] == [*[False] * (len(chunks) - 1), True]
    assert incoming.engine(Footprint()).digest() == before != engine.digest()


# -- the follower


@pytest.fixture
def chunks() -> list[SnapshotChunk]:
    return sent(outgoing(engine_of(4)))


def test_chunks_are_accepted_in_order_and_once(chunks: list[SnapshotChunk]) -> None:
    incoming = IncomingSnapshot(chunks[0], 0.0)
    assert not incoming.take(chunks[1])
    assert incoming.count == 0
    for chunk in (chunks[0], chunks[0], chunks[2], chunks[1]):
        assert not incoming.take(chunk)
    assert incoming.count == 2


def test_a_damaged_chunk_is_refused(chunks: list[SnapshotChunk]) -> None:
    incoming = IncomingSnapshot(chunks[0], 0.0)
    assert not incoming.take(replace(chunks[0], checksum=chunks[0].checksum ^ 1))
    assert not incoming.take(replace(chunks[0], chunk=chunks[1].chunk))
    assert incoming.count == 0


@pytest.mark.parametrize("field", ["epoch", "base"])
def test_a_chunk_of_another_snapshot_is_recognized(chunks: list[SnapshotChunk], field: str) -> None:
    incoming = IncomingSnapshot(chunks[0], 0.0)
    assert incoming.is_of(chunks[3])
    assert not incoming.is_of(replace(chunks[3], **{field: getattr(chunks[3], field) + 1}))


def test_chunks_with_malformed_content_are_reported(chunks: list[SnapshotChunk]) -> None:
    for wrong in (chunks[1].chunk, ("no", "chunk"), (0, ((9, 9),)), (0, 5)):
        message = replace(chunks[0], chunk=wrong, checksum=checksum(wrong), is_last=True)
        with pytest.raises((ValueError, TypeError)):
            IncomingSnapshot(message, 0.0).take(message)


def test_an_incomplete_snapshot_is_reported(chunks: list[SnapshotChunk]) -> None:
    incoming, footprint = IncomingSnapshot(chunks[0], 0.0), Footprint()
    assert incoming.take(replace(chunks[0], is_last=True))
    with pytest.raises(ValueError, match="records"):
        incoming.engine(footprint)
    assert footprint.entries == 0
