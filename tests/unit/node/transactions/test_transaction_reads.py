"""What the reads of a transaction see and fetch, and which of its errors reach the caller."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from itertools import product
from random import Random
from typing import Any

import pytest

from gimmal import AsyncTransaction
from gimmal.errors import CommandError, Conflict, NotAnInteger, OperationTimeout, TooLarge, WrongType
from gimmal.store.transactions.read_versions import VALIDATE
from gimmal.wire import limits
from gimmal.wire.codec import encode
from gimmal.wire.messages import Message, Reply
from tests.harness.cluster.awaited import SimulatedClient, Task, finish, run
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import delaying, keys_in
from tests.unit.store.list_model import ListModel, list_calls


@pytest.fixture
def world() -> QueueWorld:
    return QueueWorld(table=three_replicas(4))


@pytest.fixture
def db(world: QueueWorld) -> SimulatedClient:
    return SimulatedClient(world.client())


def attempt(db: SimulatedClient, function: Callable[[AsyncTransaction], Awaitable[Any]]) -> Any:
    async def in_block() -> Any:
        async with db.transaction() as tx:
            return await function(tx)

    return run(db.client.world, in_block())


def test_a_member_of_a_set_that_is_empty_before_and_after_is_taken_once(db: SimulatedClient) -> None:
    async def take(tx: AsyncTransaction) -> None:
        assert not await tx.exists("unpaid")
        await db.sadd("unpaid", "invoice")
        for invoice in await tx.smembers("unpaid"):
            assert await db.srem("unpaid", invoice)
            tx.incr("paid")

    with pytest.raises(Conflict, match="'unpaid'"):
        attempt(db, take)


@pytest.mark.slow
@pytest.mark.parametrize("read", ["get", "exists", "ttl"])
def test_a_new_time_to_live_is_a_conflict_only_for_those_who_have_read_it(db: SimulatedClient, read: str) -> None:
    async def use(tx: AsyncTransaction) -> None:
        await db.set("trial", 1, ttl=60)
        await getattr(tx, read)("trial")
        await db.persist("trial")

    if read == "ttl":
        with pytest.raises(Conflict):
            attempt(db, use)
    else:
        attempt(db, use)


@pytest.mark.source_only
@pytest.mark.slow
@pytest.mark.parametrize("reads", [("ttl",), ("get", "check"), ("check", "get")], ids="-".join)
def test_a_key_that_is_read_is_one_step_with_its_strictest_check(
    db: SimulatedClient, monkeypatch: pytest.MonkeyPatch, reads: tuple[str, ...]
) -> None:
    async def use(tx: AsyncTransaction) -> None:
        await db.set("trial", 1, ttl=60)
        for read in reads:
            await getattr(tx, read)("trial")
        await db.persist("trial")

    monkeypatch.setattr(limits, "TRANSACTION_BYTES_MAX", limits.STEP_BYTES_MIN)
    with pytest.raises(Conflict):
        attempt(db, use)


def test_a_second_read_of_a_changed_key_is_a_conflict_at_once(db: SimulatedClient, world: QueueWorld) -> None:
    tx = run(world, db.transaction().__aenter__())
    assert run(world, tx.scard("k")) == 0
    run(world, db.sadd("k", "member"))
    with pytest.raises(Conflict, match="read 'k'"):
        run(world, tx.smembers("k"))


def test_a_read_of_too_many_keys_is_refused_before_it_is_sent(
    db: SimulatedClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TRANSACTION_BYTES_MAX", 2 * limits.STEP_BYTES_MIN)

    async def use(tx: AsyncTransaction) -> None:
        with pytest.raises(TooLarge):
            await tx.get_many(["a", "b", "c"])
        assert not db.client.requests_sent()

    attempt(db, use)


def test_fewer_writes_to_collections_fit_than_plain_ones(db: SimulatedClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TRANSACTION_BYTES_MAX", limits.COLLECTION_WRITE_BYTES_MIN + limits.STEP_BYTES_MIN)

    async def use(tx: AsyncTransaction) -> None:
        tx.zadd("{k}board", {"ada": 1})
        with pytest.raises(TooLarge):
            tx.rpush("{k}list", 1)
        tx.set("{k}plain", 1)

    attempt(db, use)


def test_a_write_to_a_collection_takes_no_more_room_in_a_group_commit_than_a_plain_one(db: SimulatedClient) -> None:
    async def use(tx: AsyncTransaction) -> None:
        tx.set("{k}plain", 1)
        plain_bytes = tx._view.buffer.size_bytes
        tx.rpush("{k}list", 1)
        assert tx._view.buffer.size_bytes == 2 * plain_bytes

    attempt(db, use)


def test_a_read_of_a_replaced_key_asks_no_node(db: SimulatedClient) -> None:
    async def use(tx: AsyncTransaction) -> None:
        tx.set("a", 1, ttl=5)
        tx.incr("a")
        tx.delete("b")
        tx.sadd("b", "x")
        assert (await tx.get("a"), await tx.ttl("a"), await tx.smembers("b")) == (2, 5, {"x"})
        assert not db.client.requests_sent()

    attempt(db, use)


@pytest.mark.slow
def test_reads_fetch_only_the_members_that_they_need(db: SimulatedClient, world: QueueWorld) -> None:
    run(world, db.zadd("z", {f"member {number}": number for number in range(1_000)}))
    reply_bytes = []

    def measure(address: str, message: Message) -> float:
        reply_bytes.append(len(encode(message)) if isinstance(message, Reply) else 0)
        return 0.001

    async def use(tx: AsyncTransaction) -> None:
        tx.zrem("z", "member 0")
        tx.zincrby("z", 499.5, "member 1")
        assert await tx.zrange("z", 498, 500) == ["member 500", "member 1", "member 501"]
        assert (await tx.zrank("z", "member 1"), await tx.zcard("z")) == (499, 999)

    world.fate = measure
    attempt(db, use)
    assert sum(reply_bytes) < 2_000, "all members take 20,000"


@pytest.mark.slow
def test_each_range_merges_the_own_writes(db: SimulatedClient, world: QueueWorld) -> None:
    run(world, db.zadd("z", dict(zip("abcdefgh", range(8), strict=True))))

    async def use(tx: AsyncTransaction) -> None:
        tx.zrem("z", "b", "g")
        tx.zadd("z", {"x": -1, "h": 2.5, "y": 4})
        for start, end, desc in product(range(8), range(8), (False, True)):
            assert (
                await tx.zrange("z", start, end, desc=desc) == list("fyedhcax" if desc else "xachdeyf")[start : end + 1]
            )

    attempt(db, use)


@pytest.mark.slow
def test_reads_fetch_only_the_items_that_they_need(db: SimulatedClient, world: QueueWorld) -> None:
    run(world, db.rpush("l", *[f"item {number}" for number in range(1_000)]))
    reply_bytes = []

    def measure(address: str, message: Message) -> float:
        reply_bytes.append(len(encode(message)) if isinstance(message, Reply) else 0)
        return 0.001

    async def use(tx: AsyncTransaction) -> None:
        tx.lrem("l", 0, "item 500")
        tx.linsert("l", "AFTER", "item 501", "new")
        assert (await tx.lpop("l"), await tx.llen("l"), await tx.lpos("l", "new")) == ("item 0", 999, 500)
        assert await tx.lrange("l", 498, 500) == ["item 499", "item 501", "new"]

    world.fate = measure
    attempt(db, use)
    assert sum(reply_bytes) < 2_000, "all items take 20,000"


@pytest.mark.slow
def test_reads_of_a_list_see_many_own_writes(
    db: SimulatedClient, world: QueueWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MEMBERS_MAX", 3)
    rng, model, items = Random(1), ListModel(), list[Any]()

    async def use(tx: AsyncTransaction) -> None:
        for _ in range(6):
            items.extend(new := rng.choices([1, 2, "text"], k=3))
            await db.rpush("l", *new)
        for _ in range(40):
            name, arguments, options = rng.choice(list_calls(rng, len(items) + 1, count_max=5))
            with suppress(CommandError):  # of the model; the step would fail the commit
                expected = getattr(model, name)(items, *arguments, **options)
                if (read := getattr(tx, name)("l", *arguments, **options)) is not None:
                    assert await read == expected, (name, arguments)
        assert await tx.lrange("l", 0, -1) == items

    for _ in range(8):
        attempt(db, use)
        assert run(world, db.lrange("l", 0, -1)) == items


def test_overlapping_pops_get_different_items(db: SimulatedClient, world: QueueWorld) -> None:
    run(world, db.rpush("l", 1, 2, 3))
    tx = run(world, db.transaction().__aenter__())
    finish(world, *(tasks := [Task(world, tx.lpop("l")) for _ in range(2)]))
    assert (sorted(task.result() for task in tasks), run(world, tx.lrange("l", 0, -1))) == ([1, 2], [3])


def test_the_removal_of_the_last_member_ends_the_key_and_its_time_to_live(db: SimulatedClient) -> None:
    async def use(tx: AsyncTransaction) -> None:
        await db.sadd("k", "a", "b", ttl=60)
        tx.srem("k", "a")
        assert await tx.ttl("k") > 0
        tx.srem("k", "b")
        tx.hset("k", "field", 1)
        assert (await tx.type("k"), await tx.ttl("k")) == ("hash", -1)

    attempt(db, use)


def test_overlapping_reads_apply_each_write_once(db: SimulatedClient, world: QueueWorld) -> None:
    run(world, db.hset("h", mapping={"a": 1, "b": 2}))
    tx = run(world, db.transaction().__aenter__())

    async def add_and_read(field: str) -> Any:
        tx.hincrby("h", field, 10)
        return await tx.hget("h", field)

    finish(world, *[Task(world, add_and_read(field), 0.002 * index) for index, field in enumerate("abacab")])
    assert run(world, tx.hgetall("h")) == {"a": 31, "b": 22, "c": 10}


def test_an_error_that_the_function_catches_is_a_read_too(db: SimulatedClient) -> None:
    async def use(tx: AsyncTransaction) -> None:
        await db.set("k", 1)
        with pytest.raises(WrongType):
            await tx.smembers("k")
        await db.delete("k")

    with pytest.raises(Conflict):
        attempt(db, use)


@pytest.mark.parametrize("is_outdated", [False, True])
@pytest.mark.parametrize("error", [KeyError, NotAnInteger])
def test_an_error_leaves_only_if_the_reads_are_still_right(
    db: SimulatedClient, world: QueueWorld, error: type[Exception], is_outdated: bool
) -> None:
    """The step that is refused is in a lower partition than the check, so the commit meets it first."""
    counter, index = keys_in(world, 0, 3)

    async def use(tx: AsyncTransaction) -> None:
        await db.set(counter, "text")
        await tx.get(index)
        if is_outdated:
            await db.set(index, 1)
        if error is KeyError:
            raise KeyError
        tx.incr(counter)

    with pytest.raises(Conflict if is_outdated else error):
        attempt(db, use)


@pytest.mark.slow
def test_an_error_does_not_leave_if_the_reads_cannot_be_checked(db: SimulatedClient, world: QueueWorld) -> None:
    async def use(tx: AsyncTransaction) -> None:
        await tx.get("k")
        world.fate = delaying(VALIDATE)
        raise KeyError

    with pytest.raises(OperationTimeout) as caught:
        attempt(db, use)
    assert (caught.value.maybe_applied, type(caught.value.__cause__)) == (False, KeyError)


def test_a_read_that_nobody_awaits_is_an_error(db: SimulatedClient, world: QueueWorld) -> None:
    forgotten = []

    async def use(tx: AsyncTransaction) -> None:
        forgotten.append(tx.check("seats"))
        tx.sadd("seats", "ada")

    with pytest.raises(TypeError, match=r"tx.check\(\) was not awaited"):
        attempt(db, use)
    forgotten[0].close()
    assert not run(world, db.exists("seats"))


def test_each_attempt_has_its_own_transaction(db: SimulatedClient) -> None:
    attempts: list[AsyncTransaction] = []

    async def use(tx: AsyncTransaction) -> None:
        attempts.append(tx)
        if len(attempts) == 1:
            raise Conflict("of one branch")

    run(db.client.world, db.transact(use))
    assert attempts[0] is not attempts[1]


def test_a_function_that_returns_a_coroutine_is_an_error(db: SimulatedClient) -> None:
    forgotten = asyncio.sleep(0)

    async def use(tx: AsyncTransaction) -> object:
        return forgotten

    with closing(forgotten), pytest.raises(TypeError, match="returned a coroutine"):
        run(db.client.world, db.transact(use))
