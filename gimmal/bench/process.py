"""A process of `gimmal bench`: runs its share of the callers in one event loop, on the orders of `gimmal.bench.load`.

It replies once when it is ready, and once to each order. If its parent exits, it removes its data and exits too.
"""

import asyncio
import logging
import math
import selectors
import sys
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from multiprocessing.connection import Connection
from time import perf_counter  # on Windows before Python 3.13, `monotonic` has steps of 16 ms
from typing import Final, Literal, TypeAlias

from gimmal.bench.plan import Plan
from gimmal.bench.samples import Meter, Sample
from gimmal.bench.verdict import Verdict
from gimmal.bench.workloads import CALLERS, Caller, Context
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.client.low_level import AsyncLowLevelClient
from gimmal.client.net.direct_reads import DirectReads
from gimmal.errors import GimmalError, OperationTimeout, OutOfDisk, OutOfMemory, PermissionDenied, QueueFull
from gimmal.system.children import inherited_socket
from gimmal.system.signals import ignore_ctrl_break
from gimmal.timing.backoff import QUICK_RETRY_S

Order: TypeAlias = Literal["start", "sample", "stop", "finish"]

_CHECK_S: Final = 30.0
"""How long the last check waits for a cluster that is recovering."""
_REMOVE_S: Final = 10.0
_REMOVING_MAX: Final = 64
"""Callers that remove their data at a time. Each deletes all its keys at once, so thousands would overload nodes."""
_SLEEP_MAX_S: Final = 0.5  # at a low rate, a caller still notices the end soon
_FULL: Final = (OutOfMemory, OutOfDisk, QueueFull)  # receiving makes room
_NOT_ARRIVED: Final = "messages have not arrived"


class Callers:
    """The callers of the process with this index, with their measurements and findings."""

    def __init__(self, db: AsyncClient, direct_reads: DirectReads, plan: Plan, partitions: int, index: int) -> None:
        self.verdict = Verdict()
        self._meter = Meter(self.verdict.findings)
        self._plan = plan
        self._direct_reads = direct_reads
        context = Context(db, plan, partitions, self.verdict.findings)
        numbers = range(index, plan.concurrency, plan.processes)
        self._callers = {number: CALLERS[plan.workload](context, number) for number in numbers}
        self._tasks: list[asyncio.Task[None]] = []
        self._stopped_at = math.inf
        self._removing = asyncio.Semaphore(max(1, _REMOVING_MAX // plan.processes))

    async def open(self) -> None:
        await _await_all(caller.open() for caller in self._callers.values())

    def start(self) -> None:
        now, rate, self._stopped_at = perf_counter(), self._plan.rate, math.inf
        self._tasks = [
            asyncio.create_task(
                self._call_at_once(caller)
                if rate is None
                else self._call_on_schedule(caller, now + number / rate, self._plan.concurrency / rate)
            )
            for number, caller in self._callers.items()
        ]

    def sample(self, busy: float) -> Sample:
        """Return the calls since the last sample, or raise the error of a caller that has crashed."""
        for task in self._tasks:
            if task.done():
                task.result()
        self._meter.sample.direct_reads, self._direct_reads.answered = self._direct_reads.answered, 0
        return self._meter.take(busy)

    async def stop(self) -> None:
        """Let the calls in progress end. Cancelling them would leave their outcome unknown."""
        self._stopped_at, tasks, self._tasks = perf_counter(), self._tasks, []
        await _await_all(tasks)

    async def _call_at_once(self, caller: Caller) -> None:
        while (now := perf_counter()) < self._stopped_at:
            if not await self._call(caller, now, now):
                await asyncio.sleep(QUICK_RETRY_S)

    async def _call_on_schedule(self, caller: Caller, planned_at: float, period_s: float) -> None:
        """Keep the schedule after a stall, so that each call that was due meanwhile counts its wait as latency."""
        while (now := perf_counter()) < self._stopped_at:
            if now < planned_at:
                await asyncio.sleep(min(planned_at - now, _SLEEP_MAX_S))
                continue
            if not await self._call(caller, planned_at, now):
                await asyncio.sleep(0)  # a call can fail without giving way to other tasks
            planned_at += period_s
        self._meter.record_overdue(self._stopped_at - planned_at, period_s)

    async def _call(self, caller: Caller, planned_at: float, started_at: float) -> bool:
        """Make and record one call, and return whether it has succeeded."""
        failure = None
        try:
            if caller.is_behind:
                await caller.catch_up()
            if caller.is_behind:  # sending more would look like service
                raise OperationTimeout(_NOT_ARRIVED, maybe_applied=False)
            await caller.call()
        except GimmalError as error:
            failure = type(error)
        self._meter.record(
            caller.partition, planned_at, started_at, perf_counter(), failure.__name__ if failure else ""
        )
        if failure in _FULL or (failure is None and caller.is_behind):
            await self._catch_up(caller)
        return failure is None

    async def _catch_up(self, caller: Caller) -> None:
        started_at = perf_counter()
        try:
            await caller.catch_up()
        except GimmalError as error:
            self._meter.record(caller.partition, started_at, started_at, perf_counter(), type(error).__name__)
        self._meter.sample.outage_s = max(self._meter.sample.outage_s, perf_counter() - started_at)

    async def finish(self, has_patience: Callable[[], bool]) -> None:
        """Check and remove the data. No caller waits for another's check, because the process may be killed soon."""

        async def finish_one(caller: Caller) -> None:
            if problem := await _insist(caller.check, has_patience):
                self.verdict.doubt = f"some data could not be read at the end: {problem}"
            await self._remove(caller)

        await _await_all(map(finish_one, self._callers.values()))

    async def abort(self) -> None:
        """Remove the data without a check."""
        with suppress(Exception):  # an earlier error is being raised
            await self.stop()
        await _await_all(map(self._remove, self._callers.values()))

    async def _remove(self, caller: Caller) -> None:
        async with self._removing:
            if not self.verdict.has_leftovers:
                await self._remove_now(caller)
                return
        await self._remove_now(caller)  # in an outage, taking turns would add up the timeouts of all callers

    async def _remove_now(self, caller: Caller) -> None:
        give_up_at = perf_counter() + _REMOVE_S
        if await _insist(caller.remove, lambda: perf_counter() < give_up_at):
            self.verdict.has_leftovers = True


async def _await_all(steps: Iterable[Awaitable[None]]) -> None:
    """Raise an error only when all steps have ended, or some would still write while their data is being removed."""
    for error in await asyncio.gather(*steps, return_exceptions=True):
        if error is not None:
            raise error


async def _insist(step: Callable[[], Awaitable[bool | None]], has_patience: Callable[[], bool]) -> str:
    """Repeat a step while it fails or returns False. Return why it has not succeeded in time, or an empty text."""
    while True:
        try:
            problem = _NOT_ARRIVED if await step() is False else ""
        except PermissionDenied as error:
            return str(error)
        except GimmalError as error:
            problem = f"{type(error).__name__}: {error}"
        if not problem or not has_patience():
            return problem
        await asyncio.sleep(QUICK_RETRY_S)


class _TimedSelector(selectors.DefaultSelector):
    """Measures how long the event loop waits. CPU time would miss a process that is slow because it gets no core."""

    def __init__(self) -> None:
        super().__init__()
        self._since, self._waited_s = perf_counter(), 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        started_at = perf_counter()
        events = super().select(timeout)
        if timeout != 0:
            self._waited_s += perf_counter() - started_at
        return events

    def take_busy_share(self) -> float:
        """Return the share of the time since the last call in which the loop had work."""
        now = perf_counter()
        share = 1 - self._waited_s / (now - self._since)
        self._since, self._waited_s = now, 0.0
        return share


async def _serve(parent: Connection, selector: _TimedSelector) -> Verdict:
    plan, index = parent.recv()
    async with connect_async(plan.url, timeout=plan.timeout_s) as db:
        callers = Callers(db, AsyncLowLevelClient(db).direct_reads, plan, len((await db.cluster()).partitions), index)
        try:
            await callers.open()
            parent.send(callers.sample(0.0))
            while (order := await asyncio.to_thread(parent.recv)) != "finish":
                if order == "start":
                    callers.start()
                elif order == "stop":
                    await callers.stop()
                parent.send(callers.sample(selector.take_busy_share()))
            give_up_at = perf_counter() + _CHECK_S
            await callers.finish(lambda: perf_counter() < give_up_at and not parent.poll())  # readable if it has exited
        except BaseException:
            await callers.abort()
            raise
    return callers.verdict


def main(descriptor: int) -> None:
    """Serve the parent at the other end of this socket. The last reply is the verdict or an error."""
    logging.getLogger("gimmal").addHandler(logging.NullHandler())  # the report has the errors and the failovers
    selector = _TimedSelector()
    with (
        suppress(EOFError, ConnectionError),
        Connection(descriptor) as parent,
        asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner,
    ):
        try:
            parent.send(runner.run(_serve(parent, selector)))
        except GimmalError as error:
            parent.send(error)


if __name__ == "__main__":
    ignore_ctrl_break()
    main(inherited_socket(int(sys.argv[1])))
