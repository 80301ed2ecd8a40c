"""A process of `gimmal bench`: runs its share of the callers in one event loop, on the orders of `gimmal.bench.load`.

It replies once when it is ready, and once to each order. If its parent exits, it removes its data and exits too.
"""

import asyncio
import logging
import math
import selectors
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from time import monotonic
from typing import Final, Literal, TypeAlias

from gimmal.bench.plan import Plan
from gimmal.bench.samples import Meter
from gimmal.bench.verdict import Verdict
from gimmal.bench.workloads import CALLERS, Caller, Context
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.errors import GimmalError, PermissionDenied

Order: TypeAlias = Literal["start", "sample", "stop", "finish"]

CHECK_S: Final = 30.0
"""How long the last check waits for a cluster that is recovering."""
REMOVE_S: Final = 10.0
_PAUSE_AFTER_ERROR_S: Final = 0.05
_SLEEP_MAX_S: Final = 0.5  # at a low rate, a caller still notices the end soon


class Callers:
    """The callers of the process with this index, with their measurements and findings."""

    def __init__(self, db: AsyncClient, plan: Plan, partitions: int, index: int) -> None:
        self.meter, self.verdict = Meter(), Verdict()
        self._plan = plan
        context = Context(db, plan, partitions, self.verdict.findings)
        numbers = range(index, plan.concurrency, plan.processes)
        self._callers = {number: CALLERS[plan.workload](context, number) for number in numbers}
        self._tasks: list[asyncio.Task[None]] = []
        self._stopped_at = math.inf

    async def open(self) -> None:
        # All have to end before an error is raised, or some would still write while their data is being removed.
        for error in await asyncio.gather(*(one.open() for one in self._callers.values()), return_exceptions=True):
            if error is not None:
                raise error

    def start(self) -> None:
        now, rate, self._stopped_at = monotonic(), self._plan.rate, math.inf
        self._tasks = [
            asyncio.create_task(
                self._call_at_once(caller)
                if rate is None
                else self._call_on_schedule(caller, now + number / rate, self._plan.concurrency / rate)
            )
            for number, caller in self._callers.items()
        ]

    async def stop(self) -> None:
        """Let the calls in progress end. Cancelling them would leave their outcome unknown."""
        self._stopped_at, tasks, self._tasks = monotonic(), self._tasks, []
        await asyncio.gather(*tasks)

    async def _call_at_once(self, caller: Caller) -> None:
        while (now := monotonic()) < self._stopped_at:
            if not await self._call(caller, now, now):
                await asyncio.sleep(_PAUSE_AFTER_ERROR_S)

    async def _call_on_schedule(self, caller: Caller, planned_at: float, period_s: float) -> None:
        """Keep the schedule after a stall, so that each call that was due meanwhile counts its wait as latency."""
        while (now := monotonic()) < self._stopped_at:
            if now < planned_at:
                await asyncio.sleep(min(planned_at - now, _SLEEP_MAX_S))
                continue
            if not await self._call(caller, planned_at, now):
                await asyncio.sleep(0)  # a call can fail without giving way to other tasks
            planned_at += period_s
        self.meter.sample.skipped += max(0, int((self._stopped_at - planned_at) / period_s))

    async def _call(self, caller: Caller, planned_at: float, started_at: float) -> bool:
        """Make and record one call, and return whether it has succeeded."""
        failure = ""
        try:
            await caller.call()
        except GimmalError as error:
            failure = type(error).__name__
        self.meter.record(caller.partition, planned_at, started_at, monotonic(), failure)
        if caller.is_behind:
            await self._catch_up(caller)
        return not failure

    async def _catch_up(self, caller: Caller) -> None:
        started_at = monotonic()
        try:
            await caller.catch_up()
        except GimmalError as error:
            self.meter.record(caller.partition, started_at, started_at, monotonic(), type(error).__name__)
        self.meter.sample.outage_s = max(self.meter.sample.outage_s, monotonic() - started_at)

    async def check(self, patience_s: float = CHECK_S) -> None:
        problems = await asyncio.gather(*(_insist(caller.check, patience_s) for caller in self._callers.values()))
        if problem := next(filter(None, problems), ""):
            self.verdict.doubt = f"some data could not be read within {patience_s:g} s: {problem}"

    async def remove(self, patience_s: float = REMOVE_S) -> None:
        problems = await asyncio.gather(*(_insist(caller.remove, patience_s) for caller in self._callers.values()))
        self.verdict.has_leftovers = any(problems)


async def _insist(step: Callable[[], Awaitable[bool | None]], patience_s: float) -> str:
    """Repeat a step while it fails or returns False. Return why it has not succeeded in time, or an empty text."""
    give_up_at = monotonic() + patience_s
    while True:
        try:
            problem = "messages have not arrived" if await step() is False else ""
        except PermissionDenied as error:
            return str(error)
        except GimmalError as error:
            problem = f"{type(error).__name__}: {error}"
        if not problem or monotonic() >= give_up_at:
            return problem
        await asyncio.sleep(_PAUSE_AFTER_ERROR_S)


class _TimedSelector(selectors.DefaultSelector):
    """Measures how long the event loop waits. CPU time would miss a process that is slow because it gets no core."""

    def __init__(self) -> None:
        super().__init__()
        self._since, self._waited_s = monotonic(), 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        started_at = monotonic()
        events = super().select(timeout)
        if timeout != 0:
            self._waited_s += monotonic() - started_at
        return events

    def take_busy_share(self) -> float:
        """Return the share of the time since the last call in which the loop had work."""
        now = monotonic()
        share = 1 - self._waited_s / (now - self._since)
        self._since, self._waited_s = now, 0.0
        return share


async def _serve(parent: Connection, selector: _TimedSelector) -> Verdict:
    plan, index = parent.recv()
    async with connect_async(plan.url, timeout=plan.timeout_s) as db:
        callers = Callers(db, plan, len((await db.cluster()).partitions), index)
        try:
            await callers.open()
            parent.send(callers.meter.take(0.0))
            while (order := await asyncio.to_thread(parent.recv)) != "finish":
                if order == "start":
                    callers.start()
                elif order == "stop":
                    await callers.stop()
                parent.send(callers.meter.take(selector.take_busy_share()))
            await callers.check()
        finally:
            await callers.stop()
            await callers.remove()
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
    main(int(sys.argv[1]))
