"""The rows of locks, watches, cached functions and transactions, and of what only the gateway and Django have."""

# ruff: noqa: E731

import pickle
import random
from collections.abc import Callable, Iterator
from functools import cache
from itertools import count
from typing import Any

from benchmarks.matrix.rows import VALUE, Row, Step, call, pipelined, with_wait

_numbers = count(10)


def patterns(large: int) -> Iterator[Row]:
    """Yield the rows of calls that consist of several commands."""

    def lock(db: Any) -> None:
        with db.lock("lock"):
            pass

    def lock_redis(redis: Any) -> None:
        with redis.lock("lock", timeout=30):
            if redis.is_replicated:
                redis.wait(2, 0)

    on_disk = call(lambda disk: disk.add("lock", None), lambda disk: disk.delete("lock"))  # as diskcache.Lock does
    yield Row("lock", call(lock), call(lock_redis), "sync gw", "after", on_disk)
    yield from _watched()
    yield _cached("hit", lambda: 7)
    yield _cached("miss", lambda: next(_numbers))
    yield from _transactions("2", [f"account:{n}" for n in range(2)])
    yield from _transactions("2-in-one-partition", [f"{{account}}:{n}" for n in range(2)])
    yield from _transactions("500", [f"account:{n}" for n in range(500)])
    yield Row("cluster+counters", call(lambda db: db.cluster(), lambda db: db.counters()), call(lambda r: r.info()))


def _watched() -> Iterator[Row]:
    @cache
    def changes(db: Any) -> Any:
        return db.watch("watched")

    @cache
    def events(redis: Any) -> Any:
        redis.config_set("notify-keyspace-events", "K$")
        listener = redis.pubsub()
        listener.subscribe("__keyspace@0__:watched")
        listener.get_message(timeout=5)  # the confirmation
        return listener

    put: Step = lambda client: client.set("watched", next(_numbers))
    get: Step = lambda redis: redis.get("watched")
    theirs = call(with_wait(put), lambda redis: events(redis).get_message(timeout=5), get, fill=events)
    yield Row("set+watch", call(put, lambda db: next(changes(db))), theirs)
    yield Row("set+watch_any", call(put, lambda db: db.watch_any({"watched": None})), theirs)


def _price(item: int) -> dict[str, int]:
    return {"item": item, "price": 3}


def _cached(title: str, next_item: Callable[[], int]) -> Row:
    def by_hand(redis: Any) -> Any:
        key = f"price:{(item := next_item())}"
        if found := redis.get(key):
            return pickle.loads(found)  # noqa: S301
        return with_wait(lambda pipeline: pipeline.set(key, pickle.dumps(_price(item)), ex=600))(redis)

    cached = cache(lambda db: db.cached(ttl=600, name=title)(_price))
    memoized = cache(lambda disk: disk.memoize(expire=600)(_price))
    ours, on_disk = call(lambda db: cached(db)(next_item())), call(lambda disk: memoized(disk)(next_item()))
    return Row(f"cached-{title}", ours, call(by_hand), disk=on_disk)


def _transactions(label: str, keys: list[str]) -> Iterator[Row]:
    def increment(tx: Any) -> None:
        for key in keys:
            tx.incr(key)

    def blind(db: Any) -> None:
        with db.transaction() as tx:
            increment(tx)

    def reading(tx: Any) -> None:
        found = tx.get_many(keys)
        for key in keys:
            tx.set(key, found.get(key, 0) + 1)

    def watching(pipeline: Any) -> None:
        found = pipeline.mget(keys)
        pipeline.multi()
        for key, value in zip(keys, found, strict=True):
            pipeline.set(key, int(value or 0) + 1)

    yield Row(f"transaction-{label}", call(blind), call(pipelined(increment, transaction=True)), "sync gw", "after")
    theirs = call(lambda redis: redis.transaction(watching, *keys))
    yield Row(f"transact-reading-{label}", call(lambda db: db.transact(reading)), theirs, "sync gw", "after")


_SCRIPTS = {
    "read": "return redis.call('get', KEYS[1])",
    "rate-limit": "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 60) end return n",
    "100-calls": "for n = 1, 100 do redis.call('hincrby', KEYS[1], 'f' .. n, 1) end return 1",
}
_READ_EACH = "local found = {} for n, key in ipairs(KEYS) do found[n] = redis.call('get', key) end return found"


def gateway(large: int) -> Iterator[Row]:
    """Yield the rows of pipelines, scripts and consumer groups."""

    def mixed(pipeline: Any) -> None:
        pipeline.incr("hits").expire("hits", 60).hset("h", "a", 1).zadd("z", {"a": random.random()}).get("key1")

    yield Row("ping", None, call(lambda redis: redis.ping()), "gw")
    for size in (10, 1_000):
        yield from _pipelines([f"key{n}" for n in range(size)])
    yield Row("pipeline-mixed-5", None, call(pipelined(mixed)), "gw", "after")
    yield Row("multi-mixed-5", None, call(pipelined(mixed, transaction=True)), "gw", "after")
    for name, script in _SCRIPTS.items():
        yield Row(f"lua-{name}", None, call(_running([name], script)), "gw", "after")
    yield _consumer_group()
    yield Row("lua-read-10-keys", None, call(_running([f"key{n}" for n in range(10)], _READ_EACH)), "gw", "after")


def _pipelines(keys: list[str]) -> Iterator[Row]:
    def each(command: Callable[[Any, str], object]) -> Step:
        return pipelined(lambda pipeline: [command(pipeline, key) for key in keys])

    put = each(lambda pipeline, key: pipeline.set(key, VALUE))
    put_hashes = each(lambda pipeline, key: pipeline.hset(f"hash:{key}", mapping={"name": "Ada", "city": "London"}))
    get_hashes = each(lambda pipeline, key: pipeline.hgetall(f"hash:{key}"))
    yield Row(f"pipeline-set-{len(keys)}", None, call(put), "gw", "after")
    yield Row(f"pipeline-get-{len(keys)}", None, call(each(lambda pipeline, key: pipeline.get(key)), fill=put), "gw")
    yield Row(f"pipeline-hgetall-{len(keys)}", None, call(get_hashes, fill=put_hashes), "gw")


def _consumer_group() -> Row:
    def fill(redis: Any) -> None:
        redis.xgroup_create("events", "workers", mkstream=True)
        pipelined(lambda pipeline: [pipeline.xadd("events", {"body": VALUE}) for _ in range(5_000)])(redis)

    def consume(redis: Any) -> None:
        while not (streams := redis.xreadgroup("workers", "one", {"events": ">"}, count=100)):
            redis.xgroup_setid("events", "workers", 0)
        ((_, entries),) = streams
        redis.xack("events", "workers", *[entry_id for entry_id, _ in entries])

    return Row("xreadgroup+xack-100", None, call(consume, fill=fill), "gw", "after")


def _running(keys: list[str], script: str) -> Step:
    registered = cache(lambda redis: redis.register_script(script))
    return lambda redis: registered(redis)(keys)


def django(large: int) -> Iterator[Row]:
    """Yield the rows of Django's cache."""
    page, data = {"html": "x" * 10_000}, {f"k{n}": VALUE for n in range(100)}
    put: Step = lambda backend: backend.set("page", page)
    put_many: Step = lambda backend: backend.set_many(data)
    calls = {
        "get": call(lambda backend: backend.get("page"), fill=put),
        "get-miss": call(lambda backend: backend.get("nothing")),
        "set": call(put),
        "incr": call(lambda backend: backend.incr("n"), fill=lambda backend: backend.set("n", 1)),
        "get_many-10": call(lambda backend: backend.get_many(list(data)[:10]), fill=put_many),
        "get_many-100": call(lambda backend: backend.get_many(data), fill=put_many),
        "set_many-100": call(put_many),
    }
    return (Row(title, each, each, "django") for title, each in calls.items())
