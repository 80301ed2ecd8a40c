"""The steps of a call share one deadline: each method of both clients, with simulated nodes that reply slowly."""

import asyncio
import inspect
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest

from gimmal import AsyncClient, Client, GimmalError, OperationTimeout, Queue
from gimmal.client.aio.network import AsyncNetworkClient
from gimmal.client.calls.flows import BackgroundStep, Deadline
from gimmal.client.core.calls import Call, GatherCall
from gimmal.client.sync.network import NetworkClient
from tests.harness.cluster.queue_world import QueueWorld

TIMEOUT_S = 0.4
STEP_S = 0.3  # two steps take longer than the timeout
ARGUMENTS: dict[str, Any] = {
    **dict.fromkeys(("key", "value", "prefix", "channel", "payload", "name"), "k"),
    **dict.fromkeys(("keys", "payloads", "queues", "fields", "members"), ("a", "b")),
    **dict.fromkeys(("field", "member", "item", "pivot", "source", "destination"), "a"),
    **dict.fromkeys(("index", "count"), 1),
    "where": "AFTER",
    **dict.fromkeys(("ttl", "lease", "n", "amount", "start", "end", "min", "max"), 1),
    "after": {"a": 0, "b": 0},
    "mapping": {"a": 1, "b": 2},
}
"""Valid values of the parameters that have no default."""

WITHOUT_STEPS = {"close", "cluster", "subscribe", "scan", "watch", "cached", "lock", "publish", "publish_many"}
WITHOUT_STEPS |= {"ping", "transaction", "follow", "hscan_iter", "sscan_iter", "zscan_iter"}


def methods(kind: type) -> list[str]:
    functions = inspect.getmembers(kind, inspect.isfunction)
    found = [name for name, function in functions if "timeout" in inspect.signature(function).parameters]
    return [name for name in found if not name.startswith("_") and name not in WITHOUT_STEPS]


class SlowNetwork:
    """The network of the client for threads, in simulated time. Each call waits `step_s` before it is sent."""

    run_flow: Any = NetworkClient.run_flow

    def __init__(self) -> None:
        self.world = QueueWorld()
        self.client = self.world.client()
        self.core, self.deliveries = self.client.core, self.client.at
        self.partitions = len(self.world.table.partitions)
        self.step_s = 0.0
        self.renewal_thread = self

    def run(self, call: Call[Any], timeout: float) -> Any:
        ends_at = self.world.now + timeout
        self.world.run(min(self.step_s, timeout))
        self.core.start(call, ends_at - self.world.now, self.world.now)
        while not call.is_done:
            self.world.run(0.005)
        return call.outcome()

    def _post(self, step: BackgroundStep) -> None:
        if step.ended is not None:
            self.core.forget(step.ended)

    def is_in_a_call(self) -> bool:
        return False

    def claimed(self) -> list[Any]:
        return []

    def close(self, why: str) -> None: ...


class AsyncSlowNetwork(SlowNetwork):
    """The same for asyncio."""

    run_flow: Any = AsyncNetworkClient.run_flow
    is_inherited = False

    async def run(self, call: Call[Any], timeout: float) -> Any:
        return super().run(call, timeout)

    async def connect(self, *_: object) -> int:
        return self.partitions


def done(result: Any) -> Any:
    return asyncio.run(result) if inspect.iscoroutine(result) else result


@pytest.fixture(params=[SlowNetwork, pytest.param(AsyncSlowNetwork, marks=pytest.mark.slow)])
def network(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> SlowNetwork:
    found: SlowNetwork = request.param()
    monkeypatch.setattr("gimmal.client.sync.client.NetworkClient", lambda *_: found)
    monkeypatch.setattr("gimmal.client.aio.client.AsyncNetworkClient", lambda *_: found)
    monkeypatch.setattr(time, "monotonic", lambda: found.world.now)
    return found


@pytest.fixture
def db(network: SlowNetwork) -> Iterator[Any]:
    is_async = isinstance(network, AsyncSlowNetwork)
    client: Any = (AsyncClient if is_async else Client)("h1:1", timeout=TIMEOUT_S)
    yield done(client.__aenter__()) if is_async else client
    done(client.close())


@pytest.mark.slow
def test_each_method_ends_within_its_timeout(network: SlowNetwork, db: Any) -> None:
    async def handle(message: Any) -> None: ...

    def write_both(tx: Any) -> None:
        tx.incr("a")
        tx.incr("b")

    async def write_both_later(tx: Any) -> None:
        write_both(tx)

    done(db.set_many({f"k{number}": number for number in range(20)}))
    done(db.queue("old", shards=3).produce_many(range(9)))
    messages = done(db.queue("old").consume_many(9))
    handler, function = (handle, write_both_later) if isinstance(db, AsyncClient) else (print, write_both)
    known = ARGUMENTS | {"message": messages[0], "messages": messages, "handler": handler, "function": function}
    network.step_s, late = STEP_S, []
    calls = [(db, name) for name in methods(Client)]
    calls += [(db.queue(queue or name, shards=3), name) for name in methods(Queue) for queue in ("", "old")]
    for target, name in sorted(calls, key=lambda call: call[1] == "delete"):
        if (name, getattr(target, "name", "")) == ("start_consumer", "old") or name == "submit":
            continue  # it would succeed in at most one step, and start a thread
        parameters = inspect.signature(getattr(target, name)).parameters.values()
        needed = [one for one in parameters if one.default is one.empty and one.kind != one.VAR_KEYWORD]
        names = [one.name for one in needed if one.kind != one.VAR_POSITIONAL]
        assert not (new := set(names) - known.keys()), f"add a valid value for {new} of {name}() to ARGUMENTS"
        arguments = {parameter: known[parameter] for parameter in names}
        arguments |= {"field": "a", "value": 1} if name == "hset" else {}
        positional = [arguments.pop("key"), "a"] if name in ("hdel", "sadd", "srem", "zrem", "lpush", "rpush") else []
        arguments |= {"max_attempts": 1} if name == "update" else {}
        wait_s, started_at = (
            0.1 if {"consume", "watch", "blpop", "brpop", "blmove"} & set(name.split("_")) else 0.0,
            network.world.now,
        )
        with suppress(GimmalError):
            done(getattr(target, name)(*positional, **arguments, timeout=wait_s or TIMEOUT_S))
        if network.world.now - started_at > wait_s + TIMEOUT_S + 0.02:
            late.append(name)
    assert late == []


@pytest.mark.slow
def test_the_steps_of_a_lock_share_the_timeout(network: SlowNetwork, db: Any) -> None:
    assert done(db.lock("l", lease=1.5 * STEP_S).acquire())  # it is held at the first step, and free at the second
    network.step_s, started_at = STEP_S, network.world.now
    with pytest.raises(OperationTimeout):
        done(db.lock("l").acquire(timeout=0.35))
    assert network.world.now - started_at < 0.35 + TIMEOUT_S + 0.02


@pytest.mark.slow
def test_a_waiter_for_a_lock_sends_two_requests(network: SlowNetwork, db: Any) -> None:
    assert done(db.lock("l", lease=30).acquire())
    with mock.patch.object(network, "run", wraps=network.run) as run:
        assert not done(db.lock("l").acquire(timeout=5))
    assert [call.args[0].name for call in run.call_args_list] == ["set", "watch"]


@pytest.mark.slow
def test_work_that_grows_with_the_data_has_no_deadline_by_default(network: SlowNetwork, db: Any) -> None:
    done(db.set("k", 1))
    network.step_s = STEP_S
    assert done(db.delete_prefix("k")) == 1
    assert len(done(db.queue("q").produce_many(range(1_001)))) == 1_001


def test_a_call_after_the_deadline_is_not_sent() -> None:
    deadline, call = Deadline(5.0, 7.0, 100.0), Call.for_table_refresh()
    assert [deadline.timeout_of(GatherCall((), waits_s), 100.0) for waits_s in (0.0, 7.0)] == [5.0, 12.0]
    assert deadline.timeout_of(GatherCall((), 7.0), 110.0) == 2.0
    assert deadline.timeout_of(call, 112.0) is None
    with pytest.raises(OperationTimeout, match="not sent") as caught:
        call.outcome()
    assert not caught.value.maybe_applied
