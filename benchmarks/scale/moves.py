"""A cluster under load grows by two nodes, drains two, and loses one for good.

The load of `gimmal bench` increments counters at a fixed rate, and checks them. Each caller makes one call a second, so
no call waits behind another. The targets are relative to a usual call, so that they hold on slow and fast machines.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks.harness.report import table_of, verdict
from benchmarks.pages import GREY, RED, chart
from benchmarks.scale.validity import busy_share, check_data, doubts_about_machine
from gimmal import Client
from gimmal.admin.requests import ask_status, send_admin_command
from gimmal.bench.load import Load, prepared
from gimmal.bench.plan import Plan
from gimmal.bench.samples import Sample
from gimmal.cluster.meta.commands import drain_command
from gimmal.testing import LocalCluster

VALUES, WRITERS, RATE = 300_000, 60, 60
POLL_S, STEADY_S, TIMEOUT_S = 0.5, 10.0, 300.0
P99_RATIO_MAX, LONGEST_RATIO_MAX, MOVES_MAX_S = 30, 60, 60  # the targets while nodes join or are drained


def phases(cluster: LocalCluster) -> Iterator[str]:
    """Change the cluster, and yield the name of each change after it. The caller waits until it is balanced."""
    time.sleep(STEADY_S)
    yield "steady"
    cluster.add_node()
    cluster.add_node()
    yield "two nodes join"
    is_follower = {name: ask_status(at, 5.0)["meta_role"] != "leader" for name, at in cluster.addresses.items()}
    leaving = sorted(is_follower, key=is_follower.__getitem__)[:2]
    send_admin_command(cluster.addresses[leaving[0]], drain_command(leaving, accepts_fewer_replicas=False), TIMEOUT_S)
    for name in leaving:
        cluster.drain(name, TIMEOUT_S)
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

    def __init__(self, cluster: LocalCluster, client: Client, load: Load) -> None:
        self.rows: list[dict[str, str]] = []
        self.phases: dict[str, float] = {}
        self.longest_ms: dict[float, float] = {}
        self.replicas: dict[float, dict[str, int]] = {}
        self.calls = Sample()
        self._cluster, self._client, self._load, self._started = cluster, client, load, time.monotonic()

    def run(self) -> None:
        """Take samples while another thread changes the cluster."""
        changes = phases(self._cluster)

        def change() -> str | None:
            name = next(changes, None)
            self._cluster.wait_balanced(TIMEOUT_S)
            return name

        self._load.start()
        with ThreadPoolExecutor(1) as pool:
            while self._record_phase(partial(pool.submit, change)):
                pass
        self.calls.merge(self._load.stop())
        check_data(self._load, self.calls.served.total())

    def _now(self) -> float:
        return time.monotonic() - self._started

    def _record_phase(self, begin: Callable[[], Future[str | None]]) -> bool:
        """Begin the next change, and add its row when it is complete. Return False if there was none left."""
        table, started, calls, moved, is_over = self._client.cluster(), self._now(), Sample(), 0, False
        held, change = {node.name: node.partitions_held for node in table.nodes}, begin()
        while not is_over:
            is_over = change.done()  # one more sample has the last calls and the last table
            time.sleep(POLL_S)
            calls.merge(sample := self._load.sample())
            self.longest_ms[self._now()] = 1000 * sample.longest_call_s
            before, table = table, self._client.cluster()
            self.replicas[self._now()] = {node.name: node.partitions_held for node in table.nodes}
            pairs = zip(before.partitions, table.partitions, strict=True)
            moved += sum(len(set(new.replicas) - set(old.replicas)) for old, new in pairs)
        self.calls.merge(calls)
        if (name := change.result()) is None:
            return False
        least = sum(max(0, node.partitions_held - held.get(node.name, 0)) for node in table.nodes)
        row = {"phase": name, "seconds": f"{self._now() - started:.0f}"}
        row["replicas moved / minimum"] = f"{moved} / {least}"
        row |= {f"p{percent}, ms": f"{calls.latencies.percentile_ms(percent):.1f}" for percent in (50, 99)}
        self.rows.append(row | {"longest call, ms": f"{1000 * calls.longest_call_s:.0f}"})
        self.phases[name] = started
        return True


def judge(rows: Sequence[Mapping[str, str]]) -> str:
    """Return the sentences about the targets. They leave out the last phase, in which a node is lost."""
    steady, join, drain, *_ = rows
    p99, longest = (
        max(float(row[column]) for row in rows[1:-1]) / float(steady["p50, ms"])
        for column in ("p99, ms", "longest call, ms")
    )
    took_s = int(join["seconds"]) + int(drain["seconds"])
    return (
        f"While nodes join or are drained, the p99 is up to {p99:.0f} times the steady p50, and the longest call "
        f"{longest:.0f} times.\n\n"
        f"Targets: a p99 of at most {P99_RATIO_MAX} times is {verdict(is_met=p99 <= P99_RATIO_MAX)}. "
        f"A longest call of at most {LONGEST_RATIO_MAX} times is {verdict(is_met=longest <= LONGEST_RATIO_MAX)}. "
        f"At most {MOVES_MAX_S} s for the first join and the drain is {verdict(is_met=took_s <= MOVES_MAX_S)}."
    )


def moves(image: Path) -> str:
    """Return the table of a run, and draw the longest call of each sample and the replicas of each node."""
    doubts = doubts_about_machine(busy_share())
    with LocalCluster(3, network_faults=False) as cluster, cluster.connect(timeout=60.0) as client:
        for first in range(0, VALUES, 1_000):
            client.set_many({f"value:{number}": b"v" * 100 for number in range(first, first + 1_000)})
        with prepared(Plan(cluster.seeds, concurrency=WRITERS, reads=0, rate=RATE)) as load:
            run = Run(cluster, client, load)
            run.run()
    names = sorted({name for counts in run.replicas.values() for name in counts})
    with chart(image, rows=2) as (upper, lower):
        upper.step([*run.longest_ms], [*run.longest_ms.values()], color=RED)
        upper.set(ylabel="longest call, ms")
        held = [[counts.get(name, 0) for counts in run.replicas.values()] for name in names]
        lower.stackplot([*run.replicas], held, labels=names)
        lower.set(xlabel="seconds", ylabel="replicas")
        lower.legend(loc="lower left", ncols=len(names))
        for name, started in run.phases.items():
            upper.axvline(started, color=GREY, linewidth=1)
            upper.annotate(name, (started, 1), xycoords=("data", "axes fraction"), rotation=20, fontsize=8)
    outcome = f"{run.calls.served.total():,} increments: {run.calls.errors.total()} errors, and none lost or doubled."
    return "\n\n".join([*doubts, table_of(run.rows), outcome, judge(run.rows)])
