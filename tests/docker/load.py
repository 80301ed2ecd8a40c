"""Runs clients and consistency checks while a test injects faults into a cluster of containers.

    with under_load(cluster, report) as load:
        with load.fault(Kind.KILL, "n1"):
            cluster.kill("n1")
            load.wait_until_all_is_written()
        cluster.start("n1")

At the end, all nodes must run. Then the clients stop, and the results are checked: registers for linearizability,
counters and a queue by their ledgers, and replicas for equality. The clients and checks of keys are those of
`tests/integration/faults`.
"""

import contextlib
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from tests.docker.containers import HarshCluster
from tests.docker.queue_load import QueueLoad
from tests.integration.faults.checker import check_data
from tests.integration.faults.clients import Clients
from tests.integration.faults.plan import Kind, describe
from tests.integration.faults.record import Record
from tests.integration.faults.scripts import PROBE_TIMEOUTS
from tests.integration.faults.stalls import FaultInterval

_WRITTEN_WITHIN_S: Final = 30.0
_POLL_EVERY_S: Final = 0.05


class Load:
    """Clients and queue workers in operation."""

    def __init__(self, record: Record, queue_load: QueueLoad, report: Callable[[str], None]) -> None:
        self.intervals: list[FaultInterval] = []
        self._record = record
        self._queue_load = queue_load
        self._report = report
        self.started_at = time.monotonic()

    @contextlib.contextmanager
    def fault(self, kind: Kind, *nodes: str, description: str = "") -> Iterator[None]:
        """Announce a fault, and record it for the report of the time without writes."""
        began_at = time.monotonic()
        self._report(f"{began_at - self.started_at:7.1f} s  {description or describe(kind, nodes)}")
        yield
        self.intervals.append(FaultInterval(kind, nodes, began_at, time.monotonic()))

    def wait_until_all_is_written(self) -> None:
        """Wait until every partition and the queue have acknowledged an operation sent after this call."""
        since, done = time.monotonic(), self._queue_load.done
        while silent := self._record.gaps.silent_since(since, self._record.partitions) or self._queue_load.done == done:
            what = "the queue" if silent is True else f"partitions {silent}"
            assert time.monotonic() < since + _WRITTEN_WITHIN_S, f"no reply of {what} within {_WRITTEN_WITHIN_S:g} s"
            time.sleep(_POLL_EVERY_S)

    def longest_gap_s(self, kind: Kind) -> float:
        """Return the longest time without an acknowledged write to a partition near faults of a kind."""
        return self._record.gaps.longest_s(kind, self.intervals, is_alone=False)

    @property
    def errors(self) -> Counter[str]:
        """Failed operations by name of their error, without those of probes, whose timeout is short."""
        found = self._record.errors + self._queue_load.errors
        del found[PROBE_TIMEOUTS]
        return found


@contextlib.contextmanager
def under_load(cluster: HarshCluster, report: Callable[[str], None]) -> Iterator[Load]:
    """Run clients during the block. Then wait for recovery, and fail if a check does."""
    with cluster.connect(timeout=30.0) as client:
        client.delete_many(list(client.scan()))  # the ledgers start empty
    record, queue_load = Record(cluster.partitions), QueueLoad(cluster)
    clients = Clients(cluster, random.SystemRandom().getrandbits(32), record)
    load = Load(record, queue_load, report)
    report(f"\nclients use keys, counters and a queue on {len(cluster.names)} containers")
    clients.start()
    queue_load.start()
    violations: list[str] = []
    try:
        load.wait_until_all_is_written()
        yield load
        cluster.wait_in_sync()
        load.wait_until_all_is_written()
    finally:
        clients.stop()
        violations += queue_load.finish()
    report(record.text(time.monotonic() - load.started_at))
    for kind in _kinds(load.intervals):
        if gap_s := load.longest_gap_s(kind):
            report(f"{kind}: the longest time without a write to a partition was {gap_s:.2f} s")
    if not violations:
        report(f"checked: {queue_load.done:,} messages are completed, and none is lost or was delivered after its ack")
    cluster.wait_in_sync()  # on a busy machine, a replica can fall behind again until the load has stopped
    violations += check_data(cluster, record, report)
    assert not violations, "\n\n".join(violations)


def _kinds(intervals: list[FaultInterval]) -> list[Kind]:
    return list(dict.fromkeys(interval.kind for interval in intervals))
