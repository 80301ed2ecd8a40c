"""A small collection counts far less than a large one. Estimates and deletions have to know that."""

import pytest

from gimmal.store import lists, snapshot
from gimmal.store.collection import HASH, SMALL_MEMBERS_MAX, Collection
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.members import put_members_command
from gimmal.store.memory.growth import growth, growth_of_steps
from gimmal.types import Command
from gimmal.wire.codec import pack_tree
from gimmal.wire.commands import COMMANDS
from tests.snapshots import unpacked


def push(key: bytes, count: int = 1, item: bytes = b"item") -> Command:
    return lists.push_command(key, [item] * count, is_right=True)


def added_by(engine: Engine, *commands: Command) -> int:
    before_bytes = engine.keys.footprint.size_bytes
    for command in commands:
        write = COMMANDS[command[0]].write
        assert write is not None
        write(engine.keys, 1, 0, command)
    return engine.keys.footprint.size_bytes - before_bytes


def test_a_deleted_one_does_not_wait_unpacked_to_be_freed() -> None:
    engine = Engine(Footprint())
    added_by(engine, push(b"small", SMALL_MEMBERS_MAX), push(b"large", SMALL_MEMBERS_MAX + 1))
    engine.keys.remove(b"small")
    assert not engine.deleted.parts
    engine.keys.remove(b"large")
    assert engine.deleted.parts


@pytest.mark.parametrize(("length", "item"), [(5, b"item"), (SMALL_MEMBERS_MAX - 1, b"item"), (40, bytes(1_200))])
def test_the_estimate_covers_steps_that_only_together_make_one_large(length: int, item: bytes) -> None:
    engine = Engine(Footprint())
    added_by(engine, push(b"k", length))
    steps = (push(b"k", item=item),) * 3
    _, estimate_bytes = growth_of_steps(engine.keys, engine.queues, steps)
    real_bytes = added_by(engine, *steps)
    assert real_bytes <= estimate_bytes <= real_bytes + 1_000


@pytest.mark.parametrize(
    ("source", "length", "item", "becomes_large"),
    [
        (b"from", SMALL_MEMBERS_MAX, b"item", True),
        (b"from", 50, bytes(3_500), True),
        (b"from", SMALL_MEMBERS_MAX - 1, b"item", False),
        (b"to", SMALL_MEMBERS_MAX, b"item", False),
    ],
    ids=["by length", "by bytes", "stays small", "rotation"],
)
def test_the_estimate_of_a_move_covers_a_destination_that_becomes_large(
    source: bytes, length: int, item: bytes, becomes_large: bool
) -> None:
    engine = Engine(Footprint())
    added_by(engine, push(b"from", 1, item), push(b"to", length))
    move = lists.MOVE, source, b"to", False, True
    _, estimate_bytes = growth(engine.keys, engine.queues, move)
    assert added_by(engine, move) <= estimate_bytes
    assert bool(estimate_bytes) == becomes_large


def with_collections() -> Engine:
    engine = Engine(Footprint())
    added_by(engine, push(b"large", SMALL_MEMBERS_MAX + 1))
    added_by(engine, *[put_members_command(b"%d" % number, HASH, (b"field", b"\x01")) for number in range(20)])
    return engine


def items_of(engine: Engine) -> list:
    return [item for _, items in snapshot.chunks(engine.freeze(), 10**6) for item in items]


def loaded(items: list) -> Engine:
    reader = snapshot.SnapshotReader()
    reader.take((0, tuple(items)))
    return Engine.from_reader(Footprint(), reader)


def test_a_snapshot_has_them_packed_also_if_the_one_before_had_their_members() -> None:
    engine = with_collections()
    items = items_of(engine)
    assert [item[0] for item in items].count(snapshot.PACKED) == 20
    for copy in (loaded(items), loaded(unpacked(items))):
        assert items_of(copy) == items
        assert (copy.digest(), copy.keys.footprint) == (engine.digest(), engine.keys.footprint)


@pytest.mark.parametrize("name_bytes", [1, 100, 1_000])
def test_a_snapshot_is_no_larger_than_the_counted_memory(name_bytes: int) -> None:
    """A node reserves disk space for the rewrite of its log by that."""
    engine = Engine(Footprint())
    added_by(engine, *[push(bytes([number]) * name_bytes) for number in range(20)])
    assert len(pack_tree(tuple(items_of(engine)))) <= engine.keys.footprint.size_bytes


def test_the_packed_form_stays_readable() -> None:
    """It is in logs and backups."""
    packed = bytes.fromhex("0101000605127d350fc92a649291c4056669656c6491c40101")
    assert list(Collection.unpack(packed, 0).members.items()) == [(b"field", b"\x01")]
    assert with_collections().keys.collections[b"0"].pack() == packed


@pytest.mark.parametrize(
    "damage",
    [
        lambda item: [item, item],
        lambda item: [(snapshot.RECORD, b"plain", bytes(9), 0), item],
        lambda item: [(item[0], item[1][:12])],
        lambda item: [(item[0], b"\x02" + item[1][1:])],
        lambda item: [(item[0], item[1][:1] + b"\x00" + item[1][2:])],
        lambda item: [(item[0], item[1][:2] + b"\x0f\xff" + item[1][4:])],
        lambda item: [(item[0], 7)],
    ],
    ids=["twice", "plain record", "cut", "another kind", "no members", "wrong size", "no bytes"],
)
def test_a_malformed_packed_one_is_refused(damage) -> None:
    *items, last = items_of(with_collections())
    assert last[0] == snapshot.PACKED
    with pytest.raises(ValueError, match="malformed"):
        loaded([*items, *damage(last)])
