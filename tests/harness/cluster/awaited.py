"""The public calls for asyncio on keys, collections and transactions, in the simulated time of a `QueueWorld`.

db = SimulatedClient(world.client())
task = Task(world, db.smembers("k"))     runs a coroutine without an event loop
finish(world, task); task.result()
"""

from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

from gimmal.client.aio.collections import AsyncCollections
from gimmal.client.aio.operations import AsyncOperations
from gimmal.client.aio.transaction import AsyncTransaction
from gimmal.client.calls.flows import Flow, QueueClient
from gimmal.client.calls.numbers import Duration
from gimmal.client.collections.shared_waits import AsyncSharedWaits
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.transactions.large_commits import AsyncLargeCommits
from tests.harness.cluster import queue_world
from tests.harness.cluster.fake_network import World
from tests.harness.cluster.queue_world import RunningFlow

T = TypeVar("T")

_TIMEOUT_S = 30.0
_STEP_S = 0.002


class _Ended:
    def __init__(self, running: RunningFlow) -> None:
        self._running = running

    def __await__(self) -> Generator[None, None, Any]:
        while not self._running.is_done:
            yield
        return self._running.result()


class SimulatedClient(AsyncCollections):
    """The methods of `AsyncClient`, on a simulated client."""

    def __init__(self, client: queue_world.QueueClient) -> None:
        self.client = client
        self._commands, self._values = client.world.commands, client.values
        self._shared_waits = AsyncSharedWaits()

    transact: Any = AsyncOperations.transact

    def _current_core(self, timeout: Duration | None = None) -> ClientCore:
        return self.client.core

    def _timeout_or_default(self, timeout: Duration | None) -> float:
        return _TIMEOUT_S

    def _feature_level(self, timeout: Duration | None) -> int:
        return self.client.world.table.level

    def transaction(self, *, timeout: Duration | None = None) -> AsyncTransaction:
        runner: Any = self._run_flow
        queues = QueueClient(runner, self._values, {})
        queue: Any = self.client.queue
        return AsyncTransaction(
            queues,
            self._commands,
            lambda name: queue(name).shards,
            AsyncLargeCommits(),
            _TIMEOUT_S,
            queue,
            level=lambda: self._feature_level(None),
        )

    async def _run(self, call: Call[T], timeout: Duration | None) -> T:
        def flow() -> Flow[T]:
            result: T = yield call
            return result

        return await self._run_flow(flow(), timeout)

    async def _run_flow(self, flow: Flow[T], timeout: Duration | None, *, extra_s: float = 0.0) -> T:
        result: T = await _Ended(RunningFlow(self.client, flow, _TIMEOUT_S, extra_s))
        return result


class Task:
    """A coroutine that `finish` runs from `delay_s` on, with the times of its start and its end."""

    def __init__(self, world: World, coroutine: Coroutine[Any, Any, Any], delay_s: float = 0.0) -> None:
        self.starts_at = world.now + delay_s
        self.ended_at: float | None = None
        self.error: Exception | None = None
        self._coroutine = coroutine
        self._result: Any = None

    def step(self, now: float) -> None:
        if self.ended_at is None and self.starts_at <= now:
            try:
                self._coroutine.send(None)
            except StopIteration as end:
                self._result, self.ended_at = end.value, now
            except Exception as error:  # noqa: BLE001 - `result` raises it
                self.error, self.ended_at = error, now

    def result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self._result


def finish(world: World, *tasks: Task) -> None:
    """Run the world until all tasks have ended."""
    while any(task.ended_at is None for task in tasks):
        for task in tasks:
            task.step(world.now)
        world.run(_STEP_S)


def run(world: World, coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine."""
    finish(world, task := Task(world, coroutine))
    result: T = task.result()
    return result
