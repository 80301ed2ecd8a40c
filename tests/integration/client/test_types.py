"""Each call with `type=` returns objects, and reports a value that does not fit, in both clients."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

import pytest

import gimmal
from gimmal import Client, TypeMismatch
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S

pytestmark = pytest.mark.quick


@dataclass
class Email:
    to: str


ADA, WRONG = Email("ada"), {"from": "ada"}
NO_ADDRESS = "does not fit Email: to: Field required"

# (client or transaction, key with a value, key with a hash) -> the object. The first key with ":list" has a list.
READS: dict[str, Callable[[Any, str, str], Any]] = {
    "get": lambda db, key, _: db.get(key, type=Email),
    "get: max_age": lambda db, key, _: db.get(key, type=Email, max_age=60),
    "get_versioned": lambda db, key, _: db.get_versioned(key, type=Email)[0],
    "get_many": lambda db, key, _: db.get_many([key], type=Email)[key],
    "pop": lambda db, key, _: db.pop(key, type=Email),
    "watch": lambda db, key, _: next(db.watch(key, type=Email)).value,
    "watch_any": lambda db, key, _: db.watch_any({key: None}, type=Email)[key].value,
    "hget": lambda db, _, key: db.hget(key, "field", type=Email),
    "hmget": lambda db, _, key: db.hmget(key, "field", "missing", type=Email)[0],
    "hgetall": lambda db, _, key: db.hgetall(key, type=Email)["field"],
    "hscan_iter": lambda db, _, key: next(db.hscan_iter(key, type=Email))[1],
    "lindex": lambda db, key, _: db.lindex(f"{key}:list", 0, type=Email),
    "lrange": lambda db, key, _: db.lrange(f"{key}:list", 0, -1, type=Email)[0],
    "follow": lambda db, key, _: next(db.follow(f"{key}:list", type=Email)).value,
    "ephemerals": lambda db, key, _: read_as_ephemeral(db, key),
    "lpop": lambda db, key, _: db.lpop(f"{key}:list", type=Email),
    "rpop": lambda db, key, _: db.rpop(f"{key}:list", type=Email),
    "blpop": lambda db, key, _: db.blpop(f"{key}:list", PATIENCE_S, type=Email)[1],
    "brpop": lambda db, key, _: db.brpop(f"{key}:list", PATIENCE_S, type=Email)[1],
    "lmove": lambda db, key, _: db.lmove(f"{key}:list", f"{key}:moved", type=Email),
    "blmove": lambda db, key, _: db.blmove(f"{key}:list", f"{key}:moved", PATIENCE_S, type=Email),
}


def read_as_ephemeral(db: Client, key: str) -> Email:
    with db.ephemeral(f"{key}:ephemeral", db.get(key)):
        return db.ephemerals(key, type=Email)[f"{key}:ephemeral"]


@pytest.fixture
def db(gimmal_cluster: LocalCluster) -> Iterator[Client]:
    with gimmal_cluster.connect(timeout=60.0) as client:
        yield client


def with_a_type(kind: type) -> set[str]:
    functions = inspect.getmembers(kind, inspect.isfunction)
    return {name for name, one in functions if name[0] != "_" and "type" in inspect.signature(one).parameters}


def write(db: Any, key: str, value: object) -> tuple[str, str]:
    db.set(key, value)
    db.hset(f"{key}:hash", "field", value)
    db.delete(f"{key}:list")
    db.rpush(f"{key}:list", value, value)  # a pop leaves one for the next read
    return key, f"{key}:hash"


@pytest.mark.parametrize("name", sorted(with_a_type(Client) - {"queue", "subscribe"} | {"get: max_age"}))
def test_a_read_returns_the_object_or_names_the_field(db: Client, key: str, name: str) -> None:
    assert READS[name](db, *write(db, key, ADA)) == ADA
    with pytest.raises(TypeMismatch, match=f"key '{key[:8]}.*{NO_ADDRESS}") as raised:
        READS[name](db, *write(db, key, WRONG))
    assert raised.value.key in (key, f"{key}:hash", f"{key}:list", f"{key}:ephemeral")
    assert db.get(key) == WRONG


@pytest.mark.parametrize("name", sorted(with_a_type(gimmal.Transaction) - {"set"}))
def test_so_does_a_read_of_a_transaction(db: Client, key: str, name: str) -> None:
    keys = write(db, key, WRONG)
    with pytest.raises(TypeMismatch, match=NO_ADDRESS):
        db.transact(lambda tx: READS[name](tx, *keys))
    assert db.transact(lambda tx: READS[name](tx, *write(tx, key, ADA))) == ADA
    assert db.transact(lambda tx: READS[name](tx, *keys)) == ADA


def test_a_default_is_not_checked(db: Client, key: str) -> None:
    assert (db.get(key, "none", type=Email), db.hget(key, "field", type=Email)) == ("none", None)


def test_each_way_to_produce_checks_the_payload(db: Client, key: str) -> None:
    emails = db.queue(key, type=Email)
    ways: list[Callable[[Any], object]] = [
        emails.produce,
        lambda payload: emails.produce_many([payload]),
        lambda payload: emails.submit(payload).result(PATIENCE_S),
        lambda payload: db.transact(lambda tx: tx.produce(emails, payload)),
        lambda payload: emails.schedule("yearly", payload, cron="0 0 29 2 *"),
    ]
    for produce in ways:
        produce(ADA)
        with pytest.raises(TypeError, match="Email"):
            produce(WRONG)
    messages = [db.consume([emails]), db.consume([key]), *emails.consume_many(5)]
    assert [message and message.payload for message in messages] == [ADA, {"to": "ada"}, ADA, ADA]


def test_a_worker_continues_behind_a_payload_that_does_not_fit(db: Client, key: str) -> None:
    emails, handled = db.queue(key, type=Email, retention=60), SimpleQueue[Email]()
    wrong, right = db.queue(key, retention=60).produce_many([WRONG, ADA])
    for look in (emails.read, emails.peek):
        with pytest.raises(TypeMismatch, match=f"message {wrong} .*{NO_ADDRESS}") as raised:
            look()
        assert (list(raised.value.done), list(raised.value.failed)) == ([right], [wrong])
    assert [message.payload for message in emails.read(after=wrong)] == [ADA]
    consumer = emails.start_consumer(handled.put)
    assert handled.get(timeout=PATIENCE_S) == ADA
    assert consumer.stop(PATIENCE_S)
    message = db.queue(key).consume(PATIENCE_S)
    assert message is not None
    assert (message.payload, message.retry_count) == (WRONG, 0)


def test_a_subscription_has_a_gap_for_a_message_that_does_not_fit(db: Client, key: str) -> None:
    with db.subscribe(key, type=Email) as sent:
        db.publish_many(key, [WRONG, ADA])
        assert [sent.get(PATIENCE_S) for _ in range(2)] == [gimmal.Gap(key, 1), (key, ADA)]


def test_the_client_for_asyncio_has_types_too(gimmal_cluster: LocalCluster, key: str) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=60.0) as db:
            emails, handled = db.queue(key, type=Email), asyncio.Queue[Email]()
            await db.queue(key).produce_many([WRONG, ADA])
            await emails.start_consumer("worker", handled.put)
            assert (await handled.get(), len(await emails.dead_letters())) == (ADA, 0)
            await db.subscribe(key, handled.put, type=Email)
            await db.publish_many(key, [WRONG, ADA])
            await db.set(key, await handled.get())
            assert await db.transact(lambda tx: tx.get(key, type=Email)) == ADA

    asyncio.run(use())
