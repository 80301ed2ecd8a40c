"""The rows for the limits of keys and values."""

import asyncio

from benchmarks.limits.trial import TAG, Row, Trial, padded, value_of
from gimmal import AsyncClient
from gimmal.errors import Conflict, InvalidArgument, TooLarge
from gimmal.wire import limits

TTL_MAX_S = limits.TTL_MS_MAX // 1000
LARGE_COUNT = 16
"""Items of a maximum size that a row sends at once. Together they exceed what a node keeps for one client."""

_LOCK_NAME_BYTES_MAX = 1_019


async def keys_of_a_call(trial: Trial) -> None:
    """Keys of one call in a partition, with the longest names and `ttl`, and all data that `set_many` allows."""
    db = trial.db
    keys = [padded(number, limits.KEY_BYTES_MAX) for number in range(limits.OPERATIONS_MAX)]
    value = value_of(limits.SET_MANY_BYTES_MAX // len(keys) - limits.KEY_BYTES_MAX)
    mapping = dict.fromkeys(keys, value)
    await db.set_many(mapping, TTL_MAX_S)
    with trial.exceeding(TooLarge):  # the keys have one hash tag
        await db.set_many(mapping | {keys[0]: value + b"."}, TTL_MAX_S)
    assert await db.get_many([*keys, TAG]) == mapping
    with trial.exceeding(InvalidArgument):
        await db.set(keys[0] + ".", 0)
    with trial.exceeding(InvalidArgument):
        await db.set(TAG, 0, ttl=TTL_MAX_S + 1)
    await trial.fail_over()
    assert await db.get_many(keys) == mapping
    trial.begin("release")
    assert await db.delete_many(keys) == len(keys)


async def atomic_calls(trial: Trial) -> None:
    """Keys with one hash tag in a call, and members in a write or a read."""
    db, mapping = trial.db, {f"{TAG}{number}": number for number in range(limits.ATOMIC_MAX)}
    await db.set_many(mapping, TTL_MAX_S)
    await db.zadd(TAG, mapping)
    with trial.exceeding(TooLarge):
        await db.delete_many([*mapping, TAG])
    with trial.exceeding(InvalidArgument):
        await db.zrem(TAG, *mapping, TAG)
    await trial.fail_over()
    assert await db.get_many(mapping) == mapping
    trial.begin("release")
    assert await db.delete_many(mapping) == await db.zrem(TAG, *mapping) == len(mapping)


async def value_size(trial: Trial) -> None:
    """Size of a value."""
    db, value = trial.db, value_of(limits.VALUE_BYTES_MAX)
    keys = [f"{TAG}{number}" for number in range(LARGE_COUNT)]
    await asyncio.gather(*(db.set(key, value) for key in keys))
    with trial.exceeding(TooLarge):
        await db.set(TAG, value + b".")
    await trial.fail_over()
    assert await asyncio.gather(*map(db.get, keys)) == [value] * len(keys)
    trial.begin("release")
    assert await db.delete_many(keys) == len(keys)


async def value_entries(trial: Trial) -> None:
    """Entries in the lists of a value, and in a dict whose keys are numbers."""
    db = trial.db
    items, numbered = list(range(limits.VALUE_ITEMS_MAX)), dict.fromkeys(range(limits.INTEGER_KEYS_MAX))
    mapping = {f"{TAG}list": items, f"{TAG}dict": numbered}
    await db.set_many(mapping)
    for larger in ([*items, 0], numbered | {-1: None}):
        with trial.exceeding(TooLarge):
            await db.set(TAG, larger)
    await trial.fail_over()
    assert await db.get_many(mapping) == mapping
    trial.begin("release")
    assert await db.delete_many(mapping) == len(mapping)


async def member_size(trial: Trial) -> None:
    """Size of a member, of the name of a field, and of a field with its value."""
    db = trial.db
    names = [padded(number, limits.MEMBER_BYTES_MAX) for number in range(LARGE_COUNT // 4)]
    value = value_of(limits.FIELD_AND_VALUE_BYTES_MAX - limits.MEMBER_BYTES_MAX)
    keys = plain, ranked, fields = f"{TAG}set", f"{TAG}sorted", f"{TAG}hash"
    for name in names:
        await asyncio.gather(db.sadd(plain, name), db.zadd(ranked, {name: 1}), db.hset(fields, name, value))
    with trial.exceeding(InvalidArgument):
        await db.sadd(plain, names[0] + ".")
    with trial.exceeding(TooLarge):
        await db.hset(fields, names[0], value + b".")
    await trial.fail_over()
    assert await db.smembers(plain) == set(names)
    assert await db.zrange(ranked, 0, -1) == names
    assert await db.hgetall(fields) == dict.fromkeys(names, value)
    trial.begin("release")
    assert await db.delete_many(keys) == len(keys)


async def _create_sorted_sets(db: AsyncClient, keys: list[str]) -> None:
    async with db.transaction() as tx:
        for key in keys:
            tx.zadd(key, {"member": 1}, ttl=3_600)


async def _largest_transaction(trial: Trial, prefix: str) -> None:
    db = trial.db
    keys = [f"{prefix}{number}" for number in range(limits.TRANSACTION_STEPS_MAX)]
    slowest = keys[: limits.TRANSACTION_BYTES_MAX // limits.COLLECTION_WRITE_BYTES_MIN]
    await _create_sorted_sets(db, slowest)
    with trial.exceeding(TooLarge):
        await _create_sorted_sets(db, [*slowest, prefix])
    await trial.settle()
    async with db.transaction() as tx:
        for key in keys:
            tx.set(key, 0, ttl=3_600)
        with trial.exceeding(TooLarge):
            tx.set(prefix, 0)
        trial.begin("reach")
    await trial.settle()
    await trial.fail_over()
    assert await db.count(prefix) == len(keys)
    trial.begin("release")
    async with db.transaction() as tx:
        for key in keys:
            tx.delete(key)
    assert await db.count(prefix) == 0


async def transaction(trial: Trial) -> None:
    """Size of a transaction in one partition: first with the slowest steps, then with the most steps."""
    await _largest_transaction(trial, f"{TAG}step:")


async def wide_transaction(trial: Trial) -> None:
    """The same transactions over all partitions."""
    await _largest_transaction(trial, "step:")


async def _read_beside_a_writer(db: AsyncClient, key: str) -> int:
    """Return how many fields a read of a whole hash finds, while one of them changes all the time."""
    reading = asyncio.create_task(db.hgetall(key))
    while not reading.done():
        await db.hincrby(key, "0")
    return len(reading.result())


async def collection_read(trial: Trial) -> None:
    """Members of a collection that are read at once while others write to it."""
    db = trial.db
    for first in range(0, limits.SNAPSHOT_MEMBERS_MAX, limits.MEMBERS_MAX):
        await db.hset(TAG, mapping={str(first + number): 0 for number in range(limits.MEMBERS_MAX)})
    assert await _read_beside_a_writer(db, TAG) == limits.SNAPSHOT_MEMBERS_MAX
    await db.hset(TAG, "further", 0)
    with trial.exceeding(Conflict):
        await _read_beside_a_writer(db, TAG)
    await db.hdel(TAG, "further")
    found, _ = await asyncio.gather(_read_beside_a_writer(db, TAG), trial.fail_over())
    assert found == limits.SNAPSHOT_MEMBERS_MAX
    trial.begin("release")
    assert await db.delete(TAG)


async def list_removal(trial: Trial) -> None:
    """List items that are removed atomically. Outside a transaction, a hundred times as many go in one call."""
    db, length = trial.db, 100 * limits.REMOVAL_WORK_MAX
    for _ in range(length // limits.MEMBERS_MAX):
        await db.rpush(TAG, *["item"] * limits.MEMBERS_MAX)
    async with db.transaction() as tx:
        tx.ltrim(TAG, limits.REMOVAL_WORK_MAX - 1, -1)
    with trial.exceeding(TooLarge):
        async with db.transaction() as tx:
            tx.ltrim(TAG, limits.REMOVAL_WORK_MAX, -1)
    await trial.fail_over()
    trial.begin("release")
    assert await db.lrem(TAG, 0, "item") == length - (limits.REMOVAL_WORK_MAX - 1)


async def locks(trial: Trial) -> None:
    """Name and lease of a lock, for a thousand locks."""
    db = trial.db
    held = [db.lock(padded(number, _LOCK_NAME_BYTES_MAX), lease=TTL_MAX_S) for number in range(1_000)]
    for lock in held:
        assert await lock.acquire()
    with trial.exceeding(InvalidArgument):
        await db.lock(padded(0, _LOCK_NAME_BYTES_MAX + 1)).acquire()
    with trial.exceeding(InvalidArgument):
        await db.lock(TAG, lease=TTL_MAX_S + 1).acquire()
    await trial.fail_over()
    trial.begin("release")
    await asyncio.gather(*(lock.release() for lock in held))


ROWS: list[Row] = [
    keys_of_a_call,
    atomic_calls,
    value_size,
    value_entries,
    member_size,
    transaction,
    wide_transaction,
    collection_read,
    list_removal,
    locks,
]
