"""The bytes of a journal: what is read back, what a crash may cost, and what must never be overlooked."""

import pytest

from gimmal.cluster.raft import (
    COMMAND,
    CONFIGURATION,
    EMPTY,
    Configuration,
    Entry,
    HardState,
    Identity,
    JournalCorrupt,
    Snapshot,
    Stored,
    Unsaved,
    journal as records,
    read_journal,
    rewritten,
    save_of,
)
from gimmal.errors import ConfigError
from gimmal.wire.journal_records import IDENTITY, encode_record

ME = Identity(b"0123456789abcdef", "n1/00ff")
ABC = Configuration(("a", "b"), ("c",))
ENTRIES = (Entry(1, COMMAND, ("x", 1)), Entry(2, CONFIGURATION, ABC), Entry(2, COMMAND, (b"y", None)))


def append(data: bytes, *entries: Entry, first_index: int, hard_state: HardState | None = None) -> bytes:
    """Return a journal with an append whose sync has not returned."""
    save = save_of(ME, Unsaved(hard_state, None, first_index, entries), len(data))
    assert not save.replaces
    return data + save.data


def test_nothing_holds_nothing() -> None:
    assert read_journal(b"") == (None, Stored(), 0)


def test_what_was_written_is_read() -> None:
    begun = rewritten(ME, Stored(1, None, Snapshot(4, 1, ABC, ("state",)), ()))
    assert begun.replaces
    data = append(begun.data, *ENTRIES, first_index=5, hard_state=HardState(2, "b"))
    journal = read_journal(data)
    assert journal.identity == ME
    assert journal.stored == Stored(2, "b", Snapshot(4, 1, ABC, ("state",)), ENTRIES)
    assert journal.length == len(data)
    assert type(journal.stored.snapshot.configuration) is Configuration


def test_an_entry_replaces_those_from_its_index_on() -> None:
    data = append(rewritten(ME, Stored(entries=ENTRIES)).data, Entry(3, COMMAND, ("z",)), first_index=2)
    assert read_journal(data).stored.entries == (ENTRIES[0], Entry(3, COMMAND, ("z",)))


def test_a_snapshot_replaces_everything() -> None:
    unsaved = Unsaved(HardState(3, None), Snapshot(2, 2, ABC, ("state",)), 3, ENTRIES[2:])
    save = save_of(ME, unsaved, 100)
    assert save.replaces
    assert read_journal(save.data) == (ME, Stored(3, None, unsaved.snapshot or EMPTY, ENTRIES[2:]), len(save.data))


@pytest.mark.parametrize(
    "rest", [b"\0", b"\0" * 4096, b"\xff" * 100, b"garbage", b"\0\0\0\5\0\0\0\0\x95\x03\x01\x01\x01"]
)
def test_what_a_crash_left_behind_the_last_record_is_cut(rest: bytes) -> None:
    data = rewritten(ME, Stored(entries=ENTRIES)).data
    assert read_journal(data + rest) == (ME, Stored(entries=ENTRIES), len(data))


def test_synced_data_that_is_damaged_is_detected() -> None:
    start = rewritten(ME, Stored(1)).data
    voted = append(start, first_index=1, hard_state=HardState(2, "n2/00"))
    confirmation = save_of(ME, Unsaved(HardState(2, "n2/00"), None, 1, ()), len(start)).confirmation
    vote_at = len(voted) - len(records.encode_hard_state(HardState(2, "n2/00")))
    for damaged in (voted[:vote_at].ljust(len(voted), b"\0"), voted[:vote_at] + b"\x7f" + voted[vote_at + 1 :]):
        assert read_journal(damaged).stored.term == 1, "an incomplete write"
        with pytest.raises(JournalCorrupt, match=f"damaged at byte {vote_at}"):
            read_journal(damaged + confirmation)


def test_a_lost_confirmation_before_an_incomplete_write_is_no_damage() -> None:
    start = rewritten(ME, Stored(1)).data
    save = save_of(ME, Unsaved(HardState(2, "n2/00"), None, 1, ()), len(start))
    data = append(start + save.data + bytes(len(save.confirmation)), *ENTRIES, first_index=1)
    assert read_journal(data) == (ME, Stored(2, "n2/00"), len(start + save.data))


def test_pages_of_an_append_may_be_lost_in_any_order() -> None:
    start = rewritten(ME, Stored(1)).data
    data = append(start, *ENTRIES, first_index=1)
    second_at = data.index(records.encode_entry(2, ENTRIES[1]))
    third_at = data.index(records.encode_entry(3, ENTRIES[2]))
    journal = read_journal(data[:second_at] + bytes(third_at - second_at) + data[third_at:])
    assert journal == (ME, Stored(1, entries=ENTRIES[:1]), second_at)
    journal = read_journal(start + bytes(second_at - len(start)) + data[second_at:])
    assert journal == (ME, Stored(1), len(start))


def test_a_file_that_lacks_a_part_of_its_first_write_is_damaged() -> None:
    data = rewritten(ME, Stored(1, entries=ENTRIES)).data
    for length in range(1, len(data)):
        for damaged in (data[:length], data[:length] + bytes(len(data) - length)):
            if damaged != data:
                with pytest.raises(JournalCorrupt, match="damaged at byte"):
                    read_journal(damaged)


def test_the_content_of_an_entry_is_no_sign_of_a_sync() -> None:
    start = rewritten(ME, Stored(1)).data
    entry = Entry(1, COMMAND, (encode_record((records.SYNCED, 7)),))
    assert read_journal(append(start, entry, first_index=1)[:-1]).length < len(start) + 20


def test_a_journal_that_does_not_start_with_its_format_is_refused() -> None:
    with pytest.raises(JournalCorrupt, match="does not start with its format"):
        read_journal(records.encode_identity(ME))


@pytest.mark.parametrize("number", [1, 4])
def test_a_journal_of_an_unknown_format_is_refused(number: int) -> None:
    with pytest.raises(ConfigError, match=rf"it has format {number}, .* up to 3\. Use the version") as refused:
        read_journal(record_of(records.FORMAT, number, "anything"))
    assert not isinstance(refused.value, JournalCorrupt)


def record_of(*fields: object) -> bytes:
    return encode_record(fields)


@pytest.mark.parametrize(
    "record",
    [
        record_of(9, 1, 2),
        record_of("x"),
        encode_record(7),
        record_of(IDENTITY, b"short", "n1/00"),
        record_of(IDENTITY, b"another cluster!", "n1/00ff"),
        record_of(records.FORMAT, 2, 0),  # not at the start
        record_of(records.SYNCED, 7),  # an append to a shorter file
        record_of(records.HARD_STATE, 0, None),  # its term goes back
        record_of(records.HARD_STATE, 2, 7),
        record_of(records.HARD_STATE, 2),
        record_of(records.ENTRY, 3, 2, COMMAND, ()),  # leaves a gap
        record_of(records.ENTRY, 0, 2, COMMAND, ()),
        record_of(records.ENTRY, 1, 2, 9, ()),
        record_of(records.ENTRY, 1, 2, CONFIGURATION, ("a",)),
        record_of(records.ENTRY, -1, 2, COMMAND, ()),
        record_of(records.SNAPSHOT, 1, "x", ((), ()), ()),
        record_of(records.SNAPSHOT, 1, 1, (("a", "a"), ()), ()),
    ],
)
def test_a_whole_record_that_makes_no_sense_is_refused_even_at_the_end(record: bytes) -> None:
    begin = rewritten(ME, Stored(1, entries=())).data
    with pytest.raises(JournalCorrupt, match=f"invalid record at byte {len(begin)}"):
        read_journal(begin + record)


def test_a_damaged_journal_is_an_error_of_the_set_up() -> None:
    assert issubclass(JournalCorrupt, ConfigError)
