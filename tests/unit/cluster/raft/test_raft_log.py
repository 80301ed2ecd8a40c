"""The Raft log: entries behind a base, the current configuration, and the common prefix of two logs."""

import pytest

from gimmal.cluster.raft import COMMAND, CONFIGURATION, EMPTY, NOOP, Configuration, Entry, Log, Snapshot
from gimmal.cluster.raft.log import read_entries

ABC = Configuration(("a", "b", "c"), ())
ABCD = Configuration(("a", "b", "c"), ("d",))


def log_of(terms: str, base: int = 0) -> Log:
    """Return a log whose entries have these terms; `base` of them are only in its snapshot."""
    entries = [Entry(int(term), COMMAND, (index,)) for index, term in enumerate(terms, 1)]
    snapshot = Snapshot(base, entries[base - 1].term, ABC, ("state",)) if base else EMPTY
    return Log(snapshot, entries[base:])


def test_an_empty_log_begins_at_index_zero() -> None:
    log = Log(EMPTY)
    assert (log.last_index, log.last_term, log.term_at(0), log.term_at(1)) == (0, 0, 0, None)
    assert log.configuration.members == ()


def test_terms_are_available_from_the_base_to_the_end() -> None:
    log = log_of("112233", base=2)
    assert [log.term_at(index) for index in range(8)] == [None, None, 1, 2, 2, 3, 3, None]
    assert log.entry(3) == Entry(2, COMMAND, (3,))
    assert [entry.payload for entry in log.entries_from(5)] == [(5,), (6,)]
    assert log.entries_from(7) == ()
    with pytest.raises(AssertionError):
        log.entries_from(2)
    with pytest.raises(AssertionError):
        log.entry(2)


@pytest.mark.parametrize(
    ("terms", "base", "index", "term", "agreed"),
    [
        ("1112223", 0, 7, 3, 7),
        ("1112223", 0, 7, 2, 6),
        ("1112223", 0, 5, 2, 5),
        ("1112223", 0, 5, 1, 3),
        ("1112223", 0, 99, 2, 6),
        ("1112223", 0, 99, 0, 0),
        ("1112223", 4, 7, 2, 6),
        ("1112223", 4, 4, 2, 4),
        ("1112223", 4, 3, 2, 3),  # before the base: only a snapshot helps
        ("1112223", 4, 7, 1, 3),
        ("", 0, 5, 5, 0),
    ],
)
def test_two_logs_match_only_at_terms_that_both_can_have(
    terms: str, base: int, index: int, term: int, agreed: int
) -> None:
    assert log_of(terms, base).find_conflict_by_term(index, term) == agreed


def test_the_newest_configuration_applies_until_it_is_truncated() -> None:
    log = Log(Snapshot(3, 1, ABC, ()))
    log.append(Entry(1, COMMAND, ("x",)))
    assert log.append(Entry(2, CONFIGURATION, ABCD)) == 5
    log.append(Entry(2, COMMAND, ("y",)))
    assert (log.configuration, log.configuration_index) == (ABCD, 5)
    assert [log.configuration_at(index) for index in (3, 4, 5, 6)] == [ABC, ABC, ABCD, ABCD]
    log.truncate_from(5)
    assert (log.configuration, log.configuration_index, log.last_index) == (ABC, 3, 4)


def test_a_snapshot_has_the_configuration_at_its_index_and_leaves_a_tail() -> None:
    log = Log(Snapshot(1, 1, ABC, ()), [Entry(1, COMMAND, (index,)) for index in (2, 3, 4, 5)])
    log.append(Entry(2, CONFIGURATION, ABCD))
    log.append(Entry(3, NOOP, ()))
    log.compact(5, ("state",), kept=2)
    assert log.snapshot == Snapshot(5, 1, ABC, ("state",))
    assert (log.base_index, log.term_at(2), log.term_at(3), log.configuration) == (3, None, 1, ABCD)
    log.compact(7, ("later",), kept=2)
    assert log.snapshot == Snapshot(7, 3, ABCD, ("later",))
    assert (log.base_index, log.configuration_index, log.configuration_at(6)) == (5, 6, ABCD)
    log.compact(7, ("later",), kept=0)
    assert (log.base_index, log.last_index, log.last_term, log.configuration) == (7, 7, 3, ABCD)


def test_a_tail_contains_no_compacted_entries() -> None:
    log = log_of("11111", base=3)
    log.compact(4, ("state",), kept=100)
    assert log.base_index == 3


def test_entries_in_the_snapshot_are_not_truncated() -> None:
    with pytest.raises(AssertionError):
        log_of("11111", base=3).truncate_from(3)


def test_a_batch_is_limited_by_count_and_bytes_but_never_empty() -> None:
    log = Log(EMPTY, [Entry(1, COMMAND, (b"x" * 100,)) for _ in range(10)])
    assert len(log.read_batch(1, 4, 10_000)) == 4
    assert len(log.read_batch(8, 64, 10_000)) == 3
    assert len(log.read_batch(1, 64, 350)) == 3
    assert len(log.read_batch(1, 64, 10)) == 1


def test_entries_are_decoded() -> None:
    trees = ((2, NOOP, ()), (2, COMMAND, ("x",)), (3, CONFIGURATION, (("a",), ())))
    assert read_entries(trees, 1, 3) == tuple(Entry(*tree) for tree in trees)


@pytest.mark.parametrize(
    "trees",
    [
        ((2, 9, ()),),  # unknown kind
        ((2, CONFIGURATION, ("a",)),),
        ((2, CONFIGURATION, (("a", "a"), ())),),
        ((2, COMMAND, None),),
        ((1, COMMAND, ()),),  # older than the previous entry
        ((3, COMMAND, ()), (2, COMMAND, ())),
        ((4, COMMAND, ()),),  # newer than the leader's term
    ],
)
def test_a_malformed_entry_is_refused(trees: tuple[tuple[int, int, object], ...]) -> None:
    with pytest.raises((ValueError, TypeError)):
        read_entries(trees, 2, 3)
