"""No acknowledged write is lost while faults of all kinds are injected into five real nodes.

`make test-all` runs for 15 s, `make faults` for MINUTES (10). A seed determines the plan of faults; a failure
prints the command that repeats the plan. The timing of real processes differs in each run.
"""

import time
from collections.abc import Callable

import pytest

from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster
from tests.integration.faults.checker import check_data
from tests.integration.faults.clients import Clients
from tests.integration.faults.cluster_control import ClusterControl
from tests.integration.faults.list_workers import ListWorkers
from tests.integration.faults.nemesis import ClusterFailure, Nemesis
from tests.integration.faults.plan import Kind
from tests.integration.faults.record import Record

NODES = 5
PARTITIONS = 32
ALL_KINDS_AFTER_MINUTES = 5.0
SETTLE_S = 2.0
AVAILABLE_WITHIN_S = 10.0
_REPORT_EVERY_S = 10.0
_LOG_LINES = 40
_PLAN_LINES = 60


@pytest.mark.slow
def test_no_acknowledged_write_is_lost(minutes: float, seed: int, report: Callable[[str], None]) -> None:
    again = f'make faults SEED={seed} MINUTES={minutes:g} ARGS="-k no_acknowledged_write"'
    report(f"\nfaults of seed {seed}; to repeat this plan: {again}")
    with LocalCluster(NODES, partitions=PARTITIONS, data_dir=seed % 2 == 0) as cluster:
        found, nemesis = run_faults(cluster, seed, minutes, report)
        if found:
            shown = "\n\n".join(found)
            log = "\n".join(nemesis.log[-_PLAN_LINES:])
            logs = "\n\n".join(f"end of the log of {name}:\n{tail(cluster, name)}" for name in cluster.names)
            pytest.fail(f"{shown}\n\nplan:\n{log}\n\n{logs}\n\nto repeat this plan: {again}", pytrace=False)
    if minutes >= ALL_KINDS_AFTER_MINUTES:
        assert all(nemesis.injected[kind] for kind in Kind), nemesis.text()


def run_faults(
    cluster: ClusterControl, seed: int, minutes: float, report: Callable[[str], None]
) -> tuple[list[str], Nemesis]:
    """Run clients and faults, wait for recovery, and return the violations."""
    record = Record(PARTITIONS)
    started_at = reported_at = time.monotonic()
    nemesis = Nemesis(cluster, seed, report)
    clients, list_workers = Clients(cluster, seed, record), ListWorkers(cluster, seed, record)

    def report_progress() -> None:
        nonlocal reported_at
        if time.monotonic() > reported_at + _REPORT_EVERY_S:
            reported_at = time.monotonic()
            report(f"{reported_at - started_at:7.1f} s  {record.text(reported_at - started_at)}")

    found = []
    clients.start()
    list_workers.start()
    try:
        nemesis.inject_faults(started_at + minutes * 60, report_progress)
        nemesis.wait_until_healthy()
        found += unavailable_partitions(record, time.monotonic())
    except ClusterFailure as failure:
        found.append(str(failure))
    finally:
        clients.stop()
        list_workers.stop()
    seconds = time.monotonic() - started_at
    if not found:
        imbalance = nemesis.wait_until_balanced()
        if imbalance not in (0, 1):
            found.append(f"leaders are not balanced: the difference is {imbalance} partitions")
    found += nemesis.late_recoveries
    try:
        found += check_data(cluster, record, report) + list_workers.violations()
    except GimmalError as error:
        found.append(f"the check of the data could not finish: {error}")
    report(record.text(seconds))
    for kind, example in record.examples.items():
        report(f"  first {kind}: {example}")
    report(list_workers.text())
    report(nemesis.text())
    report(record.gaps.text(nemesis.intervals, started_at))
    report(record.gaps.stalls(nemesis.intervals, nemesis.placements, started_at))
    return found, nemesis


def unavailable_partitions(record: Record, since: float) -> list[str]:
    """Return a violation if a partition accepts no writes after recovery: an unavailable one loses none, either."""
    time.sleep(SETTLE_S)
    while silent := record.gaps.silent_since(since, record.partitions):
        if time.monotonic() > since + AVAILABLE_WITHIN_S:
            return [f"no write to partitions {silent} was acknowledged within {AVAILABLE_WITHIN_S:g} s after recovery"]
        time.sleep(0.1)
    return []


def tail(cluster: ClusterControl, name: str) -> str:
    return "\n".join(cluster.logs(name).splitlines()[-_LOG_LINES:])
