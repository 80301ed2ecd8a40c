"""Transfers from a queue are applied exactly once: during faults of workers and nodes, and in consistent backups.

Other processes read directly during these faults, and their results must be linearizable.

The faults run for `--minutes`, and at least until each kind has occurred. A seed determines their order.
"""

import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from gimmal.admin.requests import ask_status
from gimmal.backup.restore import check_backup, restore_backup
from gimmal.backup.writing import back_up
from gimmal.cli import main
from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster
from tests.integration.faults.nemesis import GIVE_UP_AFTER_S
from tests.integration.faults.readers import Readers
from tests.integration.faults.transfers import TIMEOUT_S, TOTAL, Transfers, check_state

pytestmark = pytest.mark.alone

NODES = 3
PARTITIONS = 32
BACKUPS = 5
_RECOVERY_S = 60.0
_REPORT_EVERY_S = 60.0


def until(what: str, condition: Callable[[], object], within_s: float = _RECOVERY_S) -> None:
    give_up_at = time.monotonic() + within_s
    while True:
        try:
            if found := condition():
                return
        except GimmalError as error:
            found = error
        assert time.monotonic() < give_up_at, f"expected within {within_s:g} s: {what}; got {found!r}"
        time.sleep(0.2)


class Faults:
    """Injects one fault at a time. `counts` has their numbers by kind."""

    def __init__(self, cluster: LocalCluster, transfers: Transfers, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self.longest_recovery_s = 0.0
        self._cluster = cluster
        self._transfers = transfers
        self._rng = Random(seed)

    def round(self) -> list[Callable[[], str]]:
        """Return faults of each kind, in a random order."""
        of_nodes = [self._kill_node, self._kill_all, self._pause, self._isolate, *[self._join_or_drain] * 2]
        faults = [*[self._kill_worker] * 5, *of_nodes]
        self._rng.shuffle(faults)
        return faults

    def inject(self, fault: Callable[[], str]) -> None:
        """Inject a fault, and wait until the cluster has recovered and transfers are completed again."""
        self.counts[fault()] += 1
        db, queue = self._transfers.db, self._transfers.queue
        began_at = time.monotonic()

        def is_in_sync() -> bool:
            return all(len(partition.in_sync) >= NODES for partition in db.cluster().partitions)

        self._cluster.wait_healthy(GIVE_UP_AFTER_S)
        until("all replicas in sync", is_in_sync, GIVE_UP_AFTER_S)
        completed = queue.stats(timeout=_RECOVERY_S)["completed"]
        until("further transfers", lambda: queue.stats()["completed"] > completed, GIVE_UP_AFTER_S)
        self.longest_recovery_s = max(self.longest_recovery_s, time.monotonic() - began_at)
        time.sleep(self._rng.uniform(1.0, 4.0))

    def _kill_worker(self) -> str:
        self._transfers.kill_worker(self._rng)
        return "workers killed"

    def _kill_node(self) -> str:
        self._kill(self._rng.choice(self._cluster.names))
        return "nodes killed"

    def _kill_all(self) -> str:
        self._kill(*self._cluster.names)
        return "times all nodes killed"

    def _kill(self, *names: str) -> None:
        self._cluster.kill(*names)
        time.sleep(self._rng.uniform(0.0, 3.0))
        for name in names:
            self._cluster.start(name)

    def _pause(self) -> str:
        name = self._rng.choice(self._cluster.names)
        self._cluster.pause(name)
        time.sleep(self._rng.uniform(0.5, 5.0))
        self._cluster.resume(name)
        return "nodes paused"

    def _isolate(self) -> str:
        self._cluster.isolate(self._rng.choice(self._cluster.names))  # clients still reach it, and could read old data
        time.sleep(self._rng.uniform(2.0, 4.0))
        self._cluster.heal()
        return "nodes isolated"

    def _join_or_drain(self) -> str:
        cluster = self._cluster
        if len(cluster.names) == NODES:
            cluster.add_node()
            cluster.wait_balanced(_RECOVERY_S)
            return "nodes joined"
        name = self._rng.choice(cluster.names)
        cluster.drain(name, _RECOVERY_S)
        cluster.stop(name)
        cluster.forget(name, _RECOVERY_S)
        return "nodes drained"


def listed(counts: Counter[str]) -> str:
    return ", ".join(f"{count:,} {name}" for name, count in counts.most_common()) or "none"


def check_end(cluster: LocalCluster, transfers: Transfers) -> int:
    """Let the workers complete all transfers, and check the final state. Return the number of receipts."""
    transfers.stop_ordering()
    open_states = "pending", "in_progress", "delayed"
    try:
        until("an empty queue", lambda: not any(map(transfers.queue.stats().get, open_states)))
    except AssertionError as error:
        error.add_note(f"{transfers.queue.stats()}; errors of calls: {listed(transfers.errors())}")
        raise
    addresses = cluster.addresses.values()
    until("no lock", lambda: not any(ask_status(one, TIMEOUT_S)["transactions_prepared"] for one in addresses))
    for number in transfers.ordered:
        transfers.ledger.committed(number)
    receipts = check_state(transfers.db, transfers.ledger)
    until("equal replicas", lambda: cluster.compare_replicas(TIMEOUT_S).is_good)
    return receipts


@pytest.mark.slow
def test_each_transfer_is_applied_once(minutes: float, seed: int, report: Callable[[str], None]) -> None:
    again = f'make faults SEED={seed} MINUTES={minutes:g} ARGS="-k each_transfer"'
    report(f"\ntransfers of seed {seed}; to repeat this plan: {again}")
    with (
        LocalCluster(NODES, partitions=PARTITIONS, data_dir=True) as cluster,
        Transfers(cluster, seed, rate=20.0) as transfers,
        Readers(cluster.seeds, seed) as readers,
    ):
        faults = Faults(cluster, transfers, seed)
        started_at = reported_at = time.monotonic()
        left = faults.round()
        least = len(left)
        while faults.counts.total() < least or time.monotonic() < started_at + 60 * minutes:
            left = left or faults.round()
            faults.inject(left.pop())
            transfers.ledger.check_reads().raise_if_wrong()
            if time.monotonic() > reported_at + _REPORT_EVERY_S:
                reported_at = time.monotonic()
                report(f"{reported_at - started_at:5.0f} s  {listed(transfers.counts)}; {listed(faults.counts)}")
        reads = readers.check()
        receipts = check_end(cluster, transfers)
        report(f"faults in {time.monotonic() - started_at:.0f} s: {listed(faults.counts)}")
        report(f"{listed(transfers.counts)}; errors of calls: {listed(transfers.errors())}")
        report(f"{len(transfers.ordered):,} orders were acknowledged; {receipts:,} transfers have one receipt each")
        report("every balance and every read is right, and no lock is left")
        report(f"{reads.total:,} reads of keys and fields are linearizable; {reads.direct:,} of them were direct")
        assert reads.direct > reads.total / 2
        assert all(transfers.counts[kind] for kind in ("reads", "audits"))
        assert faults.longest_recovery_s <= _RECOVERY_S


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_consistent_backups_restore_to_the_exact_sum(tmp_path: Path, seed: int, report: Callable[[str], None]) -> None:
    files = [tmp_path / f"{number}.gimmal" for number in range(BACKUPS)]
    with (
        LocalCluster(NODES, partitions=PARTITIONS) as cluster,
        Transfers(cluster, seed, rate=60.0) as transfers,
        LocalCluster(1, partitions=4) as other,
        other.connect(timeout=TIMEOUT_S) as restored,
    ):
        completed, reported = [0], 0
        for file in files:
            until("further transfers", lambda: transfers.queue.stats()["completed"] > completed[-1] + 20)
            reported += not back_up(transfers.db, tmp_path / "plain", TIMEOUT_S, consistent=False).is_consistent
            assert main(["backup", str(file), "--seeds", cluster.seeds]) == 0
            assert check_backup(file).is_consistent
            restore_backup(restored, file, TIMEOUT_S, replace=True)
            completed.append(check_state(restored, transfers.ledger))
        check_end(cluster, transfers)
        report(f"\n{BACKUPS} consistent backups restore to the sum {TOTAL:,}, with these transfers: {completed[1:]}")
        report(f"{reported} of {BACKUPS} other backups report a transaction; errors: {listed(transfers.errors())}")
        assert reported
