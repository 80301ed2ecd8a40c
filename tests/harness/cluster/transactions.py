"""Transactions of the clients of a `QueueWorld`.

buffer = Steps(client).incr("a").produce("q", 1).ack(message)
running = buffer.commit()                 a `RunningFlow`; `result()` is available after `world.run`
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Self

import pytest

from gimmal.client.calls.flows import Flow
from gimmal.client.core.calls import Call
from gimmal.client.queues import produce
from gimmal.client.queues.settle import receipt_of
from gimmal.client.transactions.buffer import TransactionBuffer
from gimmal.client.transactions.read_versions import VersionedRead, versioned
from gimmal.node.transactions.coordinator import Coordinator
from gimmal.store.engine import Engine
from gimmal.store.transactions.commands import ID_BYTES
from gimmal.types import Instant
from gimmal.wire.messages import Message, Request
from tests.harness.cluster.fake_network import DROP, Fate, World
from tests.harness.cluster.queue_world import QueueClient, QueueWorld, RunningFlow
from tests.harness.cluster.replicated_network import three_replicas


class Steps:
    """A `TransactionBuffer` with the arguments of the public methods."""

    def __init__(self, client: QueueClient) -> None:
        self.client = client
        self.buffer = TransactionBuffer()
        self._commands = client.world.commands

    def check(self, key: str, version: int) -> Self:
        self.buffer.check(self._commands.check(key, version))
        return self

    def read(self, call: Call[Any]) -> Any:
        """Return the result of a read, and depend on it. This takes 0.05 s."""

        def flow() -> Flow[VersionedRead[Any]]:
            found: VersionedRead[Any] = yield versioned(call)
            return found

        running = RunningFlow(self.client, flow(), 5.0, 0.0)
        self.client.world.run(0.05)
        self.buffer.depend_on(running.result().checks)
        return running.result().result()

    def set(self, key: str, value: Any, ttl: float | None = None) -> Self:
        self.buffer.write(self._commands.set(key, value, ttl))
        return self

    def incr(self, *keys: str) -> Self:
        for key in keys:
            self.buffer.write(self._commands.incr(key, 1))
        return self

    def produce(self, queue: str, payload: Any, group_key: str | None = None) -> Self:
        message = produce.encode_message(self.client.values, payload, group_key, None)
        self.buffer.produce(self.client.queue(queue).shards, (0, 0, 0), message)
        return self

    def ack(self, message: Any) -> Self:
        shards = self.client.queue(message.queue).shards
        self.buffer.ack(shards, receipt_of(shards, message))
        return self

    def commit(self, timeout: float = 5.0) -> RunningFlow:
        flow = self.buffer.commit(partial(self.client.world.rng.randbytes, ID_BYTES))
        return RunningFlow(self.client, flow, timeout, 0.0)


def without_early_return(monkeypatch: pytest.MonkeyPatch) -> QueueWorld:
    """Return a world in which each commit waits for all its participants, also if they have only steps on keys."""
    monkeypatch.setattr("gimmal.client.transactions.commit.are_on_keys", lambda steps: False)
    return QueueWorld(table=three_replicas(8))


def keys_in(world: World, *partitions: int, prefix: str = "k") -> list[str]:
    """Return one key of each of these partitions."""
    return [
        next(key for number in range(100_000) if world.partition(key := f"{prefix}{number}") == partition)
        for partition in partitions
    ]


def has(code: int) -> Callable[[Message], bool]:
    """Return whether a message is a request with a command."""
    return lambda message: isinstance(message, Request) and any(one[5][0] == code for one in message.operations)


def delaying(code: int, delay_s: float | None = DROP) -> Fate:
    """Return a fate that delays or drops the requests with a command."""
    return lambda address, message: delay_s if has(code)(message) else 0.001


def engines(world: QueueWorld) -> list[Engine]:
    """Return the states of all replicas."""
    return [one.engine for core in world.cores.values() for one in core.serving.replica_manager.replicas.values()]


def is_settled(world: QueueWorld) -> bool:
    """Return whether no replica has a lock, a prepared transaction or a decision."""
    return not any(one.locks or one.transactions.prepared or one.transactions.decisions for one in engines(world))


def without_checks(coordinator: Coordinator, now: Instant) -> None:
    """Replaces `Coordinator.tick`, so that no decision is forgotten."""
    coordinator.check_at_s = math.inf


def led_apart(world: QueueWorld, count: int) -> list[int]:
    """Return partitions with different leaders, in ascending order."""
    by_leader = {row.leader: partition for partition, row in enumerate(world.table.partitions)}
    return sorted(by_leader.values())[:count]
