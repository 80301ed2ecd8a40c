"""Runs one row on a new cluster, and finds out what it has done to the bystander and the nodes."""

import asyncio
import re
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple, TypeAlias

import gimmal
from benchmarks.limits.bystander import Write, bystander
from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from gimmal.wire.limits import TIMEOUT_MAX_S

TAG = "{limit}"
"""The hash tag of all that a row wants in one partition. `Trial.fail_over` kills the leader of that partition."""

_ROW_TIMEOUT_S = 180.0
_AFTERMATH_S = 1.0
_FAILOVER = "failover"
_FENCED = re.compile(r"node (\S+) \(incarnation (\d+), at \S+\) was fenced")


class Outcome(NamedTuple):
    """What a row has caused. `longest_write_s` leaves out the writes that a killed node has delayed."""

    longest_write_s: float
    slowest_phase: str
    failover_write_s: float
    peak_bytes: int
    took_s: float
    faults: list[str]


class Trial:
    """What a row works with. `db` has the longest timeout, and `stack` is closed after the row."""

    def __init__(self, cluster: LocalCluster, db: gimmal.AsyncClient, stack: AsyncExitStack) -> None:
        self.cluster = cluster
        self.db = db
        self.stack = stack
        self._phases = [(0.0, "reach")]
        self._killed: set[tuple[str, int]] = set()
        self._peak_bytes = 0

    def begin(self, phase: str) -> None:
        """Name what the row does from now on, for the report."""
        self._phases.append((time.monotonic(), phase))

    @contextmanager
    def exceeding(self, error: type[Exception]) -> Iterator[None]:
        """Fail unless the block raises the error."""
        self.begin("exceed")
        try:
            yield
        except error:
            return
        raise AssertionError(f"no {error.__name__} above the limit")

    async def connect(self) -> gimmal.AsyncClient:
        """Return a further client."""
        return await self.stack.enter_async_context(self.cluster.connect_async(timeout=TIMEOUT_MAX_S))

    async def total(self, field: str) -> int:
        """Return the sum of a field in the status of the running nodes."""
        addresses = [self.cluster.addresses[name] for name in self.cluster.pids]
        statuses = [await asyncio.to_thread(ask_status, address, TIMEOUT_MAX_S) for address in addresses]
        return sum(int(status[field]) for status in statuses)

    async def wait_for(self, field: str, condition: Callable[[int], bool]) -> None:
        """Wait until the `total` of a field meets a condition."""
        give_up_at = time.monotonic() + TIMEOUT_MAX_S
        while not condition(total := await self.total(field)):
            assert time.monotonic() < give_up_at, f"{field} stays at {total:,}"
            await asyncio.sleep(0.2)

    async def settle(self) -> None:
        """Wait until the followers have applied all writes too, so that two pauses do not count as one."""
        await self.db.incr(f"{TAG}settled")
        await asyncio.to_thread(self.cluster.wait_healthy)

    async def expect_failure(self, name: str) -> None:
        """Note that the row is about to kill a node, so that it is right to fence it."""
        self._killed |= {(name, node.incarnation) for node in (await self.db.cluster()).nodes if node.name == name}
        self._measure_memory()
        self.begin(_FAILOVER)

    async def fail_over(self) -> None:
        """Kill the leader of `TAG`. When another one serves, start it again, and wait until it leads its share."""
        name = await asyncio.to_thread(self.cluster.leader_of, TAG)
        await self.expect_failure(name)
        self.cluster.kill(name)
        await self.db.incr(f"{TAG}failovers")
        self.begin("return")
        self.cluster.start(name)
        await asyncio.to_thread(self.cluster.wait_healthy)
        await asyncio.to_thread(self.cluster.wait_balanced)
        self.begin("check")

    def _measure_memory(self) -> None:
        for pid in self.cluster.pids.values():
            (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
            self._peak_bytes = max(self._peak_bytes, 1024 * int(peak_kib))

    def _phase_of(self, write: Write) -> str:
        """Return the phase in which a write has begun, or the failover if that has begun before its end."""
        if any(phase == _FAILOVER and write.began_at <= at <= write.ended_at for at, phase in self._phases):
            return _FAILOVER
        return next(phase for at, phase in reversed(self._phases) if at <= write.began_at)

    def _faults_of_nodes(self) -> list[str]:
        logs = "".join(map(self.cluster.logs, self.cluster.names))
        fenced = {(name, int(incarnation)) for name, incarnation in _FENCED.findall(logs)}
        return [
            *(f"{name} was fenced" for name, _ in sorted(fenced - self._killed)),
            *(f"no log shows that the killed {name} was fenced" for name, _ in sorted(self._killed - fenced)),
            *(f"{name} has exited" for name in self.cluster.names if self.cluster.exit_status(name) is not None),
        ]

    def outcome(self, writes: list[Write], took_s: float, faults: list[str]) -> Outcome:
        """Return the outcome. `faults` are those that the row has found itself."""
        self._measure_memory()
        durations = [(write.took_s, self._phase_of(write)) for write in writes]
        longest_s, slowest_phase = max(((s, phase) for s, phase in durations if phase != _FAILOVER), default=(0.0, ""))
        failover_s = max((s for s, phase in durations if phase == _FAILOVER), default=0.0)
        errors = Counter(f"{write.error} ({self._phase_of(write)})" for write in writes if write.error)
        failed = [f"{count} writes of the bystander raised {error}" for error, count in errors.items()]
        faults = [*faults, *(failed if writes else ["the bystander has crashed"]), *self._faults_of_nodes()]
        return Outcome(longest_s, slowest_phase, failover_s, self._peak_bytes, took_s, faults)


Row: TypeAlias = Callable[[Trial], Awaitable[None]]


async def run_trial(row: Row) -> Outcome:
    """Run a row. Its own error is a fault in the outcome, and its traceback goes to standard error."""
    began_at, faults = time.monotonic(), []
    with LocalCluster(3, data_dir=True, network_faults=False) as cluster:
        with bystander(cluster.seeds) as writes:
            async with cluster.connect_async(timeout=TIMEOUT_MAX_S) as db, AsyncExitStack() as stack:
                trial = Trial(cluster, db, stack)
                try:
                    await asyncio.wait_for(row(trial), _ROW_TIMEOUT_S)
                except (gimmal.GimmalError, AssertionError, TimeoutError) as error:
                    traceback.print_exc()
                    faults.append(repr(error))
            await asyncio.sleep(_AFTERMATH_S)  # nodes free some things after they have replied
        return trial.outcome(writes, time.monotonic() - began_at, faults)


def padded(name: object, size_bytes: int) -> str:
    """Return a name of this size in the partition of `TAG`."""
    return f"{TAG}{name}".ljust(size_bytes, ".")


def value_of(size_bytes: int) -> bytes:
    """Return a value that has this size with its encoding. The size is more than 258 bytes."""
    return bytes(size_bytes - (3 if size_bytes < 2**16 + 3 else 5))
