"""Whose fault it is when an event loop is blocked at the time limit of a coroutine."""

import asyncio
from collections import OrderedDict
from types import SimpleNamespace

import pytest

from gimmal.client.queues import settle, watchdog
from gimmal.client.queues.consumer_core import ConsumerOptions
from tests.harness.cluster.queue_world import QueueWorld

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("blocks", "fails"),
    [
        ([("other", 100)], False),
        ([("other", 100), ("other", 9)], False),  # its limit has started again
        ([("other", 100), ("other", 100)], True),  # but only once
        ([("other", 10)], True),  # the loop runs again right at the limit
        ([("own", 100)], True),
    ],
)
def test_a_block_by_another_task_is_excused_once(
    blocks: list[tuple[str, int]], monkeypatch: pytest.MonkeyPatch, *, fails: bool
) -> None:
    queue = QueueWorld().client().queue("q")
    queue.now(queue.produce("job"))
    (message,) = queue.now(queue.consume())
    now, failed = 0.0, list[watchdog.Attempt]()
    monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(settle, "_revoked", OrderedDict())
    options = ConsumerOptions(None, "default", 1, None, pass_message=False, time_limit=10)
    dog = watchdog.Watchdog(queue.shards, options, failed.append)

    async def block(owner: str, seconds: int) -> None:
        nonlocal now
        if owner == "other":
            settle.HANDLED.set(None)
        for _ in range(seconds):
            now += 1
            dog.check(now)

    async def handle() -> None:
        dog.begin(message, asyncio.current_task())
        for owner, seconds in blocks:
            await asyncio.create_task(block(owner, seconds))

    asyncio.run(handle())
    assert len(failed) == fails
