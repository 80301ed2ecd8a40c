"""`gimmal bench` against real nodes. `tests/unit/bench` plants the other violations."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any, TypeAlias

import pytest

from gimmal.bench.load import prepared
from gimmal.bench.plan import Plan
from gimmal.bench.verdict import Finding
from gimmal.testing import LocalCluster
from tests.integration.shell import Shell
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.slow

WORKLOADS = "keys", "queue", "pubsub"


class Bench(subprocess.Popen[str]):
    """The command, in a process group of its own as in a shell. It runs until `interrupt`."""

    def __init__(self, cluster: LocalCluster, *words: str) -> None:
        options = f"--seeds={cluster.seeds}", "--duration=100", "--concurrency=4", "--timeout=20", "--json"
        command = [sys.executable, "-P", "-m", "gimmal", "bench", *options, *words]
        super().__init__(command, stdout=subprocess.PIPE, text=True, process_group=0)
        self.lines = map(json.loads, self.stdout or ())

    def wait_for(self, condition: Callable[[Any], object] = lambda second: second["calls"]) -> None:
        assert any(line["type"] == "second" and condition(line) for line in self.lines)

    def interrupt(self) -> tuple[int, Any]:
        """Press Ctrl-C, and return the exit status, and the fields of the summary and the verdict."""
        os.killpg(self.pid, signal.SIGINT)
        *_, summary, verdict = self.lines
        return self.wait(), summary | verdict

    def __exit__(self, *error: Any) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        super().__exit__(*error)


Start: TypeAlias = Callable[..., Bench]


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(Bench(*arguments))


def test_all_workloads_pass_a_failover_at_once_and_leave_only_other_data(start: Start) -> None:
    with LocalCluster(3, partitions=4) as cluster, cluster.connect(timeout=20) as db:
        db.set("gimmal-bench:other", 1)
        benches = [start(cluster, "--size=50", "--rate=100", workload) for workload in WORKLOADS]
        for bench in benches:
            bench.wait_for()
        cluster.kill("n1")
        for bench in benches:
            bench.wait_for(lambda second: "n1 has failed or stopped" in second["events"])
            bench.wait_for()
            status, result = bench.interrupt()
            assert (status, result["result"], result["has_leftovers"]) == (0, "ok", False)
        assert (list(db.scan()), db.queues()) == (["gimmal-bench:other"], [])


def test_the_kill_of_the_only_replica_is_a_violation(start: Start) -> None:
    with LocalCluster(3, partitions=4, replicas=1, on_total_loss="empty") as cluster:
        benches = [start(cluster, "--rate=100", workload) for workload in ("keys", "queue")]
        for bench in benches:
            bench.wait_for()
        cluster.kill("n1")
        cluster.start("n1")
        cluster.wait_healthy()
        benches[0].wait_for(lambda second: "FOUND" in str(second["events"]))
        for status, result in map(Bench.interrupt, benches):
            assert (status, result["doubled"]) == (1, 0)
            assert result["lost"] > 0


def test_a_full_store_that_refuses_is_no_violation(start: Start) -> None:
    with LocalCluster(1, partitions=4, max_memory="4mb") as cluster:
        for workload in ("keys", "queue"):
            bench = start(cluster, workload, "--size=200000")
            bench.wait_for(lambda second: second["errors"] and second["calls"])
            status, result = bench.interrupt()
            assert (status, list(result["errors_by_name"])) == (0, ["OutOfMemory"])


def test_a_full_cache_that_evicts_is_no_violation(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(1, partitions=4, max_entries=30, policy="lru") as cluster:
        status, output, _ = Shell(capsys)("bench", f"--seeds={cluster.seeds}", "--duration=1", "-c", "4")
    assert status == 3
    assert "NOT FULLY CHECKED: keys have disappeared" in output


def test_a_pause_of_all_nodes_shows_in_the_p99_at_a_fixed_rate(start: Start) -> None:
    with LocalCluster(1, partitions=4) as cluster:
        bench = start(cluster, "--rate=200", "--concurrency=1")  # so only one call is in progress during the pause
        bench.wait_for()
        cluster.pause("n1")
        time.sleep(2)
        cluster.resume("n1")
        bench.wait_for(lambda second: (second["max_ms"] or 0) > 1_500)
        bench.wait_for()
        status, result = bench.interrupt()
    assert status == 0
    assert result["p99_ms"] > 1_500  # a slow machine only raises it
    assert result["longest_outage_s"] > 1


def test_a_missing_permission_is_named_before_the_load(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(1, partitions=4, auth=True) as cluster:
        key = cluster.new_key_file("weak", read=["*"], produce=["*"], consume=["*"], subscribe=["*"])
        for workload, missing in zip(WORKLOADS, ("write", "admin", "publish"), strict=True):
            status, error = Shell(capsys).json("bench", workload, f"--seeds=gimmal://{cluster.seeds}?key_file={key}")
            assert (status, error["error"]) == (3, "PermissionDenied")
            assert f"'{missing}'" in error["message"]


def test_sigterm_and_a_closed_pipe_leave_no_data(start: Start) -> None:
    with LocalCluster(1, partitions=4) as cluster, cluster.connect() as db:
        terminated, unread = start(cluster, "--rate=10"), start(cluster, "--rate=10")
        terminated.wait_for()
        terminated.terminate()
        unread.wait_for()
        assert unread.stdout is not None
        unread.stdout.close()
        assert (terminated.wait(), unread.wait(), db.count()) == (0, 3, 0)


def test_a_process_cleans_up_after_its_parent_and_its_own_death_is_noticed(start: Start) -> None:
    with LocalCluster(1, partitions=4) as cluster, cluster.connect() as db:
        bench = start(cluster, "--rate=10")
        bench.wait_for()
        bench.kill()
        wait_until(lambda: not db.count(), "the keys are removed")
        with prepared(Plan(cluster.seeds, processes=2, concurrency=2)) as load:
            os.kill(load.pids[0], signal.SIGKILL)
            verdict = load.finish()
        assert (verdict.result, verdict.has_leftovers, db.count()) == ("unchecked", True, 16)
        assert verdict.findings[Finding.CONFIRMED] == 32  # also those of the dead process
