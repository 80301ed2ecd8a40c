"""Under a steady load, the memory, disk space, descriptors and latency of a cluster and its client do not grow.

`make faults-soak MINUTES=60` runs only this test. The allowances are fixed, so a longer run finds smaller leaks.

A restart would hide the leaks of a process. So the node that first leads the meta group keeps running and is measured,
while the other two are stopped or killed in turn. The load is paced, and leaves most of a core to other programs.
"""

import contextlib
import gc
import itertools
import logging
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

import gimmal
from gimmal.errors import Conflict, OperationTimeout, QueueNotFound, StaleLease, Unavailable
from gimmal.testing import LocalCluster
from tests.integration.faults.churn import Churn
from tests.integration.faults.curves import Curve, table_of
from tests.integration.faults.gauges import MIB, count_of, leftovers, resident_mib, size_of, status_of

pytestmark = pytest.mark.on_request

ROUND_S = 2.5
RESTART_EVERY_MAX_S = 180.0
DOWN_FOR_ROUNDS = 2
FILLS_FROM_MINUTES = 10  # filling the records of redeliveries takes longer than a short run, in which they hardly grow
FAILED_PART_MAX = 0.05
_REPORT_EVERY_ROUNDS = 24
_LOW_QUANTILE = 0.25  # of latencies: other programs delay some calls, but a slower node delays all


@pytest.mark.slow
def test_nothing_grows_under_a_steady_load(
    minutes: float, seed: int, report: Callable[[str], None], caplog: pytest.LogCaptureFixture
) -> None:
    report(f"\nsoak test of seed {seed}; to repeat it: make faults-soak SEED={seed} MINUTES={minutes:g}")
    caplog.set_level(logging.CRITICAL, "gimmal")  # pytest would keep each record, with the frames of its traceback
    with (
        LocalCluster(3, partitions=8, data_dir=True, network_faults=False) as cluster,
        LocalCluster(1, partitions=8, data_dir=True, network_faults=False) as idle_node,
        idle_node.connect() as reference,
        contextlib.closing(Churn(cluster, seed, fills_records=minutes >= FILLS_FROM_MINUTES)) as churn,
    ):
        soak = Soak(cluster, churn, reference)
        soak.run(60 * max(1.0, minutes), report)  # a shorter run has too few samples
        report(soak.text())
        assert not soak.grown(), f"these have grown: {', '.join(soak.grown())}"
        assert soak.failures.total() <= FAILED_PART_MAX * soak.rounds * len(churn.activities), soak.failures
        cluster.wait_healthy()
        churn.delete_lasting_data()
        assert not leftovers(cluster), "nodes still count something, although all data is deleted or has expired"


class Soak:
    """Runs rounds of the load, restarts nodes between them, and adds a sample to each curve after each round."""

    def __init__(self, cluster: LocalCluster, churn: Churn, reference: gimmal.Client) -> None:
        self._cluster = cluster
        self._reference_client = reference
        self._kept = max(cluster.names, key=lambda name: status_of(cluster, name)["meta_role"] == "leader")
        node, client = cluster.pids[self._kept], os.getpid()
        self._resources: list[tuple[Curve, Callable[[], float]]] = [
            (Curve("memory of the node", "MiB", allowance=3), lambda: resident_mib(node)),
            (Curve("memory of the client", "MiB", allowance=3), lambda: resident_mib(client)),
            # A log grows by 16 MiB and for 10 s more, until it is rewritten. A short run has only a part of that cycle.
            (Curve("largest data directory", "MiB", allowance=20, quantile=1), self._largest_directory_mib),
            (Curve("descriptors of the node", "", allowance=4), lambda: count_of(node, "fd")),
            (Curve("descriptors of the client", "", allowance=4), lambda: count_of(client, "fd")),
            (Curve("threads of the node", "", allowance=2), lambda: count_of(node, "task")),
            (Curve("threads of the client", "", allowance=2), lambda: count_of(client, "task")),
        ]
        self._latencies = [
            (Curve(f"latency of {name}", "ms", quantile=_LOW_QUANTILE), activity)
            for name, activity in (*churn.activities.items(), ("the idle node", self._use_reference))
        ]
        self.rounds = self.restarts = 0
        self.failures = Counter[str]()

    def run(self, duration_s: float, report: Callable[[str], None]) -> None:
        started_s = time.monotonic()
        restarts = self._restart_in_turn(min(duration_s / 5, RESTART_EVERY_MAX_S))
        while (round_started_s := time.monotonic()) < started_s + duration_s or len(self._cluster.pids) < 3:
            self._run_round()
            if self.rounds % _REPORT_EVERY_ROUNDS == 0:
                values = ", ".join(f"{curve.name} {curve.samples[-1]:.5g}" for curve, _ in self._resources[:5])
                report(f"{time.monotonic() - started_s:5.0f} s  {values}")
            next(restarts)
            time.sleep(max(0.0, round_started_s + ROUND_S - time.monotonic()))

    def _run_round(self) -> None:
        self.rounds += 1
        for curve, activity in self._latencies:
            started_s = time.monotonic()
            try:
                activity(self.rounds)
            except (Unavailable, OperationTimeout, Conflict, StaleLease, QueueNotFound) as error:
                self.failures[type(error).__name__] += 1  # a failover or a stall outlasted a timeout or a lease
            curve.samples.append(1_000 * (time.monotonic() - started_s))
        gc.collect()  # closed clients have reference cycles, and `tests/conftest.py` makes collections rare
        for curve, measure in self._resources:
            curve.samples.append(measure())

    def _restart_in_turn(self, every_s: float) -> Iterator[None]:
        """Yield for each round. Each of the other nodes is stopped and killed alternately."""
        cluster = self._cluster
        others = [name for name in cluster.names if name != self._kept]
        ends: list[Callable[[str], None]] = [cluster.kill, cluster.stop]
        for end, name in itertools.cycle(itertools.product(ends, others)):
            due_s = time.monotonic() + every_s
            while time.monotonic() < due_s:
                yield
            cluster.wait_healthy()
            end(name)
            for _ in range(DOWN_FOR_ROUNDS):
                yield
            cluster.start(name)
            self.restarts += 1
            yield

    def _use_reference(self, number: int) -> None:
        for _ in range(4):
            self._reference_client.set("key", number)
            self._reference_client.get("key")

    def _largest_directory_mib(self) -> float:
        return max(size_of(self._cluster._data_dir(name)) for name in self._cluster.names) / MIB

    def grown(self) -> list[str]:
        """Return the names of the curves that have grown."""
        *latencies, reference = (curve for curve, _ in self._latencies)
        larger = [curve.name for curve, _ in self._resources if curve.has_grown()]
        return larger + [curve.name for curve in latencies if curve.is_slower(reference)]

    def text(self) -> str:
        rewrites = status_of(self._cluster, self._kept)["disk_rewrites"]
        events = f"{self.rounds:,} rounds, {self.restarts} restarts, {rewrites} rewrites of the log of {self._kept}"
        curves = [curve for curve, _ in (*self._resources, *self._latencies)]
        return f"{events}; failed activities: {dict(self.failures) or 'none'}\n{table_of(curves)}"
