"""The rows of values, objects, many keys and prefixes."""

# ruff: noqa: E731

import os
import pickle
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any

import msgpack
import pydantic

from benchmarks.matrix.rows import VALUE, Row, Step, batches, call

EVERYWHERE = "sync aio gw"


def values(large: int) -> Iterator[Row]:
    """Yield the rows of one key."""
    for label, size in {"100B": 100, "10KB": 10**4, "100KB": 10**5, "1MB": 10**6, "8MB": 8 * 10**6}.items():
        yield from _of_size(label, os.urandom(size))
    fill: Step = lambda db: db.set("k", VALUE)
    for title, read in dict[str, Step](exists=lambda db: db.exists("k"), ttl=lambda db: db.ttl("k")).items():
        yield Row(title, call(read, fill=fill), call(read, fill=fill))
    yield Row("type", kind := call(lambda db: db.type("k"), fill=fill), kind)
    yield Row("get_versioned", call(lambda db: db.get_versioned("k"), fill=fill), call(lambda r: r.get("k"), fill=fill))
    writes: dict[str, tuple[Step, ...]] = {
        "incr+decr": (lambda db: db.incr("n"), lambda db: db.decr("n")),
        "expire+persist": (lambda db: db.expire("k", 600), lambda db: db.persist("k")),
        "set+delete": (lambda db: db.set("gone", VALUE), lambda db: db.delete("gone")),
    }
    for title, steps in writes.items():
        yield Row(title, both := call(*steps, fill=fill), both, wait="with")
    yield Row("set+pop", call(fill, lambda db: db.pop("k")), call(fill, lambda r: r.getdel("k")), wait="with")
    yield Row("ping", ping := call(lambda db: db.ping()), ping)
    yield Row("ephemeral+ephemerals", call(_list_own_presence))
    yield Row("mark_as_cache+is_cache", call(lambda db: db.mark_as_cache("k"), lambda db: db.is_cache("k"), fill=fill))


def _list_own_presence(db: Any) -> None:
    with db.ephemeral("room:7:ada", VALUE):
        db.ephemerals("room:7:")


def _of_size(label: str, value: bytes) -> Iterator[Row]:
    put: Step = lambda db: db.set(label, value)
    write, read = call(put), call(lambda db: db.get(label), fill=put)
    yield Row(f"set-{label}", write, write, EVERYWHERE, "with", disk=write)
    yield Row(f"get-{label}", read, read, EVERYWHERE, disk=read)


@dataclass
class Line:
    """An item of an order."""

    sku: str
    count: int
    price: float
    tags: list[str]


@dataclass
class Order:
    """A typical object."""

    id: int
    customer: str
    lines: list[Line]


class LineModel(pydantic.BaseModel):
    """`Line` as a model."""

    sku: str
    count: int
    price: float
    tags: list[str]


class OrderModel(pydantic.BaseModel):
    """`Order` as a model."""

    id: int
    customer: str
    lines: list[LineModel]


def structured(large: int) -> Iterator[Row]:
    """Yield the rows of containers and objects. The peer uses msgpack, pickle for dates, and pydantic's JSON."""
    for count in (3, 1_000):
        lines = [{"sku": f"sku-{n}", "count": n, "price": n * 1.5, "tags": ["a", "bc"]} for n in range(count)]
        order = {"id": 7, "customer": "Ada", "lines": lines}
        dated = [line | {"at": datetime.now(UTC), "id": uuid.uuid4()} for line in lines]
        yield from _of_value(f"dict-{count}", order, Any, msgpack.packb, msgpack.unpackb)
        yield from _of_value(f"dates-{count}", dated, Any, pickle.dumps, pickle.loads)
        for label, kind in {"dataclass": Order, "pydantic": OrderModel}.items():
            adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(kind)
            value = adapter.validate_python(order)
            yield from _of_value(f"{label}-{count}", value, kind, adapter.dump_json, adapter.validate_json)


def _of_value(key: str, value: object, kind: object, dumps: Step, loads: Step) -> Iterator[Row]:
    put: Step = lambda db: db.set(key, value)
    put_bytes: Step = lambda redis: redis.set(key, dumps(value))
    is_local = isinstance(value, dict)
    yield Row(f"set-{key}", call(put), call(put_bytes), wait="with", disk=call(put) if is_local else None)
    yield Row(
        f"get-{key}",
        call(lambda db: db.get(key, type=kind), fill=put),
        call(lambda redis: loads(redis.get(key)), fill=put_bytes),
        disk=call(lambda disk: disk.get(key), fill=put) if is_local else None,
    )


def many(large: int) -> Iterator[Row]:
    """Yield the rows of calls with many keys."""
    for count in (10, 1_000, large // 10):
        yield from _of_keys({f"many{count}:{n}": VALUE for n in range(count)})
    tagged = {f"{{tag}}:{n}": VALUE for n in range(10)}
    ours, theirs = call(lambda db: db.set_many(tagged)), call(lambda redis: redis.mset(tagged))
    yield Row("set_many-10-in-one-partition", ours, theirs, wait="with")


def _of_keys(data: Mapping[str, bytes]) -> Iterator[Row]:
    def put_on_disk(disk: Any) -> None:
        with disk.transact():
            for key, value in data.items():
                disk.set(key, value)

    keys, is_small = list(data), len(data) <= 1_000
    put: Step = lambda db: db.set_many(data)
    mset: Step = lambda redis: redis.mset(data)
    through = EVERYWHERE if is_small else "sync"
    yield Row(f"set_many-{len(keys)}", call(put), call(mset), through, "with", call(put_on_disk) if is_small else None)
    yield Row(
        f"get_many-{len(keys)}",
        call(lambda db: db.get_many(keys), fill=put),
        call(lambda redis: redis.mget(keys), fill=mset),
        through,
        disk=call(lambda disk: map(disk.get, keys), fill=put_on_disk) if is_small else None,
    )
    ours, theirs = call(put, lambda db: db.delete_many(keys)), call(mset, lambda redis: redis.delete(*keys))
    yield Row(f"set_many+delete_many-{len(keys)}", ours, theirs, wait="with")


_RARE = {f"rare:{n}": VALUE for n in range(100)}


@cache  # a store runs each fill once
def filling(count: int, method: str) -> Step:
    """Return the step that writes so many keys `user:N`, and 100 keys `rare:N`, with a method of the client."""

    def fill(client: Any) -> None:
        for numbers in batches(range(count), 4_000):
            getattr(client, method)({f"user:{n}": VALUE for n in numbers})
        getattr(client, method)(_RARE)

    return fill


def prefixes(large: int) -> Iterator[Row]:
    """Yield the rows of calls that look at all keys."""
    matching: Step = lambda redis: redis.scan_iter("rare:*", count=10_000)
    for count in (large // 100, large // 10, large):
        ours: Callable[..., Any] = partial(call, fill=filling(count, "set_many"))
        theirs: Callable[..., Any] = partial(call, fill=filling(count, "mset"))
        through = "sync" if count == large else "sync gw"
        yield Row(f"scan-rare-{count}", ours(lambda db: db.scan("rare:")), theirs(matching), through)
        yield Row(f"scan-all-{count}", ours(lambda db: db.scan()), theirs(lambda r: r.scan_iter(count=10_000)), through)
        yield Row(f"count-rare-{count}", ours(lambda db: db.count("rare:")), theirs(matching))
        yield Row(f"count-all-{count}", ours(lambda db: db.count()), theirs(lambda redis: redis.dbsize()), through)
        if count == large // 100:
            yield Row(f"scan-default-count-{count}", None, theirs(lambda redis: redis.scan_iter("rare:*")), "gw")
        yield Row(
            f"delete_prefix-{count}",
            ours(lambda db: db.delete_prefix("rare:"), reset=lambda db: db.set_many(_RARE)),
            theirs(lambda redis: redis.delete(*matching(redis)), reset=lambda redis: redis.mset(_RARE)),
        )
