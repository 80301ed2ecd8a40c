"""One run of `gimmal bench`: samples the load each second while it watches the cluster, and ends with the verdict."""

import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from gimmal.admin.read_ports import read_problems
from gimmal.admin.requests import ask_status
from gimmal.bench.load import prepared
from gimmal.bench.plan import Plan
from gimmal.bench.report import Report
from gimmal.bench.timeline import Timeline
from gimmal.bench.verdict import Finding, Verdict
from gimmal.client.cluster_info import Cluster
from gimmal.client.sync.client import Client, connect
from gimmal.errors import GimmalError

_WATCH_EVERY_S: Final = 0.3
_WATCH_TIMEOUT_S: Final = 3.0


def run(plan: Plan, duration_s: float, report: Report, is_interrupted: Callable[[], bool]) -> Verdict:
    """Run and report the load until the time is up or it is interrupted.

    Raises:
        GimmalError: the load could not begin.
    """
    with connect(plan.url, timeout=plan.timeout_s) as db, prepared(plan) as load:
        cluster = db.cluster()
        policies, timeline = _ask_policies(cluster, plan, {}), Timeline(cluster)
        has_reads = plan.workload == "keys" and plan.read_share > 0
        report.begin(cluster, read_problems(db, plan.timeout_s) if has_reads else {})
        with _watching(db, cluster) as latest:
            load.start()
            started_at, at_s = time.monotonic(), 0.0
            while at_s < duration_s and load.is_complete and not is_interrupted():
                elapsed_s = time.monotonic() - started_at
                time.sleep(math.floor(elapsed_s) + 1 - elapsed_s)
                sample, at_s = load.sample(), time.monotonic() - started_at
                report.second(timeline.add(sample, at_s, latest()))
            timeline.end(load.stop())
            report.summary(timeline)
            verdict = load.finish()
            if verdict.findings[Finding.VANISHED]:  # a node may have joined or restarted with another policy
                policies = _ask_policies(latest() or cluster, plan, policies)
    verdict.conclude(timeline.calls.served.total(), policies.values())
    report.verdict(verdict)
    return verdict


def _ask_policies(cluster: Cluster, plan: Plan, earlier: Mapping[str, str | None]) -> dict[str, str | None]:
    """Return the setting `policy` of each node by its name: "lru" if it ever had that, None if it has never replied."""
    policies = dict(earlier)
    for node in cluster.nodes:
        if node.state == "alive" and policies.setdefault(node.name, None) != "lru":
            with suppress(GimmalError, KeyError):  # a node that is starting has none yet
                policies[node.name] = str(ask_status(node.address, plan.timeout_s)["policy"])
    return policies


@contextmanager
def _watching(db: Client, first: Cluster) -> Iterator[Callable[[], Cluster | None]]:
    """Yield a function for the latest state of the cluster. A thread asks for it, so that an outage delays no line."""
    latest: Cluster | None = first
    is_over = threading.Event()

    def watch() -> None:
        nonlocal latest
        while not is_over.wait(_WATCH_EVERY_S):
            try:
                latest = db.cluster(timeout=_WATCH_TIMEOUT_S)
            except GimmalError:
                latest = None

    thread = threading.Thread(target=watch, name="gimmal-bench-watch", daemon=True)
    thread.start()
    try:
        yield lambda: latest
    finally:
        is_over.set()
        thread.join()
