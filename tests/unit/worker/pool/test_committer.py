"""When a committer lets its next batch grow, on three nodes in simulated time."""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any, TypeAlias

import pytest

from gimmal.client.calls.flows import Flow, QueueClient
from gimmal.client.queues.consumer_core import ConsumerCore, ConsumerOptions
from gimmal.worker.pool import committer
from gimmal.worker.pool.batches import Handling
from gimmal.worker.pool.turns import UNCOMMITTED, SharedFeed, Turns
from tests.harness.cluster.awaited import run
from tests.harness.cluster.transactions import Steps
from tests.unit.worker.pool.test_batches import Scene

pytestmark = pytest.mark.slow

MOMENT_S = 0.02
"""Far less than a commit takes here."""


class Consumer:
    """Has started jobs that read nothing. With `has_backlog`, they are all that its request has asked for."""

    def __init__(
        self,
        patch: pytest.MonkeyPatch,
        loop: asyncio.AbstractEventLoop,
        jobs: int,
        *,
        has_backlog: bool,
        delay_s: float = 0.04,
    ) -> None:
        self.scene = scene = Scene(jobs)
        self.world = world = scene.world
        world.fate = lambda address, message: delay_s
        patch.setattr(committer, "time", SimpleNamespace(monotonic=lambda: world.now))
        patch.setattr(committer, "asyncio", SimpleNamespace(get_running_loop=lambda: loop, sleep=self._sleep))
        slots = jobs if has_backlog else jobs + 1
        self.feed = feed = SharedFeed(Turns(slots), slots, 0, lambda: None, lambda: False)
        feed.start_request()
        feed.end_request(scene.messages, world.now)
        self.running = [feed.take(world.now) for _ in range(jobs)]
        options = ConsumerOptions(None, "default", slots, None, pass_message=False)
        core = ConsumerCore(scene.queue.shards, scene.client.values, options)
        runner: Any = self._run
        self.committer = committer.Committer(QueueClient(runner, scene.client.values, {}), core, feed, lambda: None)
        self._loop = loop
        self.commit_s = self.waited_s = 0.0
        self._next_ends_after_s = math.inf

    async def _sleep(self, seconds: float) -> None:
        self.world.run(seconds)
        self.waited_s += seconds
        if self.waited_s >= self._next_ends_after_s:
            self._next_ends_after_s = math.inf
            self._end_job()

    async def _run(self, flow: Flow[None], timeout: None, *, extra_s: float) -> None:
        began = self.world.now
        run(self.world, self.scene.db._run_flow(flow, timeout))
        self.commit_s = self.world.now - began

    async def _commit(self) -> None:
        self.committer.start()
        while not self.committer.is_idle:
            await asyncio.sleep(0)

    def _end_job(self) -> None:
        message = self.running.pop()
        assert message is not None
        steps = Steps(self.scene.client).incr("paid").ack(message)
        self.committer.add(Handling(message, self.world.now, steps.buffer))
        self.feed.end(message, UNCOMMITTED, self.world.now)

    def commit_one(self, next_ends_after_s: float = math.inf) -> int:
        """End a job, and another one if its batch waits so long. Return how many jobs its commit has completed."""
        before, self.waited_s, self._next_ends_after_s = self.world.value("paid"), 0.0, next_ends_after_s
        self._end_job()
        self._loop.run_until_complete(self._commit())
        completed: int = self.world.value("paid") - before
        return completed


Start: TypeAlias = Callable[..., Consumer]


@pytest.fixture
def after_a_commit(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    def start(jobs: int, **options: Any) -> Consumer:
        consumer = Consumer(monkeypatch, loop, jobs, **options)
        assert (consumer.commit_one(), consumer.waited_s) == (1, 0), "the first batch waits for nothing"
        assert consumer.commit_s > 4 * MOMENT_S
        return consumer

    with closing(asyncio.new_event_loop()) as loop:
        yield start


def test_with_a_backlog_a_job_that_ends_soon_joins_the_batch(after_a_commit: Start) -> None:
    consumer = after_a_commit(3, has_backlog=True)
    assert consumer.commit_one(next_ends_after_s=2 * MOMENT_S) == 2
    assert consumer.feed.is_flushed


def test_a_batch_waits_for_a_long_job_as_long_as_the_last_commit_took(after_a_commit: Start) -> None:
    consumer = after_a_commit(3, has_backlog=True)
    commit_s = consumer.commit_s
    assert consumer.commit_one() == 1
    assert consumer.waited_s == pytest.approx(commit_s, abs=MOMENT_S)


def test_the_wait_after_a_slow_commit_is_limited(after_a_commit: Start) -> None:
    consumer = after_a_commit(3, has_backlog=True, delay_s=0.3)
    assert consumer.commit_s > 1
    assert consumer.commit_one() == 1
    assert consumer.waited_s < 0.5 + MOMENT_S


def test_without_a_backlog_a_job_commits_at_once(after_a_commit: Start) -> None:
    consumer = after_a_commit(3, has_backlog=False)
    assert (consumer.commit_one(), consumer.waited_s) == (1, 0)


def test_long_after_the_last_commit_a_job_commits_at_once(after_a_commit: Start) -> None:
    consumer = after_a_commit(3, has_backlog=True)
    consumer.world.run(consumer.commit_s + MOMENT_S)
    assert (consumer.commit_one(), consumer.waited_s) == (1, 0)


@pytest.mark.parametrize("is_stopped", [False, True], ids=["end of the backlog", "shutdown"])
def test_the_last_job_waits_for_no_other(after_a_commit: Start, is_stopped: bool) -> None:
    consumer = after_a_commit(2, has_backlog=True)
    if is_stopped:
        consumer.feed.stop()
    assert consumer.commit_one() == 1
    assert consumer.waited_s < MOMENT_S
    assert consumer.feed.is_over == is_stopped
