"""A cluster under load grows by two nodes, drains two, and loses one for good.

Each writer increments its own counter at a fixed rate, so the longest call is also the longest time in which a key
could not be written. At the end, each counter must match its acknowledged increments.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.harness.metrics import percentile
from benchmarks.harness.report import table_of, verdict
from benchmarks.pages import GREY, RED, chart
from gimmal.admin.requests import ask_status
from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster

VALUES, WRITERS = 500_000, 64
PERIOD_S, POLL_S, STEADY_S, TIMEOUT_S = 0.1, 0.5, 10.0, 300.0
P99_RISE_MAX_MS, LONGEST_MAX_MS = 20, 250  # the targets while nodes join or are drained


def phases(cluster: LocalCluster) -> Iterator[str]:
    """Change the cluster, and yield the name of each change after it. The caller waits until it is balanced."""
    time.sleep(STEADY_S)
    yield "steady"
    cluster.add_node()
    cluster.add_node()
    yield "two nodes join"
    is_follower = {name: ask_status(at, 5.0)["meta_role"] != "leader" for name, at in cluster.addresses.items()}
    leaving = sorted(is_follower, key=is_follower.__getitem__)[:2]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: cluster.drain(name, TIMEOUT_S), leaving))
    for name in leaving:
        cluster.stop(name)
        cluster.forget(name, TIMEOUT_S)
    yield "two nodes are drained"
    cluster.add_node()
    yield "a node joins"
    cluster.kill(cluster.names[0])
    cluster.forget(cluster.names[0], TIMEOUT_S)
    yield "a node is lost"


class Run:
    """Records calls and replicas during the phases. Times are seconds since its start."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.rows: list[dict[str, str]] = []
        self.phases: dict[str, float] = {}
        self.calls: list[tuple[float, float]] = []  # start and duration
        self.replicas: dict[float, dict[str, int]] = {}
        self.errors = self.wrong_counters = self._moved = 0
        self._cluster, self._started, self._is_over = cluster, time.monotonic(), False

    async def run(self) -> None:
        """Write while another thread changes the cluster."""
        async with self._cluster.connect_async() as client, asyncio.TaskGroup() as group:
            group.create_task(self._watch(client))
            for number in range(WRITERS):
                group.create_task(self._write(client, f"counter:{number}"))
            await asyncio.to_thread(self._change)
            self._is_over = True

    def _now(self) -> float:
        return time.monotonic() - self._started

    async def _write(self, client: Any, key: str) -> None:
        acknowledged = unknown = 0
        while not self._is_over:
            started = self._now()
            try:
                await client.incr(key)
                acknowledged += 1
            except GimmalError as error:
                self.errors += 1
                unknown += getattr(error, "maybe_applied", False)
            self.calls.append((started, self._now() - started))
            await asyncio.sleep(started + PERIOD_S - self._now())
        self.wrong_counters += not acknowledged <= await client.get(key) <= acknowledged + unknown

    async def _watch(self, client: Any) -> None:
        before: list[set[str]] = []
        while not self._is_over:
            table = await client.cluster()
            self.replicas[self._now()] = {node.name: node.partitions_held for node in table.nodes}
            rows = [set(row.replicas) for row in table.partitions]
            self._moved += sum(len(new - old) for new, old in zip(rows, before or rows, strict=True))
            before = rows
            await asyncio.sleep(POLL_S)

    def _change(self) -> None:
        with self._cluster.connect() as client:
            before, started = client.cluster(), self._now()
            for name in phases(self._cluster):
                self._cluster.wait_balanced(TIMEOUT_S)
                ended = self._now()
                time.sleep(4 * POLL_S)  # until the last calls have ended, and `_watch` has seen the last table
                after, held = client.cluster(), {node.name: node.partitions_held for node in before.nodes}
                least = sum(max(0, node.partitions_held - held.get(node.name, 0)) for node in after.nodes)
                times_ms = [1000 * took for at, took in self.calls if started <= at < ended]
                row = {"phase": name, "seconds": f"{ended - started:.0f}"}
                row["replicas moved / minimum"] = f"{self._moved} / {least}"
                row |= {f"p{percent}, ms": f"{percentile(times_ms, percent):.0f}" for percent in (50, 99, 99.9)}
                self.rows.append(row | {"longest call, ms": f"{max(times_ms):.0f}"})
                self.phases[name] = started
                before, started, self._moved = after, self._now(), 0


def judge(rows: Sequence[Mapping[str, str]]) -> str:
    """Return the sentences about the targets. They leave out the last phase, in which a node is lost."""
    steady, *planned, _ = rows
    rise_ms = max(int(row["p99, ms"]) for row in planned) - int(steady["p99, ms"])
    longest_ms = max(int(row["longest call, ms"]) for row in planned)
    return (
        f"While nodes join or are drained, the p99 rises by up to {rise_ms} ms, and the longest call takes "
        f"{longest_ms} ms.\n\n"
        f"Targets: a rise of at most {P99_RISE_MAX_MS} ms is {verdict(is_met=rise_ms <= P99_RISE_MAX_MS)}. "
        f"A longest call of at most {LONGEST_MAX_MS} ms is {verdict(is_met=longest_ms <= LONGEST_MAX_MS)}."
    )


def moves(image: Path) -> str:
    """Return the table of a run, and draw the longest call of each second and the replicas of each node."""
    with LocalCluster(3, partitions=1_024, network_faults=False) as cluster:
        with cluster.connect(timeout=60.0) as client:
            for first in range(0, VALUES, 1_000):
                client.set_many({f"value:{number}": b"v" * 100 for number in range(first, first + 1_000)})
        run = Run(cluster)
        asyncio.run(run.run())
    longest_ms = {int(at): 1000 * took for at, took in sorted(run.calls, key=lambda call: (int(call[0]), call[1]))}
    names = sorted({name for counts in run.replicas.values() for name in counts})
    with chart(image, rows=2) as (upper, lower):
        upper.step([*longest_ms], [*longest_ms.values()], where="post", color=RED)
        upper.set(ylabel="longest call, ms")
        held = [[counts.get(name, 0) for counts in run.replicas.values()] for name in names]
        lower.stackplot([*run.replicas], held, labels=names)
        lower.set(xlabel="seconds", ylabel="replicas")
        lower.legend(loc="lower left", ncols=len(names))
        for name, started in run.phases.items():
            upper.axvline(started, color=GREY, linewidth=1)
            upper.annotate(name, (started, 1), xycoords=("data", "axes fraction"), rotation=20, fontsize=8)
    outcome = f"{run.errors} errors, {run.wrong_counters} of {WRITERS} counters are wrong"
    return f"{table_of(run.rows)}\n\n{len(run.calls):,} increments: {outcome}.\n\n{judge(run.rows)}"
