"""The load of the soak test: all kinds of data come and go, while their amount stays the same.

Most names are used once, so whatever a node or a client keeps for a name is a leak. Such data has a time to live, also
if the load deletes it, because a call can fail during a restart. The data with fixed names lives for the whole run, and
only its members change.
"""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import gimmal
from gimmal.store.queues.group import FINISHED_MAX
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S

TTL_S = 5.0
_LASTING = 4  # collections and queues of each kind, so that each node leads some
_SHARDS = 2  # of each of these queues
_JOB_SETTINGS: dict[str, Any] = {"shards": _SHARDS, "max_attempts": 1, "backoff": 0.1}
_MEMBERS = 100  # in each of those collections
_LARGE_BYTES = 128 * 1024  # four in each round fill the log, so that nodes rewrite it every 90 s
_BATCH = 20
_FILL_BATCH = 500
_FILL_COUNT = FINISHED_MAX * 12 // 10  # a full dict is resized once more, after a tenth of its entries were replaced


class Churn:
    """One client that stays connected. `activities` has what it does in each round, by name."""

    def __init__(self, cluster: LocalCluster, seed: int, *, fills_records: bool) -> None:
        self._cluster = cluster
        self._rng = Random(seed)
        self._db = db = cluster.connect()
        self._jobs = [db.queue(f"jobs:{n}", **_JOB_SETTINGS) for n in range(_LASTING)]
        if fills_records:
            asyncio.run(_fill_redelivery_records(cluster, [queue.name for queue in self._jobs]))
        self._consumers = [queue.start_consumer(None, _handle) for queue in self._jobs]
        self._events = db.queue("events", retention=TTL_S, log_only=True)
        self._jobs[0].schedule("tick", "good", every=1)
        self._subscription = db.subscribe("news.*", lambda message: None, pattern=True)
        self._square = db.cached(ttl=TTL_S, name="square")(_square)
        self.activities: dict[str, Callable[[int], None]] = {
            "keys": self._use_keys,
            "collections": self._use_collections,
            "lists": self._use_lists,
            "queues": self._use_queues,
            "transactions": self._use_transactions,
            "channels": self._use_channels,
            "new clients": self._use_new_client,
        }

    def _use_keys(self, number: int) -> None:
        db = self._db
        values: dict[str, bytes] = {f"key:{number}:{n}": self._rng.randbytes(200) for n in range(_BATCH)}
        values |= {f"large:{number}:{n}": self._rng.randbytes(_LARGE_BYTES) for n in range(4)}
        db.set_many(values, ttl=TTL_S)
        db.get_many(list(values)[:_BATCH])
        db.delete_many(list(values)[::2])
        db.incr(f"counter:{number % _LASTING}", ttl=3_600)
        db.get(f"key:{number}:1", max_age=TTL_S)
        with db.lock(f"lock:{number}", lease=TTL_S):
            self._square(number)
        next(iter(db.scan(f"key:{number}:")), None)  # abandons the scan

    def _use_collections(self, number: int) -> None:
        db, name = self._db, number % _LASTING
        members = [f"{number}:{n}" for n in range(_BATCH)]
        db.zadd(f"ranking:{name}", dict.fromkeys(members, number))
        db.zremrangebyrank(f"ranking:{name}", 0, -_MEMBERS - 1)
        db.hset(f"hash:{name}", mapping=dict.fromkeys(members, number))
        db.hdel(f"hash:{name}", *(field for field in db.hgetall(f"hash:{name}") if field != members[0]))
        db.sadd(f"set:{number}", *members, ttl=TTL_S)
        db.smembers(f"set:{number}")

    def _use_lists(self, number: int) -> None:
        db, lasting = self._db, f"list:{number % _LASTING}"
        db.rpush(lasting, *range(_BATCH))
        db.ltrim(lasting, -_MEMBERS, -1)
        db.lpush(f"brief list:{number}", *range(_BATCH), ttl=TTL_S)
        db.blpop([f"no list:{number}", f"brief list:{number}"], timeout=1)
        db.blpop([f"no list:{number}"], timeout=0.01)

    def _use_queues(self, number: int) -> None:
        jobs = self._jobs[number % _LASTING]
        jobs.produce_many(["good"] * _BATCH + ["bad"], priority=self._rng.randrange(3))
        jobs.produce("good", delay=0.5, group_key=f"group:{number}", dedup_id=f"id:{number}")
        jobs.produce("good", expires=0.001)
        jobs.purge_dead_letters()
        self._events.produce_many(range(_BATCH))
        brief = self._db.queue(f"brief queue:{number}", shards=1, idle_ttl=TTL_S)
        brief.produce(number)
        if message := brief.consume(timeout=1):
            brief.ack(message)
        if number % 2:
            brief.delete()

    def _use_transactions(self, number: int) -> None:
        def transfer(transaction: gimmal.Transaction) -> None:
            source, target = (f"account:{n}" for n in self._rng.sample(range(_MEMBERS), 2))
            transaction.set(source, transaction.get(source, 0) - 1)
            transaction.incr(target)
            transaction.rpush(f"receipt:{number}", source, target, ttl=TTL_S)
            transaction.produce(self._jobs[number % _LASTING], "good")

        self._db.transact(transfer)

    def _use_channels(self, number: int) -> None:
        with self._db.subscribe(f"news.{number}") as subscription:
            self._db.publish_many(f"news.{number}", range(_BATCH))
            subscription.get(timeout=1)

    def _use_new_client(self, number: int) -> None:
        """Connect, and leave with a watch, a subscription and a message that is not acknowledged."""
        with self._cluster.connect() as db:
            db.set(f"visitor:{number}", number, ttl=TTL_S)
            next(db.watch(f"visitor:{number}"))
            db.subscribe(f"visitor.{number}")
            db.queue(f"jobs:{number % _LASTING}").consume(timeout=0)

    def delete_lasting_data(self) -> None:
        """Stop the consumers, and delete all that would not expire within `TTL_S`."""
        for consumer in self._consumers:
            consumer.stop()
        self._subscription.unsubscribe()
        for queue in (*self._jobs, self._events):
            queue.delete()
        for prefix in ("counter:", "ranking:", "hash:", "list:", "account:"):
            self._db.delete_prefix(prefix)

    def close(self) -> None:
        self._db.close()


async def _fill_redelivery_records(cluster: LocalCluster, names: list[str]) -> None:
    """Let each shard of these queues deliver more than `FINISHED_MAX` messages twice.

    A shard remembers that many redelivered messages, to refuse late acknowledgements. The load would need many hours to
    reach this bound, and until then the memory would grow as if it leaked. The batches are small, because a leak could
    hide in the memory that large ones leave free.
    """
    async with cluster.connect_async(timeout=PATIENCE_S) as db:
        for queue in (db.queue(name, **_JOB_SETTINGS) for name in names):
            for _ in range(_SHARDS * _FILL_COUNT // _FILL_BATCH):
                await queue.produce_many(["good"] * _FILL_BATCH)
                await asyncio.gather(*map(queue.release, await _consume_batch(queue)))
                await queue.ack_many(await _consume_batch(queue))


async def _consume_batch(queue: gimmal.AsyncQueue[Any]) -> list[gimmal.Message[Any]]:
    batch: list[gimmal.Message[Any]] = []
    while len(batch) < _FILL_BATCH:
        messages = await queue.consume_many(_FILL_BATCH, timeout=PATIENCE_S)
        assert messages, f"{_FILL_BATCH - len(batch)} messages of {queue.name} were not delivered"
        batch += messages
    return batch


def _handle(payload: str) -> None:
    if payload == "bad":
        raise ValueError("this message becomes a dead letter")


def _square(number: int) -> int:
    return number * number
