"""Lists: the calls of the client on one engine, compared with a model. `test_pops` has those that wait or move."""

import gc
import tracemalloc
from itertools import count, pairwise
from random import Random
from typing import Any

import pytest

from gimmal.backup.restore import _load_collections
from gimmal.client.core.calls import Call
from gimmal.client.transactions.advisory_locks import AdvisoryLock
from gimmal.errors import InvalidArgument, TooLarge
from gimmal.store import lists, positions, snapshot, sorted_map
from gimmal.store.collection import LIST
from gimmal.store.footprint import Footprint
from gimmal.store.key_state import version_of
from gimmal.store.members import LOAD_COLLECTION
from gimmal.store.memory.growth import growth
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.transactions.commands import ID_BYTES, commit_command
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Refusal
from tests.snapshots import unpacked
from tests.unit.store.list_model import ListModel, list_calls
from tests.unit.store.test_collections import Direct, from_reader, outcome_of


@pytest.fixture
def db(monkeypatch: pytest.MonkeyPatch) -> Direct:
    monkeypatch.setattr(AdvisoryLock, "take", lambda *_: iter(()))  # it waits at a leader, which an engine alone lacks
    return Direct()


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Few items fill a block, a page, a reply and a removal."""
    monkeypatch.setattr(sorted_map, "BLOCK_MAX", 4)
    monkeypatch.setattr(limits, "MEMBERS_MAX", 3)
    monkeypatch.setattr(limits, "PAGE_BYTES_MAX", 50)
    monkeypatch.setattr(limits, "POPPED_BYTES_MAX", 20)
    monkeypatch.setattr(limits, "REMOVAL_WORK_MAX", 4)


@pytest.mark.slow
@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("seed", range(10))
def test_random_calls_give_the_results_of_a_model(db: Direct, seed: int) -> None:
    """A snapshot that was begun before has the state of that time, with its digest and its memory."""
    rng, model, items, engine = Random(seed), ListModel(), list[Any](), db.engine
    for _ in range(8):
        frozen, digest, size_bytes = engine.freeze(), engine.digest(), engine.keys.footprint.size_bytes
        for _ in range(250):
            name, arguments, options = rng.choice(list_calls(rng, 40, count_max=8))
            expected = outcome_of(getattr(model, name), items, *arguments, **options)
            assert outcome_of(getattr(db, name), "k", *arguments, **options) == expected, (name, arguments, options)
            assert db.exists("k") == bool(items)
        assert db.lrange("k", 0, -1) == items
        assert db.lpos("k", 1, count=0) == model.lpos(items, 1, count=0)
        loaded = from_reader(snapshot.chunks(frozen, 200))
        assert (loaded.digest(), loaded.keys.footprint.size_bytes) == (digest, size_bytes)
    engine.discard()
    engine.deleted.free(10**6)
    assert engine.keys.footprint == Footprint()


@pytest.mark.slow
@pytest.mark.parametrize("item_bytes", [12, 100, 300])
def test_a_list_with_gaps_and_filters_takes_about_what_it_counts(db: Direct, item_bytes: int) -> None:
    gc.collect()
    tracemalloc.start()
    try:
        for first in range(0, 10_000, 1_000):
            db.rpush("k", *[f"{number:0{item_bytes}}" if number % 50 else 0 for number in range(first, first + 1_000)])
        assert db.lrem("k", 0, 0) == 200
        assert [db.lpos("k", number) for number in range(sorted_map.SCANS_PER_FILTER)].count(None) > 1
        gc.collect()
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.75 < db.engine.keys.footprint.size_bytes / allocated < 1.25


def test_a_push_and_a_pop_are_one_command_each(db: Direct) -> None:
    assert (db.rpush("k", None, 2, ttl=5), db.lpop("k", 1), db.rpop("k", 9), db.lpop("k")) == (2, [None], [2], None)
    assert db.command_count == 4


def test_a_large_item_goes_to_one_of_two_callers_while_a_third_pushes(db: Direct) -> None:
    first, second = b"a" * limits.POPPED_BYTES_MAX, b"b" * limits.POPPED_BYTES_MAX
    db.rpush("k", first, second)
    taken, commands = list[bytes](), count(1)

    def act() -> None:
        db.rpush("k", 1)
        if next(commands) == 2:  # between the read and the removal
            taken.append(db.lpop("k"))

    db.after_command = act
    assert (db.lpop("k"), taken) == (second, [first])


@pytest.mark.parametrize("pattern", ["before the pivot", "after the pivot", "before the newest", "after the newest"])
def test_a_series_of_insertions_keeps_short_positions(db: Direct, pattern: str) -> None:
    where, _, pivot = pattern.split()
    db.rpush("k", "first", 0, "last")
    for number in range(1, 300):
        db.linsert("k", where, 0 if pivot == "pivot" else number - 1, number)  # type: ignore[arg-type]
    assert max(len(position) for position, _ in db.engine.keys.collections[b"k"].members.items()) <= 24


def zigzag(db: Direct, number: int) -> int:
    """Insert a number between the two before it."""
    return db.linsert("k", "BEFORE" if number % 2 else "AFTER", number - 1, number)


def after_zigzag(last: int) -> list[int]:
    return [*range(1, last + 1, 2), *range(0, last + 1, 2)[::-1]]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(1, 0), (1, 600), (600, 0), (600, 600)])
def test_insertions_that_zigzag_keep_short_positions(db: Direct, before: int, after: int) -> None:
    db.rpush("k", *["before"] * before)
    db.rpush("k", 0, *["after"] * after)
    for number in range(1, 1_501):
        size_bytes = db.engine.keys.footprint.size_bytes
        _, most = growth(db.engine.keys, db.engine.queues, (lists.INSERT, b"k", b"", b"123", True))
        zigzag(db, number)
        assert db.engine.keys.footprint.size_bytes - size_bytes <= most
    assert db.lrange("k", 0, -1) == [*["before"] * before, *after_zigzag(1_500), *["after"] * after]
    assert db.lpos("k", 1_499) == before + 749
    assert max(len(position) for position, _ in db.engine.keys.collections[b"k"].members.items()) <= 64


@pytest.mark.slow
def test_two_neighbours_that_converge_for_ever_leave_room(db: Direct, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only two positions are long, so renumbering many items would save nothing."""
    monkeypatch.setattr(limits, "POSITION_BYTES_MAX", 512)
    db.rpush("k", *["before"] * 300, -1, 0, *["after"] * 300)
    for number in range(1, 4_200):
        assert zigzag(db, number) == 603
        db.lrem("k", 1, number - 2)


def test_an_insertion_without_any_position_is_refused(db: Direct, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "POSITION_BYTES_MAX", 16)
    monkeypatch.setattr(positions, "spread", lambda *_: [])
    db.rpush("k", "first", 0)
    last = [outcome_of(zigzag, db, number) for number in range(1, 100)].index(TooLarge)
    assert db.lrange("k", 1, -1) == after_zigzag(last)


def test_positions_stay_short_in_a_list_whose_items_are_replaced_at_random() -> None:
    rng, places = Random(1), positions.beyond(None, 20, is_right=True)
    for _ in range(5_000):
        index = rng.randrange(1, len(places))
        places.insert(index, positions.between(places[index - 1], places[index]) or b"")
        del places[rng.randrange(1, len(places) - 1)]
    assert all(low < high and len(high) <= 40 for low, high in pairwise(places))


@pytest.mark.usefixtures("small")
def test_a_transaction_removes_all_items_of_its_steps_or_is_refused(db: Direct) -> None:
    def refusal_of(*steps: Any) -> int:
        refusal: int = db.execute(commit_command(bytes(ID_BYTES), steps))[0]
        return refusal

    for _ in range(3):
        db.rpush("k", 1, 1, 1)
    assert refusal_of((lists.TRIM, b"k", 0, 0)) == refusal_of((lists.REMOVE, b"k", b"\x01", 0)) == Refusal.TOO_LARGE
    assert refusal_of(*[(lists.TRIM, b"k", 2, -1)] * 2) == Refusal.TOO_LARGE
    assert (refusal_of((lists.TRIM, b"k", 3, -1)), db.llen("k")) == (0, 6)
    assert (refusal_of((lists.TRIM, b"k", 1, 0)), db.llen("k")) == (0, 0)


@pytest.mark.usefixtures("small")
def test_a_restore_keeps_the_order_of_the_items(db: Direct) -> None:
    for first in range(0, 12, 3):
        db.rpush("k", first, first + 1, first + 2)
    restored = Direct()
    restored.seq = db.seq

    def run_backwards(call: Call[Any], timeout: object) -> Any:  # as after retries
        return [restored.execute(command) for _, command in call.parts[::-1]][::-1]

    reader = Direct()
    reader.execute, restored._run = restored.execute, run_backwards  # type: ignore[method-assign]
    assert restored._run_pages(_load_collections(db.engine.freeze(), lambda key: 0), None) == 1
    assert reader.lpop("k", 99) == list(range(12))


def test_the_items_that_sessions_keep_count_for_the_size_of_a_chunk(db: Direct) -> None:
    db.rpush("k", *[bytes(10_000)] * 8)
    for session in range(1, 9):
        db.engine.apply(2 * session, (1, 1, 0, 0, 0, (OPEN_SESSION, session)))
        db.engine.apply(2 * session + 1, (1, 1, session, 1, 1, (lists.POP, b"k", 1, False)))
    assert max(len(pack_tree(chunk)) for chunk in snapshot.chunks(db.engine.freeze(), 25_000)) <= 25_000


def test_a_snapshot_with_an_impossible_position_is_refused(db: Direct) -> None:
    db.rpush("k", 1)
    db.engine.keys.change_members(b"k", LIST, {b"\xff" * 8: b"\x01"})  # a push behind it would overflow
    ((_, items),) = snapshot.chunks(db.engine.freeze(), 10_000)
    with pytest.raises(ValueError, match="malformed member"):
        from_reader([(0, tuple(unpacked(items)))])


def test_a_backup_with_a_position_at_the_end_of_the_range_is_refused(db: Direct) -> None:
    last = b"\xbf" + b"\xff" * 7  # after a push behind it, no snapshot would load
    with pytest.raises(InvalidArgument, match="the backup is damaged"):
        db._run(db._commands.one((LOAD_COLLECTION, b"k", LIST, (last, b"\x01"), 0, 0)), None)


def test_only_a_change_gives_a_new_version(db: Direct) -> None:
    db.rpush("k", 1, 2)
    assert (db.lset("k", 0, 1), db.lrem("k", 0, 3), db.ltrim("k", 0, 9), db.linsert("k", "AFTER", 3, 4)) == (
        1,
        0,
        1,
        -1,
    )
    assert version_of(db.engine.keys.records[b"k"]) == 1


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda db: db.rpush("k"), InvalidArgument),
        (lambda db: db.rpush("k", *range(limits.ATOMIC_MAX + 1)), InvalidArgument),
        (lambda db: db.rpush("k", bytes(8_000_000), bytes(8_000_000)), TooLarge),
        (lambda db: db.linsert("k", "AFTER", bytes(8_000_000), bytes(8_000_000)), TooLarge),
        (lambda db: db.linsert("k", "beside", 1, 2), InvalidArgument),
        (lambda db: db.lmove("k", "other", "up"), InvalidArgument),
        (lambda db: db.lpop("k", 0), InvalidArgument),
        (lambda db: db.lpos("k", 1, rank=0), InvalidArgument),
        (lambda db: db.blpop("k", 0), InvalidArgument),
        (lambda db: db.blpop([]), InvalidArgument),
    ],
)
def test_invalid_arguments_are_not_sent(db: Direct, call: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        call(db)
    assert not db.command_count
