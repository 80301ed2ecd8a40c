"""Replication messages: fields out of their range are refused, and the largest messages can be encoded."""

from typing import Any

import pytest

from gimmal.errors import LocalProtocolError
from gimmal.store import key_scans, keys as kv, numbers
from gimmal.store.engine import READ_CHUNK
from gimmal.store.sessions import CLOSE_SESSION, OPEN_SESSION
from gimmal.types import Entry
from gimmal.wire import codec, commands, limits
from gimmal.wire.codec import PeerEncoder, decode, encode
from gimmal.wire.peer_messages import FROM_NODES
from gimmal.wire.replication_messages import Append, AppendAck, Histories, SnapshotChunk
from tests.examples import entry_of, name_of, specs
from tests.unit.wire.malformed_frames import refusal_of
from tests.unit.wire.replication_entries import ENTRIES, HEADER, SET
from tests.unit.wire.test_peer_codec import bad, passes, spoiled

HUGE = limits.INTEGER_MAX
ODD: tuple[Any, ...] = (-1, HUGE + 1, 1.0, True, None, "1", b"1", (1,))
"""Values that are no natural numbers."""

SECTION = (3, 5, 41, 4, 40, ENTRIES)
NOOP: Entry = (5, 0, 0, 0, 0, (numbers.NOOP,))


def section_with(place: int, value: Any) -> tuple[Any, ...]:
    return (*SECTION[:place], value, *SECTION[place + 1 :])


def entry_with(place: int, value: Any) -> tuple[Any, ...]:
    return (*SET[:place], value, *SET[place + 1 :])


def section_of(*entries: Any) -> tuple[Any, ...]:
    return (3, 5, 41, 4, 40, entries)


CLIENTS_ONLY = (
    (kv.GET, b"k"),
    (kv.GET_MANY, (b"k",)),
    (kv.EXISTS, b"k"),
    (kv.TTL, b"k"),
    (key_scans.SCAN, b"", 0, 0),
    (key_scans.COUNT, b"", 0, 0),
    (READ_CHUNK, 1, None, 0),
    (kv.DELETE_PREFIX, b"", 0, 0),
)
BAD_COMMANDS: tuple[Any, ...] = (
    *CLIENTS_ONLY,
    *((), (0,), (999,), (None,), ("SET",), (True,), None, 5, "B", b"B", bytes([numbers.NOOP]), ((numbers.NOOP,),)),
    *(
        (numbers.NOOP, 1),
        (OPEN_SESSION,),
        (OPEN_SESSION, 0),
        (kv.SET,),
        (kv.SET, b"k", b"\x01", 0, 0),
    ),
    *((kv.SET, b"", b"\x01", 0, 0, None), (kv.SET, b"k", b"", 0, 0, None)),
    *((kv.EXPIRE, b"k"), (kv.EXPIRE, b"k", -1), (kv.EVICT, "k", 1), (CLOSE_SESSION, 0, 1)),
    (kv.SET, b"k", b"\x01", 0, 0, HUGE + 1),
)


def bad_rows(width: int) -> list[Any]:
    good = tuple(range(width))
    return [
        *(None, 5, "abcd", b"abcd", (None,), (5,), ("abcd"[:width],), (b"abcd"[:width],), {}, ((),)),
        *(((*good, 0),), (good[1:],), (good, ()), (good,) * (limits.SECTIONS_MAX + 1)),
        *(((*good[:place], odd, *good[place + 1 :]),) for place in range(width) for odd in ODD),
    ]


NO_ENTRIES: tuple[Any, ...] = (None, 5, "a", b"abcdef", {})
NO_ENTRY: tuple[Any, ...] = (None, 5, "abcdef", b"abcdef", (), SET[:5], (*SET, 0))
BAD_FIELDS = [
    *(
        row
        for name in ("replica append", "append ack", "verify leader", "verified")
        for row in bad(name, "number", *ODD)
    ),
    *bad("replica append", "alignments", *bad_rows(4)),
    *bad("verify leader", "epochs", *bad_rows(2)),
    *(
        row
        for name in ("append ack", "verified")
        for row in bad(name, "refused", None, 5, "1", b"1", {}, *((odd,) for odd in ODD))
    ),
    *bad("replica append", "sections", None, 5, "abcdef", b"abcdef", ("abcdef",), (b"abcdef",), ((),), (None,), {}),
    *bad("replica append", "sections", (SECTION[:5],), ((*SECTION, 0),), ((SECTION,),)),
    *bad("replica append", "sections", ((3, 5, 41, 4, 40, ()),) * (limits.SECTIONS_MAX + 1)),
    *bad("replica append", "sections", *((section_with(place, odd),) for place in range(5) for odd in ODD)),
    *bad("replica append", "sections", (section_with(2, HUGE),)),  # no entry can follow
    *bad("replica append", "sections", (section_with(3, 6),)),  # an entry of a later epoch than the leader's
    *bad("replica append", "sections", *((section_with(5, odd),) for odd in NO_ENTRIES)),
    *bad("replica append", "sections", *((section_of(odd),) for odd in NO_ENTRY)),
    *bad("replica append", "sections", *((section_of(entry_with(place, odd)),) for place in range(5) for odd in ODD)),
    *bad("replica append", "sections", (section_of(entry_with(0, 6)),)),  # a later epoch than the leader's
    *bad("replica append", "sections", (section_of(entry_with(0, 3)),)),  # an earlier epoch than the entry before
    *bad("replica append", "sections", (section_of(NOOP, entry_with(0, 4)),)),  # descending
    *bad("replica append", "sections", *((section_of(entry_with(5, command)),) for command in BAD_COMMANDS)),
    *bad(
        "histories", "histories", None, 5, "abc", ("abc",), (b"abc",), ((),), (None,), ((3, 5),), ((3, 5, (), 0),), {}
    ),
    *bad("histories", "histories", *(((odd, 5, (), 0, (), 0),) for odd in ODD)),
    *bad("histories", "histories", *(((3, odd, (), 0, (), 0),) for odd in ODD)),
    *bad("histories", "histories", *(((3, 5, (), odd, (), 0),) for odd in ODD), ((3, 5, (), 0, (), 3),)),
    *bad("histories", "histories", *(((3, 5, rows, 0, (), 0),) for rows in bad_rows(2))),
    *bad("histories", "histories", *(((3, 5, (), 0, rows, 0),) for rows in bad_rows(2))),
    *bad("logs compared", "results", None, ((3, 5),), ((3, 5, 1),), *(((odd, 5, True),) for odd in ODD)),
    *bad("histories", "histories", ((3, 5, (), 0, (), 0),) * (limits.SECTIONS_MAX + 1)),
    *(
        row
        for name in ("snapshot chunk", "snapshot ack")
        for field in ("partition", "epoch", "base", "index")
        for row in bad(name, field, *ODD)
    ),
    *(row for field in ("base_epoch", "now_ms", "checksum") for row in bad("snapshot chunk", field, *ODD)),
    *bad("snapshot chunk", "is_last", None, 0, 1, "yes"),
    *bad("snapshot chunk", "chunk", None, 5, "chunk", b"chunk", {}, True),
    *bad("snapshot ack", "is_complete", None, 0, 1, "yes"),
]


@pytest.mark.parametrize(("name", "field", "value"), BAD_FIELDS, ids=lambda value: repr(value)[:40])
def test_a_bad_field_is_refused(name: str, field: str, value: Any) -> None:
    assert "malformed" in refusal_of(spoiled(name, **{field: value}))


@pytest.mark.parametrize("spec", [spec for spec in specs() if spec.write], ids=name_of)
def test_each_command_of_a_log_can_be_encoded(spec: commands.Spec) -> None:
    command = entry_of(spec)
    message = Append(*HEADER, 1, (), (section_of((5, 0, 0, 0, 0, command)),))
    assert decode(encode(message), FROM_NODES) == message


def test_natural_numbers_have_the_full_range() -> None:
    message = Append(*HEADER, HUGE, ((HUGE,) * 4,), ((HUGE, HUGE, HUGE - 1, HUGE, HUGE, ((HUGE,) * 5 + (NOOP[5],),)),))
    assert decode(encode(message), FROM_NODES) == message


# -- the largest messages


def test_a_batch_and_the_largest_write_fit_into_a_message() -> None:
    half = b"v" * (limits.SET_MANY_BYTES_MAX // 2 - 1)
    largest = (kv.SET_MANY, (b"k", half, b"l", half), 0)
    small = tuple((5, 0, 0, 0, 0, (kv.INCR, b"k" * limits.KEY_BYTES_MAX, 1, 0, 0)) for _ in range(400))
    sections = (section_of(*small), section_of((5, HUGE, HUGE, HUGE, HUGE, largest)))
    passes(Append(*HEADER, HUGE, (), sections))


def test_a_write_of_many_keys_fits_into_a_message() -> None:
    pairs = tuple(part for number in range(limits.OPERATIONS_MAX) for part in (b"k%d" % number, b"v" * 1_000))
    passes(Append(*HEADER, 1, (), (section_of((5, 0, 0, 0, 0, (kv.SET_MANY, pairs, 0))),)))


def test_sections_of_all_partitions_fit_into_a_message() -> None:
    every = range(limits.SECTIONS_MAX)
    passes(Append(*HEADER, 1, tuple((p, 9, 9, 9) for p in every), tuple((p, 9, 9, 9, 9, ()) for p in every)))
    passes(AppendAck(*HEADER, 1, tuple(every)))
    passes(Histories(*HEADER, tuple((p, 9, ((1, 1), (2, 2)), 1, ((1, 5),), 0) for p in every)))


def test_a_chunk_with_the_largest_record_fits_into_a_message() -> None:
    record = (2, b"k" * limits.KEY_BYTES_MAX, bytes(8 + limits.VALUE_BYTES_MAX), 0)
    passes(SnapshotChunk(*HEADER, 3, 5, 41, 4, 0, 0, False, 0, (0, ((1, 0, 1, 0), record))))


def test_a_chunk_of_many_small_records_fits_into_a_message() -> None:
    items = tuple((2, b"%d" % number, bytes(9), 0) for number in range(5_000))
    passes(SnapshotChunk(*HEADER, 3, 5, 41, 4, 0, 0, False, 0, (0, items)))


def test_the_sections_for_two_followers_are_packed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    messages = [
        Append(*HEADER, 1, (), (SECTION,)),
        Append(*HEADER, 2**40, ((3, 5, 41, 4),), (SECTION,)),
        AppendAck(*HEADER, 7, ()),
        Append(*HEADER, 3, (), (section_of(SET),)),
        Append(*HEADER, 4, (), ()),
    ]
    expected, packed, pack = [[encode(message)] for message in messages], list[Any](), codec.pack_tree

    def recording(tree: Any) -> bytes:
        packed.append(tree)
        return pack(tree)

    encoder = PeerEncoder()
    assert [encoder.frames(message) for message in messages] == expected
    monkeypatch.setattr(codec, "pack_tree", recording)
    assert [encoder.frames(message) for message in messages] == expected
    assert packed.count((SECTION,)) == 1


def test_an_append_above_the_limit_of_messages_is_not_sent() -> None:
    entry = entry_with(5, (kv.SET, b"k", bytes(limits.MESSAGE_BYTES_MAX), 0, 0, None))
    with pytest.raises(LocalProtocolError, match="cannot send a Append"):
        PeerEncoder().frames(Append(*HEADER, 1, (), (section_of(entry),)))
