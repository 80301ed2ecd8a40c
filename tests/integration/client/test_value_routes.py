"""On each route, a write returns as an equal value, or raises before anything is sent."""

import asyncio
import copy
from collections import Counter, OrderedDict, UserList, defaultdict
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from http.cookies import SimpleCookie
from itertools import count
from random import Random
from typing import Any

import pytest

import gimmal

pytestmark = pytest.mark.quick

SEED, VALUES_PER_ROUTE = 1, 25


class Elsewhere(UserList, list):
    """Keeps its items outside its base, as the lists in Django's `form.errors` do."""


class WrongLength(dict):
    def __len__(self):
        return super().__len__() + 2


class WrongListLength(list):
    def __len__(self):
        return 0


class FewerItems(dict):
    def items(self):
        return list(super().items())[1:]


class RepeatedItems(dict):
    def items(self):
        return [*super().items(), *super().items()]


class Backwards(list):
    def __iter__(self):
        return reversed(self)


class Form(dict):
    """Keeps a list for each field, and shows the last value of it."""

    def getlist(self, field):
        return super().__getitem__(field)

    def __getitem__(self, field):
        return self.getlist(field)[-1]

    def items(self):
        return [(field, self[field]) for field in self]


class Busy(dict):
    """Uses the store while it is read."""

    db = None

    def items(self):
        for pair in super().items():
            Busy.db.set("bystander", "Hello")
            assert Busy.db.get("bystander") == "Hello"
            yield pair


class Text(str):
    def encode(self, *_):
        return b"other"


LOSSY = object()


def draw(rng, depth=3):
    """Return a value, and the plain value that has to be read; `LOSSY` if the write has to raise."""
    if not depth or rng.random() < 0.2:
        plain = rng.choice([None, True, 7, -(2**63), 1.5, "ada", b"\xff", date(2030, 1, 31), Decimal("1.50")])
        return (Text(plain) if plain == "ada" else plain), plain
    pairs = [draw(rng, depth - 1) for _ in range(rng.randint(1, 2))]
    items, plain = [item for item, _ in pairs], [expected for _, expected in pairs]
    fields, plain_fields = dict(zip("ba", items, strict=False)), dict(zip("ba", plain, strict=False))
    moved = OrderedDict(fields)
    moved.move_to_end("b")
    value, expected = rng.choice(
        [
            (items, plain),
            (fields, plain_fields),
            (Elsewhere(items), plain),
            (WrongListLength(items), plain),
            (WrongLength(fields), plain_fields),
            (Busy(fields), plain_fields),
            (defaultdict(list, fields), plain_fields),
            (moved, {name: plain_fields[name] for name in moved}),
            (Counter(a=2), {"a": 2}),
            (Form({name: [item] for name, item in fields.items()}), plain_fields),
        ]
        if rng.random() < 0.85
        else [
            (Form(topping=["ham", "olives"]), LOSSY),
            (FewerItems(fields), LOSSY),
            (RepeatedItems(fields), LOSSY),
            (Backwards([1, 2]), LOSSY),
            (SimpleCookie("session=secret"), LOSSY),
        ]
    )
    return value, LOSSY if any(one is LOSSY for one in plain) and type(value) is not Counter else expected


@dataclass(frozen=True)
class Holder:
    content: Any


class Routes:
    """Each method writes a value under a new name, and returns a function that reads it."""

    def __init__(self, url):
        self.url, self.app = url, gimmal.App("routes", url=url)
        self.db, self.got, self.given = self.app.db, [], []

        def take(value):
            self.got.append(value)

        def take_typed(value: list[Any]):
            self.got.append(value[0])

        def give():
            return self.given.pop()

        def save(value=None):
            if self.given:
                try:
                    self.app.checkpoint(value=self.given.pop())
                except TypeError as error:
                    return self.got.append(error)
                raise gimmal.Snooze(0)
            return self.got.append(value)

        self.plain_job, self.typed_job = self.app.job(take), self.app.job(take_typed)
        self.unique_job, self.saving_job = self.app.job(take, name="unique", unique=True), self.app.job(save)
        self.returning_job = self.app.job(give, result_ttl=60)

    def _ran(self):
        self.app.drain(delayed=True)
        return self.got.pop()

    def _consumed(self):
        queue = self.db.queue("messages")
        queue.ack(message := queue.consume(timeout=30))
        return message.payload

    def set(self, name, value):
        self.db.set(name, value)
        return lambda: self.db.get(name)

    def set_many(self, name, value):
        self.db.set_many({name: value, f"{name}.other": 1})
        return lambda: self.db.get_many([name])[name]

    def field_of_an_object(self, name, value):
        self.db.set(name, Holder(value))
        return lambda: self.db.get(name, type=Holder).content

    def hset(self, name, value):
        self.db.hset(name, mapping={"field": value})
        return lambda: self.db.hgetall(name)["field"]

    def rpush(self, name, value):
        self.db.rpush(name, value)
        return lambda: self.db.lpop(name)

    def transaction(self, name, value):
        self.db.transact(lambda tx: tx.set(name, value))
        return lambda: self.db.get(name)

    def produce(self, name, value):
        self.db.queue("messages").produce(value)
        return self._consumed

    def produce_in_a_transaction(self, name, value):
        self.db.transact(lambda tx: tx.produce("messages", value))
        return self._consumed

    def submit(self, name, value):
        self.db.queue("messages").submit(value)
        return self._consumed

    def publish(self, name, value):
        with self.db.subscribe(name) as subscription:
            self.db.publish(name, value)
            payload = subscription.get(timeout=30).payload
        return lambda: payload

    def argument(self, name, value):
        self.plain_job.enqueue(value)
        return self._ran

    def annotated_argument(self, name, value):
        self.typed_job.enqueue_many([{"value": Elsewhere([value])}])
        return self._ran

    def argument_of_a_unique_job(self, name, value):
        self.unique_job.enqueue(value)
        return self._ran

    def result(self, name, value):
        self.given.append(value)
        job_id = self.returning_job.enqueue()
        try:
            self.app.drain()
        except gimmal.Reject as rejection:
            raise rejection.__cause__ from None
        return lambda: self.returning_job.result(job_id, timeout=30)

    def checkpoint(self, name, value):
        self.given.append(value)
        self.saving_job.enqueue()
        self.app.drain()
        got = self.got.pop() if self.got else self._ran()
        if isinstance(got, TypeError):
            raise got
        return lambda: got


ROUTES = [name for name in vars(Routes) if not name.startswith("_")]


@pytest.fixture(scope="module")
def routes(gimmal_cluster):
    routes = Routes(f"gimmal://{gimmal_cluster.seeds}")
    Busy.db = routes.db
    yield routes
    routes.db.close()


@pytest.mark.parametrize("route", ROUTES)
def test_a_write_returns_equal_or_raises_before_it_is_sent(routes, route):
    rng, refused = Random(f"{SEED} {route}"), 0
    for number in range(VALUES_PER_ROUTE):
        (value, expected), name = draw(rng), f"{route}:{number}"
        if expected is LOSSY:
            with pytest.raises(TypeError):
                getattr(routes, route)(name, value)
            assert not routes.db.exists(name)
            refused += 1
        else:
            assert repr(getattr(routes, route)(name, value)()) == repr(expected)
    assert 0 < refused < VALUES_PER_ROUTE
    routes.app.drain()
    assert not routes.got
    assert routes.db.queue("messages").consume(timeout=0) is None


def test_a_cached_result_is_the_functions_own(routes):
    """A hit has the same types, so a subclass is computed each time."""
    rng = Random(SEED)
    values = [draw(rng, depth=1)[0] for _ in range(VALUES_PER_ROUTE)]
    cached = routes.db.cached(name="drawn", ttl=60)(values.__getitem__)
    for number, value in enumerate(values):
        for got in cached(number), cached(number):
            assert got is value or (type(got), got) == (type(value), value)


def batches():
    batch = []
    for user in range(1, 6):
        batch.append(user)
        if len(batch) == 2:
            yield batch
            batch.clear()
    yield batch


def test_a_generator_may_reuse_what_it_has_yielded(routes):
    expected = [copy.copy(batch) for batch in batches()]
    routes.plain_job.enqueue_many({"value": batch} for batch in batches())
    routes.app.drain()
    assert [routes.got.pop(0) for _ in expected] == expected
    routes.db.queue("messages").produce_many(batches())
    assert [routes._consumed() for _ in expected] == expected


@pytest.mark.parametrize("job", ["plain_job", "unique_job"])
def test_another_task_may_change_an_argument_while_the_client_connects(routes, job):
    async def enqueue():
        batch = [1, 2]
        task = asyncio.create_task(getattr(routes, job).enqueue_async(batch))
        await asyncio.sleep(0)
        batch.clear()
        await task
        await (await routes.app.db_async()).close()

    asyncio.run(enqueue())
    assert routes._ran() == [1, 2]


@pytest.mark.parametrize("write", [lambda db, form: db.set_many(form), lambda db, form: db.hset("form", mapping=form)])
def test_a_form_as_the_mapping_of_a_call_loses_no_value(routes, write):
    with pytest.raises(TypeError, match="getlist"):
        write(routes.db, Form(topping=["ham", "olives"]))
    assert write(routes.db, Form(topping=["ham"])) == 1


def test_another_order_of_a_dict_is_another_call(routes):
    calls = count()
    first = routes.db.cached(name="first", ttl=60)(lambda sort=None, **more: (*(sort or more), next(calls)))
    for call in (first, lambda sort: first(**sort)):
        by_name = call({"name": 1, "age": 1})
        assert call({"name": 1, "age": 1}) == by_name
        assert call({"age": 1, "name": 1})[0] == "age"
    assert first.invalidate({"name": 1, "age": 1})

    ids = [routes.unique_job.enqueue(sort) for sort in ({"name": 1, "age": 1}, {"age": 1, "name": 1})]
    assert routes.unique_job.enqueue({"name": 1, "age": 1}) == ids[0]
    routes.app.drain()
    assert [list(routes.got.pop(0)) for _ in ids] == [["name", "age"], ["age", "name"]]
