"""A search in a list finds equal models in each form that a release has stored."""

import json
from collections.abc import Iterator
from functools import partial
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, strategies as st
from pydantic import BaseModel

from gimmal import PermissionDenied, TooLarge
from gimmal.client.collections import reads
from gimmal.client.values.encoding import Values
from gimmal.store import collection, lists, sorted_map
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.numbers import SET_LEVEL
from gimmal.wire import limits, notes
from gimmal.wire.codec import pack_value
from tests.harness.cluster.serial_cluster import SerialClient, SerialCluster
from tests.unit.store.list_model import ListModel

pytestmark = pytest.mark.slow


class Wrapping(BaseModel):
    color: str | None = None


class Item(BaseModel):
    gift: str | None = None
    sku: str
    quantity: int = 1
    wrappings: list[Wrapping] = []
    options: dict[str, Any] = {}
    note: str | None = None


def draw(rng: Random) -> Item:
    """Return one of a few items, with any of its fields set."""
    wrappings = [Wrapping(**rng.choice([{}, {"color": None}]))]
    choices = {"gift": [None], "quantity": [1, 1, 2], "wrappings": [[], wrappings], "note": [None, None, "hot"]}
    return Item(sku="tea", **{name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.5})


def plain(item: Item) -> dict[str, Any]:
    """Return what a read without a type gives. It is also what 0.9.0 has stored."""
    return Values().decode(Values().encode(item))


@pytest.fixture
def db() -> SerialClient:
    return SerialClient(SerialCluster())


@pytest.fixture(params=["by nodes", "by the client"])
def any_db(db: SerialClient, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> SerialClient:
    if request.param == "by the client":
        monkeypatch.setattr(lists.IGNORES_NOTES, "level", 99)
        monkeypatch.setattr(limits, "SNAPSHOT_MEMBERS_MAX", 7)
    return db


def fill(db: SerialClient, rng: Random, count: int) -> list[Item]:
    items = [draw(rng) for _ in range(count)]
    db.delete("k")
    db.rpush("k", *[rng.choice([item, item, plain(item)]) for item in items])
    return items


def searches(rng: Random, items: list[Item]) -> Iterator[tuple[Any, list[int]]]:
    """Yield what to search for, and the indexes of the items that equal it."""
    wanted = draw(rng)
    yield wanted, [index for index, item in enumerate(items) if item == wanted]
    yield plain(wanted), [index for index, item in enumerate(items) if plain(item) == plain(wanted)]


@pytest.mark.parametrize("length", [20, 300])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_counts_and_ranks_go_by_the_order_of_the_list(db, monkeypatch, length: int, in_transaction: bool) -> None:
    monkeypatch.setattr(sorted_map, "BLOCK_MAX", 8)
    assert 20 < collection.SMALL_MEMBERS_MAX < 300, "only a long list has pages"
    rng, model = Random(length), ListModel()
    for number in range(1_800 // length):
        items = fill(db, rng, length)
        wanted, equal = list(searches(rng, items))[number % 2]
        marks = ["equal" if index in equal else index for index in range(length)]
        options = {"rank": rng.choice([1, 2, -1, -3]), "count": rng.choice([None, 0, 2]), "maxlen": rng.choice([0, 9])}
        count, where = rng.choice([0, 1, 2, -1, -2]), rng.choice(["BEFORE", "AFTER"])
        first = model.lpos(marks, "equal", **options)
        model.linsert(marks, where, "equal", "new")
        model.lrem(marks, count, "equal")

        def change(to: Any, wanted=wanted, options=options, count=count, where=where) -> Any:
            found = to.lpos("k", wanted, **options)
            to.linsert("k", where, wanted, "new")
            to.lrem("k", count, wanted)
            return found, to.lpos("k", wanted, count=0), to.lpos("k", "new")

        found = db.transact(change) if in_transaction else change(db)
        assert found == (first, model.lpos(marks, "equal", count=0), model.lpos(marks, "new"))
        assert (db.lpos("k", wanted, count=0), db.lpos("k", "new"), db.llen("k")) == (*found[1:], len(marks))


@pytest.mark.parametrize("way", ["call", "transaction", "transaction that reads"])
def test_no_equal_item_is_missed_at_any_level(any_db: SerialClient, way: str) -> None:
    db, rng = any_db, Random(way)
    for number in range(60):
        wanted, equal = list(searches(rng, fill(db, rng, 20)))[number % 2]
        assert db.lpos("k", wanted, count=0) == db.lpos("k", wanted, rank=-1, count=0)[::-1] == equal
        assert db.lpos("k", wanted, rank=-1, count=0, maxlen=9) == [index for index in equal[::-1] if index > 10]
        counts = [rng.choice([0, 1, 1, 2, -1, -2]) for _ in range(2)]
        left = max(0, len(equal) - sum(map(abs, counts))) if all(counts) else 0

        def change(to: Any, wanted=wanted, counts=counts, left=left) -> None:
            to.linsert("k", "after", wanted, "new")
            for count in counts:
                to.lrem("k", count, wanted)
                if way != "transaction":
                    to.llen("k")
            assert way == "transaction" or len(to.lpos("k", wanted, count=0)) == left

        change(db) if way == "call" else db.transact(change)
        assert (len(db.lpos("k", wanted, count=0)), db.llen("k")) == (left, 20 + bool(equal) - len(equal) + left)


def test_a_pop_after_a_search_removes_the_item_that_it_returns(any_db: SerialClient) -> None:
    any_db.rpush("k", Item(sku="rice"), Item(sku="tea"))

    def change(tx: Any) -> Any:
        tx.lpush("k", Item(sku="tea", quantity=1))
        tx.lrem("k", 1, Item(sku="tea"))
        return tx.lpop("k")

    popped = any_db.transact(change)
    assert sorted(item["sku"] for item in (popped, *any_db.lrange("k", 0, -1))) == ["rice", "tea"]


def test_a_removal_does_not_hide_an_item_that_its_transaction_adds_later(any_db: SerialClient) -> None:
    with any_db.transaction() as tx:
        tx.lrem("k", 1, Item(sku="tea"))
        tx.rpush("k", Item(sku="tea"))
        tx.linsert("k", "BEFORE", Item(sku="tea", quantity=1), "new")
    assert any_db.lpos("k", "new") == 0


def test_a_client_that_may_not_read_finds_an_item_without_notes(any_db: SerialClient, monkeypatch) -> None:
    any_db.rpush("k", plain(Item(sku="tea")))
    monkeypatch.setattr(reads, "stored_items", Mock(side_effect=PermissionDenied("may only write")))
    assert any_db.linsert("k", "AFTER", Item(sku="tea"), "new") == 2
    assert [any_db.lrem("k", 2, Item(sku="tea")) for _ in range(2)] == [1, 0]


@pytest.mark.parametrize("item", [Item(sku="tea"), Wrapping(), [1, {"in": Item(sku="tea")}]])
def test_an_item_that_was_read_without_a_type_is_plain_and_is_found_again(any_db: SerialClient, item: Any) -> None:
    any_db.rpush("todo", item, item)
    found = any_db.lindex("todo", 0)
    assert type(found) in (dict, list)
    assert any_db.lrem("todo", 1, json.loads(json.dumps(found))) == 1
    any_db.transact(lambda tx: tx.lrem("done", 1, tx.lmove("todo", "done")))
    assert not any_db.exists("todo")
    assert not any_db.exists("done")


@pytest.mark.parametrize("size", [10, 500, 2_000])
def test_a_long_list_finds_items_of_any_size(db: SerialClient, size: int) -> None:
    skus = [str(number).ljust(size if number % 3 else 3) for number in range(300)]
    db.rpush("k", *[Item(sku=sku) for sku in skus])
    assert [db.lpos("k", Item(sku=skus[index], note=None)) for index in (0, 1, 299)] == [0, 1, 299]


def test_a_search_leaves_the_notes_of_other_items(db: SerialClient) -> None:
    db.rpush("k", Item(sku="tea", quantity=1), Item(sku="tea"))
    assert db.lrem("k", 1, Item(sku="tea", note=None)) == 1
    assert db.lindex("k", 0, type=Item).model_fields_set == {"sku"}


def test_other_differences_count(any_db: SerialClient) -> None:
    others = [{"a": 1}, {"a": 1, "b": None}, {"a": True}, {"a": 1.0}, {"a": {"b": 1}, "c": 2}, {"a": {"b": 1, "c": 2}}]
    others += [Item(sku="tea"), Item(sku="tea", options={"a": None}), Item(sku="tea", options={"note": None}), {}, []]
    any_db.rpush("k", *others)
    assert [any_db.lpos("k", one, count=0) for one in others] == [[index] for index in range(len(others))]


def test_an_item_with_too_many_parts_for_a_node_is_found(db: SerialClient) -> None:
    options = {"numbers": list(range(notes.PARTS_MAX))}
    db.rpush("k", Item(sku="tea", options=options), Item(sku="tea", options=options, note=None))
    assert db.lrem("k", 0, Item(sku="tea", options=options, quantity=1)) == 2


def test_a_stored_removal_and_that_of_an_earlier_client_keep_their_effect() -> None:
    """The transactions of such a client predict a search by bytes."""
    engine, encode = Engine(Footprint()), Values().encode
    engine.apply(1, (1, 1, 0, 0, 0, (SET_LEVEL, lists.IGNORES_NOTES.level)))
    engine.apply(1, (1, 1, 0, 0, 0, lists.push_command(b"k", [encode(Item(sku="tea"))], is_right=True)))
    removal = lists.REMOVE, b"k", encode(Item(sku="tea", quantity=1)), 0
    assert engine.apply(2, (1, 1, 0, 0, 0, removal)) == (0, 0)
    assert engine.apply(3, (1, 1, 0, 0, 0, lists.IGNORES_NOTES.added_to(removal, value=True))) == (1, 1)


_PIECES = st.sampled_from(
    [b"\x80", b"\x81", b"\x82", b"\x91", b"\xde\x00\x01", b"\xa1a", b"\xc0", pack_value(notes.NOTE)]
)
_BYTES = partial(st.lists, _PIECES | st.binary(max_size=2), max_size=8)


@given(_BYTES().map(b"".join), _BYTES().map(b"".join))
def test_any_bytes_without_notes_match_only_themselves(searched: bytes, stored: bytes) -> None:
    """Replicas rely on this, because only some of them may know that a list has no notes."""
    for one in searched, b"\x81\xa1a\xc0":
        if (pattern := lists.pattern_for(one)) is not None and pattern.matches(stored):
            assert pattern.may_be_in(stored)
            assert one == stored or notes.NOTE_BYTES in one + stored


def test_a_transaction_scans_only_so_much_for_models_and_any_amount_for_plain_items(db, monkeypatch) -> None:
    def remove(items: list[Any]) -> None:
        with db.transaction() as tx:
            for item in items:
                tx.lrem("k", 1, item)

    monkeypatch.setattr(limits, "SEARCHED_BYTES_MAX", 10_000)
    models, dicts = [Item(sku=str(number)) for number in range(100)], [{"id": number} for number in range(100)]
    db.rpush("k", *dicts, *models)
    with pytest.raises(TooLarge, match="several transactions"):
        remove(models[:20])
    for model in models:
        remove([model])
    remove(dicts)  # the list has no notes any more
    assert not db.exists("k")
