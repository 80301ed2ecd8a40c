"""Writes a second by the number of nodes, on one machine: each node gets the same small share of a core.

The shares of all nodes together leave room for the clients, so a node that is added brings CPU time of its own, as a
machine would. Without the right to set limits, the throughput is predicted from the CPU time of the busiest node.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import TypeAlias

import gimmal
from benchmarks.harness.metrics import RATE, SERVER_CPU, Metric, Round, median_of
from benchmarks.harness.record import facts
from benchmarks.harness.report import ratios_of, table_of, verdict
from benchmarks.harness.rounds import Runner
from benchmarks.harness.rows import Row, Session, System
from benchmarks.keys.clients import gimmal_keys
from benchmarks.pages import GREEN, GREY, chart
from benchmarks.scale.cgroups import Share, limited, why_no_limits
from benchmarks.scale.validity import NOT_MEASURED, NOT_VALID, busy_share, doubts_about_machine
from benchmarks.scale.writes import TIMEOUT_S, Writes
from benchmarks.servers import Gimmal

SIZES = (3, 6, 9)
SHARE = Share(quota_us=3_000, period_us=25_000)
CALLERS_PER_NODE = 100
TARGET = 2.3  # of the largest cluster, relative to the smallest
SATURATED = 0.9  # a node that uses less of its share has waited for something else

PREDICTED = Metric("speed", RATE.template, median_of(lambda each: each.operations / max(each.server_cpu_s)))
_SHARE_USED = median_of(lambda each: max(each.server_cpu_s) / each.elapsed_s / SHARE.cores)
_CLIENT_CORES = median_of(lambda each: each.client_cpu_s / each.elapsed_s)

BySize: TypeAlias = Mapping[int, Sequence[Round]]
"""The rounds of each cluster, by its number of nodes."""


@dataclass
class ClientPerNode(Writes):
    """A process for each node. The gauge counts the changes of the cluster table since the nodes were limited."""

    is_limited: bool = True

    async def open(self, session: Session) -> None:
        """Start the clients, and only then limit the nodes: opening all write sessions is much work at once."""
        self.processes = len(session.servers.pids)
        await super().open(session)
        self._observer = session.stack.enter_context(gimmal.connect(session.servers.url, timeout=TIMEOUT_S))
        self._table_version = self._observer.cluster().table_version
        if self.is_limited:
            session.stack.enter_context(limited(session.servers.pids, SHARE))

    async def verify(self) -> None:
        """Read the version of the table."""
        self.gauge = self._observer.cluster().table_version - self._table_version


def throughput(image: Path, rounds: int, seconds: float) -> str:
    """Return the report of clusters of different sizes, and draw their throughput."""
    head, obstacle, busy = facts(), why_no_limits(SHARE), busy_share()
    if obstacle:
        print(f"cannot limit the nodes, so the throughput is only predicted: {obstacle}", file=sys.stderr)
    systems = [System(f"{nodes} nodes", Gimmal(nodes=nodes), gimmal_keys) for nodes in SIZES]
    with closing(Runner(rounds, seconds)) as runner:
        results = runner.measure(
            Row("throughput", "", ClientPerNode(tasks=CALLERS_PER_NODE, is_limited=not obstacle), systems)
        )
    by_size = dict(zip(SIZES, results.values(), strict=True))
    _draw(image, by_size, is_measured=not obstacle)
    conditions = f"gimmal {head['gimmal']}. Machine: {head['machine']}. Rounds: {rounds} of {seconds:g} s."
    return f"{report(by_size, obstacle, busy)}\n\n{conditions}"


def report(by_size: BySize, obstacle: str = "", busy: float = 0.0) -> str:
    """Return the result, the reasons to doubt it, and the table.

    `obstacle` is why the nodes had no limits, if so. `busy` is the share of the machine that was in use before the run.
    """
    metric, fewest, most = PREDICTED if obstacle else RATE, min(by_size), max(by_size)
    rows = []
    for nodes, rounds in by_size.items():
        single = [metric.of([each]) for each in rounds]
        row = {
            "nodes": str(nodes),
            "predicted writes/s" if obstacle else "writes/s": f"{median(single):,.0f}",
            "slowest and fastest round": f"{min(single):,.0f} to {max(single):,.0f}",
            f"relative to {fewest} nodes": "{:.2f} ({:.2f})".format(*ratios_of(metric, rounds, by_size[fewest])),
            "CPU us per write, all nodes": f"{SERVER_CPU.of(rounds):.0f}",
            "cores for clients": f"{_CLIENT_CORES(rounds):.2f}",
        }
        rows.append(row if obstacle else row | {"share used, busiest node": f"{_SHARE_USED(rounds):.0%}"})
    ratios = ratios_of(metric, by_size[most], by_size[fewest])
    doubts = list(_doubts(by_size, busy, is_measured=not obstacle))
    result = f"{ratios[0]:.2f} times the writes of {fewest} nodes, where {most / fewest:g} would be linear."
    if obstacle:
        summary = (
            f"{NOT_MEASURED}:** this run could not limit the nodes ({obstacle}). By the CPU time of the "
            f"busiest node, {most} nodes with a core each would serve {result}"
        )
    else:
        outcome = "not judged" if doubts else verdict(is_met=min(ratios) >= TARGET)
        summary = f"**Measured:** {most} nodes serve {result}\n\nTarget: a ratio of {TARGET:g} is {outcome}."
    return "\n\n".join([summary, *doubts, table_of(rows)])


def _doubts(by_size: BySize, busy: float, *, is_measured: bool) -> Iterator[str]:
    yield from doubts_about_machine(busy)
    for nodes, rounds in by_size.items():
        if changes := rounds[-1].gauge:
            yield (
                f"{NOT_VALID} for {nodes} nodes:** a node was fenced, or a replica was out of sync. "
                f"Changes of the cluster table: {changes:.0f}."
            )
        if is_measured and (used := _SHARE_USED(rounds)) < SATURATED:
            yield (
                f"{NOT_VALID} for {nodes} nodes:** the clients or the machine were the bottleneck. "
                f"The busiest node used only {used:.0%} of its share."
            )


def _draw(image: Path, by_size: BySize, *, is_measured: bool) -> None:
    metric, sizes = RATE if is_measured else PREDICTED, list(by_size)
    medians = [metric.of(rounds) for rounds in by_size.values()]
    single = [(nodes, metric.of([each])) for nodes, rounds in by_size.items() for each in rounds]
    label = f"measured, {SHARE.cores:.0%} of a core for each node" if is_measured else "predicted, a core for each node"
    with chart(image) as panel:
        panel.plot(sizes, medians, "o-", color=GREEN, label=label)
        panel.plot(*zip(*single, strict=True), "_", color=GREEN, alpha=0.5, markersize=14, label="single rounds")
        panel.plot(sizes, [medians[0] * nodes / sizes[0] for nodes in sizes], ":", color=GREY, label="linear")
        panel.set(xlabel="nodes", ylabel="writes a second", xticks=sizes)
        panel.legend(frameon=False)
