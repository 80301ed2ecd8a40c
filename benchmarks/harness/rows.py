"""Describes what is measured: a suite has rows, and a row runs one load on several systems."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from benchmarks.harness.metrics import RATE, Metric
from benchmarks.servers import Deployment, Servers

WARM_UP_S = 0.1


class WrongReplyError(Exception):
    """A system returned something other than what was written to it."""

    def __init__(self, subject: str, got: object, expected: object) -> None:
        super().__init__(f"wrong reply for {subject}: got {got!r:.200}, expected {expected!r:.200}")


class System(NamedTuple):
    """A column of a table: servers, and a function that connects the kind of client that the row's load uses.

    Systems with equal deployments share servers. Each `variant` gets its own line in the table.
    """

    name: str
    deployment: Deployment
    connect: Callable[["Session"], Awaitable[Any]]
    variant: str = ""

    @property
    def label(self) -> str:
        """The name with the variant, which is unique in a row."""
        return f"{self.name} ({self.variant})" if self.variant else self.name


class Session(NamedTuple):
    """One system during one row. `name` is for its queue or channel, and `stack` closes its clients."""

    name: str
    system: System
    servers: Servers
    stack: AsyncExitStack
    is_blocking: bool

    async def connect(self) -> Any:
        """Return a new client."""
        return await self.system.connect(self)

    def awaitable(self, call: Callable[..., Any]) -> Callable[..., Coroutine[Any, Any, Any]]:
        """Return a call of a client as a coroutine function, so that one load drives both kinds of clients.

        A blocking call does not return to the event loop. The wrapper costs about 0.2 us.
        """

        async def wrapper(*arguments: object) -> Any:
            return call(*arguments)

        return wrapper if self.is_blocking else call


@dataclass
class Load:
    """The work of a row. Its fields are parameters; each system gets a new instance, which can hold state.

    With `tasks`, that many tasks share an asyncio client. Without, the load uses a blocking client if there is one.
    """

    tasks: int = 0
    length: ClassVar[float] = 1.0  # of a round, relative to that of the command line
    is_one_off: ClassVar[bool] = False  # whether it has one round, on new servers

    def __post_init__(self) -> None:
        self.client_pids: list[int] = []  # client processes besides this one
        self.backend_pids: list[int] = []  # processes that the servers have started for these clients
        self.latencies_us: list[int] = []  # of the last run
        self.gauge = 0.0  # a figure of the last run that only the load can measure

    async def open(self, session: Session) -> None:
        """Connect the clients, before the first round."""

    async def prepare(self, seconds: float) -> None:
        """Warm up before a round of this length."""
        await self.run(WARM_UP_S)

    async def run(self, seconds: float) -> int:
        """Do the timed work, and return the number of operations."""
        raise NotImplementedError

    async def verify(self) -> None:
        """Check what the round has written."""


class Counted(Load):
    """Work whose amount is set before it begins. A round has as much as the last one would have done in its time."""

    count_min: ClassVar[int]
    count_max: ClassVar[int]
    _count = 0
    _per_s = 0.0

    async def set_up(self, total: int) -> None:
        """Do what so many operations need before the timed work."""

    async def work(self, total: int) -> None:
        """Do so many operations."""
        raise NotImplementedError

    async def prepare(self, seconds: float) -> None:
        """Set the round up. Before the first one, two rounds warm up and find the speed."""
        for length_s in (0.0, seconds / 2) if not self._per_s else ():
            await self._plan(length_s)
            await self.run(length_s)
        await self._plan(seconds)

    async def run(self, seconds: float) -> int:
        """Do the work that was planned."""
        started = time.perf_counter()
        await self.work(self._count)
        self._per_s = self._count / (time.perf_counter() - started)
        return self._count

    async def _plan(self, seconds: float) -> None:
        self._count = max(self.count_min, min(self.count_max, int(self._per_s * seconds)))
        await self.set_up(self._count)


class Idle(Load):
    """No work, for the CPU time of servers at rest."""

    length, is_one_off = 10.0, True

    async def prepare(self, seconds: float) -> None:
        """Wait for the end of elections and other startup work."""
        await asyncio.sleep(3.0)

    async def run(self, seconds: float) -> int:
        """Wait."""
        await asyncio.sleep(seconds)
        return 0


def pace(rate_per_s: int, seconds: float) -> Iterator[float]:
    """Yield planned times at a fixed rate, each when it is due. This blocks: asyncio's timers are up to 1 ms late."""
    started = time.perf_counter()
    for number in range(math.ceil(seconds * rate_per_s)):
        planned_at = started + number / rate_per_s
        if (wait_s := planned_at - time.perf_counter()) > 0:
            time.sleep(wait_s)
        yield planned_at


class Target(NamedTuple):
    """A limit for the figure of `subject`, divided by that of `other` if there is one. Both are labels of systems."""

    limit: float
    other: str = ""
    subject: str = "gimmal"
    metric: Metric | None = None  # by default the first of the row


class Row(NamedTuple):
    """One measurement. Each metric gets a line in the table."""

    name: str
    title: str
    load: Load
    systems: Sequence[System]
    targets: Sequence[Target] = ()
    metrics: Sequence[Metric] = (RATE,)


class Suite(NamedTuple):
    """Rows that share tables. `notes` say in Markdown what the systems are, and what their replies promise."""

    name: str
    rows: Sequence[Row]
    notes: str
