"""Runs rows in alternating rounds: all systems of a row run side by side, and each round starts with the next one."""

import asyncio
import gc
import os
import re
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from time import perf_counter

from benchmarks.harness.metrics import Round
from benchmarks.harness.rows import Load, Row, Session, System
from benchmarks.processes import cpu_seconds
from benchmarks.servers import Deployment, NotInstalledError, Servers

Results = dict[str, list[Round]]
"""The rounds of one row, by the label of the system."""


class Runner:
    """Measures rows. Servers keep running until a row does not need them, or until `close`."""

    def __init__(self, rounds: int, seconds: float) -> None:
        self.not_installed: set[str] = set()
        self._rounds = rounds
        self._seconds = seconds
        self._running: dict[Deployment, tuple[Servers, ExitStack]] = {}

    def measure(self, row: Row) -> Results:
        """Run all rounds of a row. Systems whose server is not installed are left out."""
        self.close(keep=[] if row.load.is_one_off else [system.deployment for system in row.systems])
        systems = [system for system in row.systems if self._start(system.deployment)]
        return asyncio.run(self._alternate(row, systems))

    def close(self, keep: Sequence[Deployment] = ()) -> None:
        """Stop servers."""
        with ExitStack() as stopping:
            for deployment in self._running.keys() - set(keep):
                stopping.push(self._running.pop(deployment)[1])

    def _start(self, deployment: Deployment) -> bool:
        if deployment not in self._running:
            try:
                with ExitStack() as stack:
                    self._running[deployment] = deployment.start(stack), stack.pop_all()
            except NotInstalledError as error:
                self.not_installed.add(str(error))
        return deployment in self._running

    async def _alternate(self, row: Row, systems: Sequence[System]) -> Results:
        results: Results = {system.label: [] for system in systems}
        async with AsyncExitStack() as stack:
            turns = []
            for system in systems:
                load, (servers, _) = replace(row.load), self._running[system.deployment]
                name = "-".join(re.findall(r"\w+", f"{row.name} {system.label}"))
                await load.open(Session(name, system, servers, stack, is_blocking=not load.tasks))
                turns.append((system.label, load, servers))
            pids = "; ".join(f"{label} {' '.join(map(str, servers.pids))}" for label, _, servers in turns)
            print(f"{row.name}: pids: client {os.getpid()}; {pids}", file=sys.stderr)
            for _ in range(1 if row.load.is_one_off else self._rounds):
                for label, load, servers in turns:
                    try:
                        results[label].append(await run_round(load, servers, load.length * self._seconds))
                    except Exception as error:
                        error.add_note(f"system: {label}")
                        raise
                turns = turns[1:] + turns[:1]
        return results


async def run_round(load: Load, servers: Servers, seconds: float) -> Round:
    """Prepare, run and verify a load. Only the run is measured."""
    await load.prepare(seconds)
    gc.collect()
    clients, server_pids = [os.getpid(), *load.client_pids], [*servers.pids, *load.backend_pids]
    before_s = {pid: cpu_seconds(pid) for pid in (*clients, *server_pids)}
    started = perf_counter()
    operations = await load.run(seconds)
    elapsed_s = perf_counter() - started
    used_s = {pid: cpu_seconds(pid) - before for pid, before in before_s.items()}
    await load.verify()
    client_s, servers_s = sum(used_s[pid] for pid in clients), [used_s[pid] for pid in server_pids]
    return Round(operations, elapsed_s, client_s, servers_s, load.latencies_us, load.gauge)
