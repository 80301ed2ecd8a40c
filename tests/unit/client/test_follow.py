"""Lists as logs on simulated nodes: each entry once and in order, gaps, repeated writers, and failovers."""

import time
from random import Random

import pytest

from gimmal.errors import EntriesRemoved, InvalidArgument, TypeMismatch, WrongType
from gimmal.store import lists, logs, positions
from gimmal.store.collection import LIST
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.members import LOAD_COLLECTION
from gimmal.version import FEATURE_LEVEL
from gimmal.wire import limits
from gimmal.wire.messages import Reply
from tests.harness.cluster.awaited import SimulatedClient, Task, finish, run
from tests.harness.cluster.fake_network import DROP
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_network import three_replicas
from tests.unit.client.pops.test_pops import engines

pytestmark = pytest.mark.slow


@pytest.fixture
def world(monkeypatch):
    found = QueueWorld(table=three_replicas(4))
    monkeypatch.setattr(time, "monotonic", lambda: found.now)
    return found


@pytest.fixture
def db(world):
    return SimulatedClient(world.client())


async def entries(db, timeout=0, **options):
    return [entry async for entry in db.follow("k", timeout=timeout, **options)]


def values(world, db, **options):
    return [entry.value for entry in run(world, entries(db, **options))]


def test_a_waiting_reader_is_told_when_a_trimmed_list_grows_at_its_left_end(world, db):
    run(world, db.rpush("k", 1, 2, 3))
    run(world, db.ltrim("k", -1, -1))
    reader = Task(world, entries(db, timeout=30))
    finish(world, reader, Task(world, db.lpush("k", 0), 0.1))
    assert isinstance(reader.error, InvalidArgument)
    assert "left end" in str(reader.error)


@pytest.mark.parametrize("count", [3, 2 * limits.MEMBERS_MAX + 1])
def test_a_list_can_be_followed_after_a_pop_has_put_all_its_items_back(world, db, count):
    for engine in engines(world):
        engine.keys.level = FEATURE_LEVEL
    items = list(range(count))
    for start in range(0, count, 1_000):
        run(world, db.rpush("k", *items[start : start + 1_000], ttl=600))
    with pytest.raises(TypeMismatch):
        run(world, db.lpop("k", count, type=list[str]))
    run(world, db.rpush("k", "next"))
    assert values(world, db) == [*items, "next"]
    assert run(world, db.ttl("k")) > 500


def test_two_runs_of_a_writer_give_each_entry_once_through_lost_replies_and_a_failover(world, db):
    rng, seen = Random(1), []

    async def write():
        writer = SimulatedClient(world.client())
        for offset in range(0, 40, 2):
            await writer.rpush("k", offset, offset + 1, offset=offset)

    async def read():
        after = None
        while len(seen) < 40:  # another client takes over after every seventh entry
            async for entry in SimulatedClient(world.client()).follow("k", after=after):
                after, value = entry
                seen.append(value)
                if len(seen) == 10:
                    world.kill(world.table.partitions[world.partition("k")].leader)
                if len(seen) % 7 == 0 or len(seen) == 40:
                    break

    world.fate = lambda address, message: DROP if isinstance(message, Reply) and rng.random() < 0.05 else 0.001
    finish(world, *(tasks := [Task(world, read()), Task(world, write(), 0.1), Task(world, write(), 0.11)]))
    assert [task.error for task in tasks] == [None] * 3
    assert seen == run(world, db.lrange("k", 0, -1)) == list(range(40))


def test_a_waiting_reader_needs_one_request_for_an_entry_and_ends_with_its_timeout(world, db):
    writer = SimulatedClient(world.client())
    reader = Task(world, entries(db, timeout=1))
    finish(world, reader, *[Task(world, writer.rpush("k", number), 0.1 * number) for number in range(1, 6)])
    assert [entry.value for entry in reader.result()] == [1, 2, 3, 4, 5]
    assert len(db.client.sent_operations(logs.FOLLOW)) == 6
    assert 1 <= reader.ended_at - reader.starts_at < 1.1


def test_without_time_to_wait_it_reads_all_pages_but_does_not_chase_a_writer(world, db):
    async def read_and_write():
        return [await db.rpush("k", 0) async for entry in db.follow("k", timeout=0) if entry.value % 500 == 0]

    assert values(world, db) == []
    for start in range(0, 1_500, 500):
        run(world, db.rpush("k", *range(start, start + 500)))
    assert values(world, db) == list(range(1_500))
    assert len(run(world, read_and_write())) < 6


@pytest.mark.parametrize(
    ("removal", "rest"),
    [(lambda db: db.ltrim("k", 2, -1), [2, 3]), (lambda db: db.lrem("k", 1, 1), [2, 3])],
    ids=["ltrim", "lrem"],
)
def test_a_gap_is_reported_and_can_be_skipped(world, db, removal, rest):
    run(world, db.rpush("k", 0, 1, 2, 3))
    first, second, *_ = run(world, entries(db))
    run(world, removal(db))
    assert values(world, db, after=second.id) == rest, "it has missed nothing"
    with pytest.raises(EntriesRemoved, match="next entries were removed") as caught:
        values(world, db, after=first.id)
    assert values(world, db, after=caught.value.resume_after) == rest


@pytest.mark.parametrize("way", ["rpush", "offset", "transaction", "missing"])
def test_a_list_that_is_created_again_does_not_continue_the_former_one(world, db, way):
    async def create():
        if way == "transaction":
            async with db.transaction() as tx:
                tx.rpush("k", 0, 1, 2)
        else:
            await db.rpush("k", 0, 1, 2, offset=0 if way == "offset" else None)

    run(world, create())
    first, *_ = run(world, entries(db))
    run(world, db.delete("k"))
    if way != "missing":
        run(world, create())
    with pytest.raises(EntriesRemoved, match="deleted or replaced") as caught:
        values(world, db, after=first.id)
    assert caught.value.resume_after is None


@pytest.mark.parametrize("pushed", [["x"], ["x", "y"]])
def test_a_reader_learns_that_another_entry_has_the_number_of_its_last_one(world, db, pushed):
    async def replace():
        async with SimulatedClient(world.client()).transaction() as tx:
            tx.ltrim("k", 0, 0)
            tx.rpush("k", *pushed)

    run(world, db.rpush("k", "a", "b"))
    first, second = run(world, entries(db))
    waiting = Task(world, entries(db, timeout=30))
    finish(world, waiting, Task(world, replace(), 0.1))
    assert isinstance(waiting.error, EntriesRemoved)
    with pytest.raises(EntriesRemoved, match="replaced") as caught:
        values(world, db, after=second.id)
    assert values(world, db, after=caught.value.resume_after) == ["a", *pushed]
    assert values(world, db, after=first.id) == pushed


def test_a_waiting_reader_learns_that_its_log_has_expired(world, db):
    run(world, db.rpush("k", 0, offset=0, ttl=0.5))
    with pytest.raises(EntriesRemoved):
        values(world, db, timeout=30)
    with pytest.raises(InvalidArgument, match="offset 1 would leave a gap"):
        run(world, db.rpush("k", 1, offset=1))


def test_offsets_count_removed_items(world, db):
    assert run(world, db.rpush("k", 0, 1, 2, offset=0)) == 3
    run(world, db.ltrim("k", -1, -1))
    assert [run(world, db.rpush("k", *items, offset=items[0])) for items in ([0], [1, 2], [2, 3], [4])] == [0, 0, 2, 3]
    with pytest.raises(InvalidArgument, match="the next one is 5"):
        run(world, db.rpush("k", 6, offset=6))
    with pytest.raises(InvalidArgument, match="xx"):
        run(world, db.rpush("k", 5, offset=5, xx=True))
    assert values(world, db) == [2, 3, 4]


def test_offsets_continue_beyond_32_bits():
    engine, top = Engine(Footprint()), positions.OFFSETS
    old = LOAD_COLLECTION, b"k", LIST, (positions.position_of(top - 2), b"\1"), 0, 1
    engine.apply(1, (1, 0, 0, 0, 0, old))
    appends = [(logs.APPEND, b"k", (b"\2",), 0, offset) for offset in (top - 1, top, top - 1, top + 1)]
    assert [engine.apply(seq, (1, 0, 0, 0, 0, one)) for seq, one in enumerate(appends, 2)] == [2, 3, 0, 4]


def test_a_plain_push_of_an_old_log_keeps_its_effect():
    engine = Engine(Footprint())
    engine.apply(9, (1, 0, 0, 0, 0, lists.push_command(b"k", [b"\1"], is_right=True)))
    assert logs.entries_after(engine.keys, b"k", None, 0) == (0, 0, (b"\1",))


def test_inserted_items_are_no_entries(world, db):
    run(world, db.rpush("k", 0, 1, 2))
    for pivot in (0, 1):
        run(world, db.linsert("k", "AFTER", pivot, "between"))
    assert values(world, db) == [0, 1, 2]
    run(world, db.lpop("k"))
    assert values(world, db) == [1, 2]


def test_large_items_arrive_in_pages(world, db):
    items = [bytes([number]) * (limits.PAGE_BYTES_MAX // 2) for number in range(3)]
    run(world, db.rpush("k", *items))
    assert values(world, db) == items


def test_the_entries_before_an_unreadable_one_arrive(world, db):
    async def read():
        async for entry in db.follow("k", type=int):
            seen.append(entry.value)

    seen = []
    run(world, db.rpush("k", 1, 2, "three"))
    with pytest.raises(TypeMismatch):
        run(world, read())
    assert seen == [1, 2]


def test_bad_arguments_and_other_kinds_are_refused(world, db):
    for after in ("1", "a-b", "1-4294967296", "9999999999-0", "1-1\n", "1" * 10_000):
        with pytest.raises(InvalidArgument, match="after must be the id"):
            db.follow("k", after=after)
    with pytest.raises(TypeError):
        db.follow("k", after=3)
    reader = Task(world, entries(db, timeout=30, after=""))
    finish(world, reader, Task(world, db.set("k", 1), 0.1))
    assert isinstance(reader.error, WrongType)
