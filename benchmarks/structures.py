"""The suite about transactions, hashes and sorted sets."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from time import perf_counter
from typing import Any, NamedTuple

from benchmarks.connections import check_wait, connect_gimmal, connect_redis, redis_calls
from benchmarks.harness.metrics import SERVER_CPU, TIME
from benchmarks.harness.rows import Counted, Load, Row, Session, Suite, System, Target, WrongReplyError
from benchmarks.servers import Gimmal, RedisCluster, RedisServer, ReplicatedRedis
from gimmal.hashing import PARTITIONS_DEFAULT, key_slot, partition_of

NOTES = """\
gimmal has three replicas, and replies when all have a write. `redis` is a cluster with three replicas, and replies when
the master has it. It has no transaction across slots, so those rows have one master. `redis-single` has no replicas.
`redis-replicated` has two, and a WAIT for both follows each transaction.

A transaction reads a key, sets it, and increments two others. Redis does that with WATCH, GET, MULTI and EXEC. Each
`hset` and `zadd` adds a member to one of 100 keys."""

_COLLECTIONS = 100
_VALUE = bytes(100)


# -- transactions ----------------------------------------------------------------------------------------------------


class Counters(NamedTuple):
    """The calls of a blocking client. `raise_all` adds 1 to three keys in a transaction."""

    raise_all: Callable[[Sequence[str]], object]
    get: Callable[[str], Any]


def _raise_all(transaction: Any, keys: Sequence[str], value: Any) -> None:
    transaction.set(keys[0], int(value or 0) + 1)
    for key in keys[1:]:
        transaction.incr(key)


async def gimmal_counters(session: Session) -> Counters:
    """Connect gimmal."""
    db = await connect_gimmal(session)
    return Counters(lambda keys: db.transact(lambda tx: _raise_all(tx, keys, tx.get(keys[0]))), db.get)


async def redis_counters(session: Session, followers: int = 0) -> Counters:
    """Connect redis-py. Each transaction waits until so many replicas have it."""
    client = await connect_redis(session)

    def attempt(keys: Sequence[str], pipeline: Any) -> None:
        value = pipeline.get(keys[0])
        pipeline.multi()
        _raise_all(pipeline, keys, value)

    def raise_all(keys: Sequence[str]) -> None:
        client.transaction(partial(attempt, keys), keys[0])
        if followers:  # WAIT covers the writes of its connection, and the pool of a serial caller has only one
            check_wait(client.wait(followers, 0), followers)

    return Counters(raise_all, client.get)


@dataclass
class Transactions(Load):
    """One transaction after another, on 100 sets of three keys in turn. A set is in one partition, or in three."""

    partitions: int = 1

    async def open(self, session: Session) -> None:
        """Connect, and run a transaction on each set."""
        self.client: Counters = await session.connect()
        sets = ([f"{session.name}:{{{tag}.{index % self.partitions}}}{index}" for index in range(3)] for tag in count())
        spread = (keys for keys in sets if len(set(map(_partition, keys))) == self.partitions)
        self.sets = [next(spread) for _ in range(_COLLECTIONS)]
        for keys in self.sets:
            self.client.raise_all(keys)
        self.total = len(self.sets)

    async def run(self, seconds: float) -> int:
        """Run the transactions."""
        deadline, before = perf_counter() + seconds, self.total
        while perf_counter() < deadline:
            self.client.raise_all(self.sets[self.total % len(self.sets)])
            self.total += 1
        return self.total - before

    async def verify(self) -> None:
        """Check that each transaction has changed all its keys."""
        sums = [sum(int(self.client.get(key)) for key in column) for column in zip(*self.sets, strict=True)]
        if sums != [self.total] * 3:
            raise WrongReplyError("the counters", sums, self.total)


def _partition(key: str) -> int:
    return partition_of(key_slot(key.encode()), PARTITIONS_DEFAULT)


class Steps(Counted):
    """For each message of a queue: `incr`, `produce` to another queue, and `ack`. The consume is not timed."""

    count_min, count_max = 50, 500

    async def open(self, session: Session) -> None:
        """Connect. The variant of the system says whether the steps are one transaction."""
        self.db, self.name, self.total = await session.connect(), session.name, 0
        self.is_atomic = session.system.variant == "transaction"
        self.source, self.sink = self.db.queue(f"{self.name}-in"), self.db.queue(f"{self.name}-out")

    async def set_up(self, total: int) -> None:
        """Produce the messages, and consume them."""
        self.source.produce_many([_VALUE] * total)
        self.messages: list[Any] = []
        while len(self.messages) < total:
            self.messages += self.source.consume_many(total - len(self.messages))

    async def work(self, total: int) -> None:
        """Take the steps."""
        for message in self.messages:
            if self.is_atomic:
                with self.db.transaction() as tx:
                    tx.incr(self.name)
                    tx.produce(self.sink.name, _VALUE)
                    tx.ack(message)
            else:
                self.db.incr(self.name)
                self.sink.produce(_VALUE)
                self.source.ack(message)
        self.total += total

    async def verify(self) -> None:
        """Check the counter and both queues."""
        counts = [self.db.get(self.name), self.sink.stats()["pending"], self.source.stats()["completed"]]
        if counts != [self.total] * 3:
            raise WrongReplyError("the counter and the queues", counts, self.total)


# -- hashes and sorted sets -------------------------------------------------------------------------------------------


class Collections(NamedTuple):
    """The calls of a client. `add` takes key, member and a number, and returns how many members are new."""

    add: Callable[[str, str, int], Awaitable[int]]
    size: Callable[[str], Awaitable[int]]


async def connect_collections(session: Session, *, is_sorted: bool) -> Collections:
    """Connect gimmal or redis-py, whose calls have the same names."""
    is_gimmal = isinstance(session.system.deployment, Gimmal)
    client = await (connect_gimmal if is_gimmal else connect_redis)(session)
    calls = (
        (lambda key, member, number: client.zadd(key, {member: number * 7_919 % 100_000}), client.zcard)
        if is_sorted
        else (lambda key, member, number: client.hset(key, member, _VALUE), client.hlen)
    )
    return Collections(*(map(session.awaitable, calls) if is_gimmal else redis_calls(session, *calls)))


class Members(Load):
    """Adds new members, one after another in each task."""

    async def open(self, session: Session) -> None:
        """Connect, and create the collections."""
        self.client: Collections = await session.connect()
        self.keys, self.total = [f"{session.name}:{number}" for number in range(_COLLECTIONS)], 0
        for _ in self.keys:
            await self._add(deadline=0.0)

    async def run(self, seconds: float) -> int:
        """Add members."""
        deadline, before = perf_counter() + seconds, self.total
        await asyncio.gather(*(self._add(deadline) for _ in range(self.tasks or 1)))
        return self.total - before

    async def verify(self) -> None:
        """Count the members."""
        if (found := sum([await self.client.size(key) for key in self.keys])) != self.total:
            raise WrongReplyError("the number of members", found, self.total)

    async def _add(self, deadline: float) -> None:
        while True:
            number, self.total = self.total, self.total + 1
            if (added := await self.client.add(self.keys[number % len(self.keys)], f"m{number}", number)) != 1:
                raise WrongReplyError(f"member {number}", added, 1)
            if perf_counter() >= deadline:
                return


def _collections(*, is_sorted: bool) -> list[System]:
    connect = partial(connect_collections, is_sorted=is_sorted)
    return [System("gimmal", Gimmal(), connect), System("redis", RedisCluster(3), connect)]


COUNTERS = [
    System("gimmal", Gimmal(), gimmal_counters),
    System("redis-single", RedisServer(), redis_counters),
    System("redis-replicated", ReplicatedRedis(), partial(redis_counters, followers=2)),
]
STEPS = [System("gimmal", Gimmal(), connect_gimmal, variant) for variant in ("plain calls", "transaction")]
STEPS_TARGET = Target(2, "gimmal (plain calls)", "gimmal (transaction)")
HASHES, SORTED_SETS = _collections(is_sorted=False), _collections(is_sorted=True)

ROWS = (
    Row("transaction-1", "transaction on one partition", Transactions(), COUNTERS, metrics=[TIME]),
    Row("transaction-3", "transaction on three partitions", Transactions(partitions=3), COUNTERS, metrics=[TIME]),
    Row("transaction-steps", "incr + produce + ack, CPU us of the nodes", Steps(), STEPS, [STEPS_TARGET], [SERVER_CPU]),
    Row("hset", "serial hset", Members(), HASHES, metrics=[TIME]),
    Row("hset-200", "hset, 200 tasks", Members(tasks=200), HASHES),
    Row("zadd", "serial zadd", Members(), SORTED_SETS, metrics=[TIME]),
    Row("zadd-200", "zadd, 200 tasks", Members(tasks=200), SORTED_SETS),
)
SUITE = Suite("structures", ROWS, NOTES)
