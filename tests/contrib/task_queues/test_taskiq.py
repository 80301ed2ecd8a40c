"""The broker and the result backend with taskiq's receiver. Its package tests only its broker in memory."""

import asyncio
from typing import Any

import pytest
from taskiq import SimpleRetryMiddleware
from taskiq.depends.progress_tracker import TaskProgress
from taskiq.receiver import Receiver

import gimmal
from gimmal.contrib.taskiq import GimmalBroker, GimmalResultBackend


def test_results_retries_priorities_and_delays(url: str, db: gimmal.Client, name: str) -> None:
    broker = GimmalBroker(url, queue_name=name, prefetch=1).with_result_backend(GimmalResultBackend(url))
    broker.add_middlewares(SimpleRetryMiddleware(default_retry_count=2))
    calls = []

    @broker.task(retry_on_error=True)
    async def invert(number: int) -> float:
        calls.append(number)
        return 1 / number

    async def main() -> None:
        await invert.kicker().with_labels(delay=3600).kiq(1)
        db.queue(name).produce({"not": "bytes"})
        failing = await invert.kiq(0)
        urgent = await invert.kicker().with_labels(priority=9).kiq(4)
        finish = asyncio.Event()
        worker = asyncio.create_task(Receiver(broker, max_async_tasks=10).listen(finish))
        assert (await urgent.wait_result(0.01)).return_value == 0.25
        assert isinstance((await failing.wait_result(0.01)).error, ZeroDivisionError)
        finish.set()
        await worker
        await broker.shutdown()

    asyncio.run(main())
    stats = db.queue(name).stats()
    assert (calls, stats["completed"], stats["delayed"], stats["dead_letter"]) == ([4, 0, 0], 3, 1, 1)


def test_dropped_messages_are_redelivered_and_held_ones_requeued(url: str, db: gimmal.Client, name: str) -> None:
    async def main() -> None:
        settings: dict[str, Any] = {"lease": 600.0, "backoff": 0.01}
        db.queue(name, **settings).produce(b"task")
        broker = GimmalBroker(url, queue_name=name, prefetch=1, queue_settings=settings)
        messages = broker.listen()
        await anext(messages)
        held = await anext(messages)
        await messages.aclose()
        await broker.shutdown()
        assert held.data == b"task"

    asyncio.run(main())
    message = db.queue(name).consume(timeout=0)
    assert message is not None
    assert (message.attempts, message.retry_count) == (3, 1)


def test_progress_is_no_result(url: str, name: str) -> None:
    async def main() -> None:
        backend = GimmalResultBackend[int](url)
        assert await backend.get_progress(name) is None
        progress = TaskProgress(state="STARTED", meta=[1])
        await backend.set_progress(name, progress)
        assert await backend.get_progress(name) == progress
        with pytest.raises(LookupError, match="has no result"):
            await backend.get_result(name)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("errors", "runs", "state"),
    [
        ([gimmal.NoRoute] * 2, 1, "completed"),
        ([gimmal.NoRoute] * 3, 2, "completed"),
        ([gimmal.OutOfMemory], 2, "completed"),
        ([gimmal.TooLarge], 1, "dead_letter"),
    ],
)
def test_a_task_is_acknowledged_only_with_its_result(
    url: str, name: str, monkeypatch: pytest.MonkeyPatch, errors: list[type[Exception]], runs: int, state: str
) -> None:
    broker = GimmalBroker(url, queue_name=name, prefetch=1, queue_settings={"backoff": 0.01})
    broker.with_result_backend(GimmalResultBackend(url))
    left, stored, calls = errors.copy(), gimmal.AsyncClient.set, []

    async def store(db: gimmal.AsyncClient, key: str, value: bytes, ttl: float) -> None:
        if left:
            raise left.pop()("injected")
        await stored(db, key, value, ttl=ttl)

    @broker.task
    async def count() -> None:
        calls.append(1)

    async def main() -> None:
        task, messages, receiver = await count.kiq(), broker.listen(), Receiver(broker, max_async_tasks=1)
        for _ in range(runs):
            await asyncio.create_task(receiver.callback(await anext(messages)))
        assert await task.is_ready() == (state == "completed")
        await messages.aclose()
        await broker.shutdown()

    monkeypatch.setattr(gimmal.AsyncClient, "set", store)
    monkeypatch.setattr("gimmal.contrib.taskiq.result_pauses", lambda: [0, 0])
    asyncio.run(main())
    assert (len(calls), gimmal.shared(url).queue(name).stats()[state]) == (runs, 1)
