"""The load of `gimmal bench`, in the alternating rounds of the benchmarks."""

import asyncio
from dataclasses import dataclass

from benchmarks.harness.rows import Load, Session
from benchmarks.scale.validity import check_data
from gimmal.bench.load import prepared
from gimmal.bench.plan import Plan

TIMEOUT_S = 60  # of a call: it has to outlast a fence, so that the run can report that


@dataclass
class Writes(Load):
    """Increments counters from `tasks` callers in each process, and checks them after the last round."""

    processes: int = 1
    _calls = 0

    async def open(self, session: Session) -> None:
        """Start the processes, which create their keys."""
        callers = self.processes * self.tasks
        plan = Plan(session.servers.url, "keys", self.processes, callers, reads=0, timeout_s=TIMEOUT_S)
        self._load = session.stack.enter_context(prepared(plan))
        session.stack.push(lambda error, *_: None if error else check_data(self._load, self._calls))
        self.client_pids = self._load.pids

    async def run(self, seconds: float) -> int:
        """Return the number of confirmed writes."""
        self._load.start()
        await asyncio.sleep(seconds)
        calls = self._load.stop().served.total()
        self._calls += calls
        return calls
