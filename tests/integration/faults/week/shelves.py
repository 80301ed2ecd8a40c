"""The writes that give the shop data in each form that a node stores, and a model of what they must leave.

A *shelf* is the keys below one prefix. Its function yields calls without end, and each of them is atomic. The word
before the last colon of a key is its kind. `warehouse.py` makes the calls.
"""

import hashlib
import itertools
import json
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, TypeAlias

from gimmal.client.collections.writes import NO_VALUE

Call: TypeAlias = tuple[Any, ...]
"""The name of a method of the client and of `Model`, followed by its arguments."""

LARGE = 3_000
"""The members of a large collection, which fill a dozen blocks or more. A long list has three times as many."""
BATCH = 500
CARTS = 400
PRICES = 1_500


class Model:
    """Does to Python objects what the calls of the same names do in the store."""

    def __init__(self) -> None:
        self.data: dict[str, Any] = {}

    def contents(self) -> dict[str, Any]:
        """Return the value of each key as `warehouse.read` does. A collection without members is no key."""
        return {key: _ORDER_BY_KIND[kind_of(key)](value) for key, value in self.data.items() if value}

    def set_many(self, values: dict[str, str]) -> None:
        self.data |= values

    def delete_many(self, keys: list[str]) -> None:
        for key in keys:
            self.data.pop(key, None)

    def hset(self, key: str, _field: None, _value: object, mapping: dict[str, int]) -> None:
        self.data.setdefault(key, {}).update(mapping)

    def hdel(self, key: str, *fields: str) -> None:
        for field in fields:
            self.data.get(key, {}).pop(field, None)

    def sadd(self, key: str, *members: str) -> None:
        self.data.setdefault(key, {}).update(dict.fromkeys(members))

    srem = hdel

    def zadd(self, key: str, mapping: dict[str, float]) -> None:
        self.data.setdefault(key, {}).update(mapping)

    def zremrangebyscore(self, key: str, low: float, high: float) -> None:
        self.hdel(key, *(member for member, score in self.data.get(key, {}).items() if low <= score <= high))

    def zremrangebyrank(self, key: str, low: int, high: int) -> None:
        self.hdel(key, *(member for member, _ in _by_score(self.data.get(key, {}))[low : high + 1]))

    def rpush(self, key: str, *items: str) -> None:
        self.data.setdefault(key, []).extend(items)

    def ltrim(self, key: str, start: int, end: int) -> None:
        self.data[key] = self.data.get(key, [])[start : end + 1]

    def lset(self, key: str, index: int, item: str) -> None:
        self.data[key][index] = item

    def linsert(self, key: str, _before: str, pivot: str, item: str) -> None:
        self.data[key].insert(self.data[key].index(pivot), item)

    def lrem(self, key: str, _all: int, item: str) -> None:
        self.data[key] = [one for one in self.data[key] if one != item]


def first_calls(prefix: str) -> int:
    """Return how many calls fill a shelf."""
    return CARTS if CALLS_BY_SHELF[prefix] is _carts else 20


def kind_of(key: str) -> str:
    return key.split(":")[-2]


def digest_of(contents: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(contents, sort_keys=True).encode()).hexdigest()[:16]


def _by_score(scores: dict[str, float]) -> list[tuple[str, float]]:
    return sorted(scores.items(), key=lambda pair: pair[::-1])


_ORDER_BY_KIND: dict[str, Callable[[Any], Any]] = {
    "value": str,
    "hash": dict,
    "set": sorted,
    "zset": _by_score,
    "list": list,
}


def _ranking(prefix: str, rng: Random, model: Model) -> Iterator[Call]:
    """One large sorted set, which loses ranges of several blocks. Many scores are equal."""
    key = f"{prefix}zset:0"
    while True:
        while len(model.data.get(key, ())) < LARGE:
            yield "zadd", key, {f"item-{rng.randrange(3 * LARGE)}": float(rng.randrange(1_000)) for _ in range(BATCH)}
        score, rank = rng.randrange(1_000), rng.randrange(LARGE // 2)
        yield "zremrangebyscore", key, score, score + rng.randrange(100)
        yield "zremrangebyrank", key, rank, rank + rng.randrange(900)


def _stock(prefix: str, rng: Random, model: Model) -> Iterator[Call]:
    """One large hash, which loses neighbouring fields."""
    key = f"{prefix}hash:0"
    while True:
        while len(model.data.get(key, ())) < LARGE:
            yield "hset", key, None, NO_VALUE, {f"{rng.randrange(2 * LARGE)}": rng.randrange(99) for _ in range(BATCH)}
        first = rng.randrange(LARGE)
        yield "hdel", key, *sorted(model.data[key])[first : first + rng.randint(1, 900)]


def _ledger(prefix: str, rng: Random, model: Model) -> Iterator[Call]:
    """One long list, which is changed in its middle and trimmed at both ends. Some items are too long for a page."""
    key = f"{prefix}list:0"
    items = (f"{number}".ljust(300 if number % 100 == 0 else 0) for number in itertools.count())
    while True:
        while len(model.data.get(key, ())) < 3 * LARGE:
            yield "rpush", key, *itertools.islice(items, BATCH)
        yield "lset", key, rng.randrange(3 * LARGE), next(items)
        yield "linsert", key, "BEFORE", rng.choice(model.data[key]), next(items)
        yield "lrem", key, 0, rng.choice(model.data[key])
        yield "ltrim", key, rng.randrange(900), len(model.data[key]) - rng.randrange(300)


def _carts(prefix: str, rng: Random, model: Model) -> Iterator[Call]:
    """Small collections of each kind. So many are packed between their uses, and a few grow too large for that."""
    for number in itertools.chain(range(CARTS), iter(lambda: rng.randrange(CARTS), None)):
        kind = ("hash", "set", "zset", "list")[number % 4]
        key = f"{prefix}{kind}:{number}"
        members = [f"item-{one}" for one in rng.sample(range(100), 80 if rng.random() < 0.05 else rng.randint(1, 9))]
        adding, removing = {
            "hash": (("hset", key, None, NO_VALUE, dict.fromkeys(members, rng.randrange(99))), ("hdel", key, *members)),
            "set": (("sadd", key, *members), ("srem", key, *members)),
            "zset": (("zadd", key, dict.fromkeys(members, rng.random())), ("zremrangebyrank", key, 1, len(members))),
            "list": (("rpush", key, *members), ("ltrim", key, 1, len(members))),
        }[kind]
        yield rng.choice([adding, adding, removing, ("delete_many", [key])]) if key in model.data else adding


def _prices(prefix: str, rng: Random, model: Model) -> Iterator[Call]:
    """Plain keys, which are overwritten and deleted in their pages. Some values are too long for a page."""
    keys = [f"{prefix}value:{number}" for number in range(2 * PRICES)]
    while True:
        while len(model.data) < PRICES:
            yield (
                "set_many",
                {key: f"{rng.random()}".ljust(600 * (rng.random() < 0.02)) for key in rng.sample(keys, 200)},
            )
        first = rng.randrange(PRICES)
        yield "delete_many", list(model.data)[first : first + rng.randint(1, 300)]  # neighbours in the table


CALLS_BY_SHELF: dict[str, Callable[[str, Random, Model], Iterator[Call]]] = {
    "shop.{ranking}:": _ranking,
    "shop.{stock}:": _stock,
    "shop.{ledger}:": _ledger,
    "shop.{till}:carts:": _carts,
    "shop.{till}:prices:": _prices,
}
"""By prefix. Its tag keeps a shelf in one partition, and lets carts and prices share pages."""
