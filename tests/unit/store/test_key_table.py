"""The table of keys behaves like dicts, whichever of its keys are in pages, and its copies stay as they were."""

import sys
import tracemalloc
from itertools import count
from random import Random

import pytest

from gimmal.store.table.columns import NO_NUMBER
from gimmal.store.table.key_table import KeyTable
from tests.harness.small_sizes import BLOCKS, shrunk

COLUMNS = "records", "expires_at_ms", "cache", "packed", "uses"


class Model:
    """A table, and a dict for each of its columns."""

    def __init__(self, rng):
        self.table, self.rng = KeyTable(), rng
        self.dicts = {name: {} for name in COLUMNS}
        self._numbers = count()

    def _value(self, name):
        rng = self.rng
        if name in ("records", "packed"):
            return rng.randbytes(rng.choice([1, 9, 9, 9, 24, 25, 511, 512]))
        return 1 if name == "cache" else rng.choice([rng.randint(1, 1_000), 2**63 + rng.randint(1, 9)])

    def add(self):
        key = b"%d" % next(self._numbers) + bytes(self.rng.choice([0, 0, 3, 1_000]))
        self.dicts["records"][key] = record = self._value("records")
        self.table.add(key, record)

    def change(self, key):
        name = self.rng.choice(COLUMNS)
        column, expected = getattr(self.table, name), self.dicts[name]
        if name != "records" and self.rng.random() < 0.3:
            assert column.remove(key) == (expected.pop(key, None) is not None)
        elif name == "records" and self.rng.random() < 0.5:
            value = self._value(name)
            assert (column.overwrite(b"missing", value), column.overwrite(key, value)) == (0, len(expected[key]))
            expected[key] = value
        else:
            value = self._value(name)
            assert column.put(key, value) == (key not in expected)
            expected[key] = value

    def remove(self, key):
        for name in "expires_at_ms", "cache", "packed":
            getattr(self.table, name).remove(key)
        self.table.remove(key)
        for expected in self.dicts.values():
            expected.pop(key, None)
        assert all(key not in getattr(self.table, name) for name in COLUMNS)

    def take_lowest(self):
        uses, expected = self.table.uses, self.dicts["uses"]
        while expected and (key := uses.take_lowest()) is None:
            pass
        assert not expected or min(expected.values()) == expected.pop(key)

    def find_expired(self):
        times, limit, work_max = self.dicts["expires_at_ms"], self.rng.randint(1, 400), self.rng.choice([1, 3, 10**6])
        skipped = set(self.rng.sample(list(times), min(2, len(times))))
        found = self.table.expires_at_ms.up_to(limit, work_max, skipped)
        numbers = [times[key] for key in found.keys]
        assert numbers == sorted(numbers)
        assert len(set(found.keys) - skipped) == len(found.keys) <= work_max
        assert max(numbers, default=0) <= limit
        others = [number for key, number in times.items() if key not in skipped and key not in found.keys]
        assert found.floor <= min(others, default=NO_NUMBER)
        assert self.table.expires_at_ms.floor <= min(times.values(), default=NO_NUMBER)
        assert work_max < 10**6 or found.floor > limit

    def rows(self):
        records, times, cache, packed, _ = self.dicts.values()
        return [(key, one, times.get(key, 0), cache.get(key, 0), packed.get(key, b"")) for key, one in records.items()]

    def check(self):
        assert rows_of(self.table) == self.rows()
        keys = list(self.dicts["records"])
        for name, expected in self.dicts.items():
            column = getattr(self.table, name)
            assert (dict(column.items()), len(column)) == (expected, len(expected))
            assert column.get_many([*keys, b"missing"]) == tuple(map(expected.get, [*keys, b"missing"]))
        start, end = sorted(self.rng.randint(0, len(keys)) for _ in range(2))
        found = [key for _, part in self.table.listing().parts(start, end, b"1") for key in part]
        assert found == [key for key in keys[start:end] if key.startswith(b"1")]


def rows_of(table):
    return [row for columns in table.rows() for row in zip(*columns, strict=True)]


def run(seed, length):
    """Let a table grow to about `length` keys and become empty, twice."""
    rng = Random(seed)
    model, copies = Model(rng), []
    for adds in (0.5, 0.05, 0.5, 0.0):
        for _ in range(3 * length):
            keys = list(model.dicts["records"])
            draw = rng.random()
            if draw < adds or not keys:
                model.add()
            elif draw < 0.6:
                model.remove(rng.choice(keys))
            for key in rng.choices(list(model.dicts["records"]) or [None], k=2):
                if key is not None:
                    model.change(key)
            if rng.random() < 0.1:
                model.take_lowest()
                model.find_expired()
            if rng.random() < 2 / length:
                model.check()
                copies.append((model.table.copy(), model.table.listing(), model.rows()))
    for copy, listing, rows in copies:
        assert rows_of(copy) == rows
        assert list(listing) == [row[0] for row in rows]
        assert [copy.records[row[0]] for row in rows] == [row[1] for row in rows]
        for key in listing:  # a restore removes cache from its copy, which must not change the other copies
            copy.records.put(key, b"changed")
    model.check()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 20))])
def test_a_table_with_small_pages_behaves_like_dicts(seed):
    with shrunk(BLOCKS):
        run(seed, 30)


@pytest.mark.slow
def test_a_table_with_real_pages_behaves_like_dicts():
    run(1, 900)


class Colliding(bytes):
    """A key whose hash also appears across the entries of a bucket."""

    def __hash__(self):
        return 0 if self[-1] % 2 else 128 << 8


@pytest.mark.source_only
def test_keys_with_the_same_hash_stay_apart():
    with shrunk(BLOCKS):
        table, keys = KeyTable(), [Colliding(b"%d" % number) for number in range(9)]
        for key in keys:
            table.add(key, b"of " + key)
        table.remove(keys.pop(0))
        assert table.records.get_many([Colliding(b"0"), *keys]) == (None, *[b"of " + key for key in keys])


def filled(length):
    table = KeyTable()
    for number in range(length):
        table.add(b"%d" % number, b"record")
    return table


def test_keys_that_are_read_in_their_order_do_not_lead_to_a_removed_neighbour():
    table, keys = filled(600), [b"%d" % number for number in range(600)]
    for key in keys[5::50]:
        table.remove(key)
    assert table.records.get_many(keys) == tuple(None if key in keys[5::50] else b"record" for key in keys)
    assert table.records.get_many([*keys[:3], b"other"])[-1] is None
    assert [table.records.overwrite(key, b"new") for key in keys[:7]] == [6, 6, 6, 6, 6, 0, 6]


@pytest.mark.slow
def test_a_table_gives_its_memory_back_when_few_keys_remain():
    before = sys.getallocatedblocks()
    table = filled(20_000)
    full = sys.getallocatedblocks() - before
    assert full < 20_000 / 5, "keys share their objects"
    for number in Random(1).sample(range(20_000), 19_500):
        table.remove(b"%d" % number)
    assert sys.getallocatedblocks() - before < full / 5


@pytest.mark.slow
def test_a_table_is_freed_in_small_steps():
    table = filled(20_000)
    blocks = [sys.getallocatedblocks()]
    for _ in table.free():
        before, blocks[1:] = blocks[-1], [sys.getallocatedblocks()]
        assert before - blocks[1] < 20
    assert blocks[0] - blocks[1] > 1_000


@pytest.mark.slow
def test_scattered_writes_beside_a_copy_take_little_memory():
    tracemalloc.start()
    try:
        table = KeyTable()
        for number in range(10_000):
            table.add(b"%d" % number, bytes(100))
        copy, (full, _) = table.copy(), tracemalloc.get_traced_memory()
        for number in range(0, 10_000, 20):
            table.records.put(b"%d" % number, b"x" * 100)
        assert tracemalloc.get_traced_memory()[0] < 1.25 * full
    finally:
        tracemalloc.stop()
    assert {record for _, record in copy.records.items()} == {bytes(100)}


@pytest.mark.parametrize("twice", [b"0", b"299", b"new"])
def test_a_page_with_a_known_key_is_refused_and_changes_nothing(twice):
    table = filled(300)
    before = rows_of(table)
    with pytest.raises(ValueError, match="twice"):
        table.add_page([b"new", twice], [b"a", b"b"], [0, 7], [1, 0])
    assert (rows_of(table), b"new" in table.records) == (before, False)
    table.add_page([b"new", b"other"], [b"a", b"b"], [0, 7], [1, 0])
    assert rows_of(table) == [*before, (b"new", b"a", 0, 1, b""), (b"other", b"b", 7, 0, b"")]
    assert (len(table.records), len(table.cache), table.expires_at_ms.up_to(7, 9, ()).keys) == (302, 1, [b"other"])


@pytest.mark.slow
def test_a_copy_that_is_read_once_frees_its_pages_as_it_goes():
    table = filled(20_000)
    copy = table.copy()
    for number in range(0, 20_000, 100):
        table.records.put(b"%d" % number, b"changed")
    assert {record for _, records, *_ in copy.rows(frees=True) for record in records} == {b"record"}
    before = sys.getallocatedblocks()
    del copy
    assert before - sys.getallocatedblocks() < 150, "it has 150 pages, each with several objects"
    assert [table.records[b"%d" % number] for number in (100, 101)] == [b"changed", b"record"]
