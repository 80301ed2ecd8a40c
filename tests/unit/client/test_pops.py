"""Pops and moves of lists on simulated nodes: with lost messages, interrupts, and waits."""

import time
from asyncio import CancelledError
from functools import partial
from random import Random
from typing import Any

import pytest

from gimmal.client import pops
from gimmal.errors import TypeMismatch, WrongType
from gimmal.store import lists
from gimmal.wire import limits
from gimmal.wire.messages import Message, Reply
from tests.harness.cluster.awaited import SimulatedClient, Task, finish, run
from tests.harness.cluster.fake_network import DROP
from tests.harness.cluster.queue_world import QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas
from tests.harness.cluster.transactions import delaying, keys_in

LARGE = "x" * limits.POPPED_BYTES_MAX


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> QueueWorld:
    found = QueueWorld(table=three_replicas(4))
    monkeypatch.setattr(time, "monotonic", lambda: found.now)
    return found


@pytest.fixture
def db(world: QueueWorld) -> SimulatedClient:
    return SimulatedClient(world.client())


def test_each_item_is_moved_and_popped_once_although_replies_are_lost(world: QueueWorld, db: SimulatedClient) -> None:
    rng, (first, last), popped = Random(1), keys_in(world, 0, 3), []
    items = [f"{number}{LARGE if number % 4 == 0 else ''}" for number in range(16)]

    async def move(source: str, destination: str) -> None:
        worker = SimulatedClient(world.client())
        while await worker.blmove(source, destination, 8):
            pass

    async def pop() -> None:
        worker = SimulatedClient(world.client())
        while found := await worker.blpop(["empty", last], 8):
            popped.append(found[1])

    def lose_some(address: str, message: Message) -> float | None:
        return DROP if isinstance(message, Reply) and len(popped) < len(items) and rng.random() < 0.05 else 0.001

    run(world, db.rpush(first, *items))
    world.fate, beside = lose_some, f"{{{first}}}:beside"
    tasks = [Task(world, work) for _ in range(2) for work in (move(first, beside), move(beside, last), pop())]
    finish(world, *tasks)
    assert [task.error for task in tasks] == [None] * 6
    assert sorted(popped) == sorted(items)


def test_concurrent_pops_of_one_client_do_not_fill_its_session(world: QueueWorld, db: SimulatedClient) -> None:
    items = [f"{number:03}".ljust(limits.POPPED_BYTES_MAX // 2) for number in range(30)]
    run(world, db.rpush("k", *items))
    finish(world, *(tasks := [Task(world, db.lpop("k")) for _ in items]))
    assert not db.client.core.counters["overloaded"]
    assert sorted(task.result() for task in tasks) == items


def test_a_waiting_pop_sends_no_further_request_and_prefers_the_first_key(
    world: QueueWorld, db: SimulatedClient
) -> None:
    started_at = world.now
    assert run(world, db.blpop("k", 0.5)) is None
    assert 0.5 <= world.now - started_at < 0.6
    assert len(db.client.sent_operations(lists.POP)) == 1
    waiting = Task(world, db.brpop(["a", b"b"]))
    finish(world, waiting, Task(world, db.rpush("b", 1, 2), 0.1))
    assert waiting.result() == (b"b", 2)
    run(world, db.rpush("a", 3))
    assert [run(world, db.blpop(["a", "b"])) for _ in range(2)] == [("a", 3), ("b", 1)]
    run(world, db.set("b", 1))
    with pytest.raises(WrongType):
        run(world, db.blpop(["a", "b"]))


def test_the_end_of_the_wait_does_not_end_a_pop_under_way(world: QueueWorld, db: SimulatedClient) -> None:
    run(world, db.rpush("k", 1))
    world.fate = delaying(lists.POP, 0.2)
    assert run(world, db.blpop("k", 0.05)) == ("k", 1)


@pytest.mark.parametrize("items", [["a"], ["a", "b", "c"], [LARGE, "b"]], ids=len)
def test_a_pop_that_is_interrupted_at_any_time_loses_nothing(
    world: QueueWorld, db: SimulatedClient, items: list[str]
) -> None:
    """As the clients do, this forgets the call and throws the error into the flow. Some libraries cancel repeatedly."""
    attempt = partial(pops.pop, world.commands, pops.decoder(db._values), count=2, is_right=False)
    run(world, db.rpush("k", *items, ttl=600))
    for delay_ms in range(100):
        running = RunningFlow(db.client, pops.when_ready(world.commands, ["k"], attempt, 5.0), 5.0, float("inf"))
        world.run(delay_ms / 1000)
        if running.ended_at is not None:
            break
        while not running.is_done:
            assert running.call is not None
            db.client.core.forget(running.call)
            running.interrupt(CancelledError())
            world.run(0.001)
        world.run(0.02)
        assert isinstance(running.error(), CancelledError)
        assert run(world, db.lrange("k", 0, -1)) == items
        assert 500 < run(world, db.ttl("k")) <= 600
    assert delay_ms > 1
    assert running.result() == ("k", items[:2])


def test_a_pop_pushes_back_what_it_cannot_read(world: QueueWorld, db: SimulatedClient) -> None:
    run(world, db.rpush("k", 1, "two", 3))
    with pytest.raises(TypeMismatch, match="an item of key 'k'"):
        run(world, db.rpop("k", 2, type=int))
    assert run(world, db.lrange("k", 0, -1)) == [1, "two", 3]


@pytest.mark.parametrize("item", ["small", LARGE], ids=len)
@pytest.mark.parametrize("dest", ["LEFT", "RIGHT"])
def test_a_rotated_list_keeps_its_time_to_live(world: QueueWorld, db: SimulatedClient, item: str, dest: Any) -> None:
    run(world, db.rpush("k", item, ttl=600))
    assert run(world, db.lmove("k", "k", "LEFT", dest)) == item
    assert (run(world, db.lrange("k", 0, -1)), run(world, db.ttl("k")) > 0) == ([item], True)
