"""The whole test suite of RQ runs on the gateway. The tests that fail there, but not on Redis, are those listed here.

The suite needs port 6379, and uses the databases 4 and 5.
"""

import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

import pytest

from gimmal.testing import LocalCluster
from tests.contrib.framework_runner import packages_directory
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.redis_process import NEEDS_REDIS, redis_server
from tests.contrib.sources import source_of

pytestmark = [pytest.mark.on_request, pytest.mark.slow, pytest.mark.timeout(3600), NEEDS_REDIS]

VERSION = "3.1.0"
PORT = 6379
RUNS_MAX = 3
"""Many of these tests assume that a worker needs only a fraction of a second, so a failed one runs again."""

DIFFERENT = {
    "test_work_horse_force_death": "the id of a killed process is free right after the kill",
    "test_kill_horse_command": "a new worker starts a job within 0.25 s",
    "test_stop_execution_command": "a worker stops a job within 0.1 s",
    "test_stop_job_command": "a new worker starts a job within 1.35 s, and stops it within 0.25 s",
    "test_execution_order_with_sole_dependency": "two jobs end while a third sleeps for 0.5 s",
    "test_execution_order_with_dual_dependency": "two jobs end between two others that sleep",
    "test_check_workers": "a worker starts within 0.5 s, and stops within 0.75 s",
    "test_pool_ignores_consecutive_shutdown_signals": "a new worker starts a job within 0.5 s",
}
"""The tests that can pass on Redis and fail on the gateway, each with the timing that it assumes."""


def run(tests: Collection[str], log: Path) -> dict[str, str]:
    """Return the outcome of each test: PASSED, SKIPPED or FAILED. The output is added to `log`."""
    options = "--verbose", "--tb=short", "--timeout=120", "--disable-warnings", "-p", "no:cacheprovider"
    packages = packages_directory((f"rq=={VERSION}", "croniter", "psutil", "pytz"))
    environment = {
        **os.environ,
        "PATH": f"{packages / 'bin'}:{os.environ['PATH']}",
        "PYTHONPATH": str(packages),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "pytest_timeout",
        "RUN_SLOW_TESTS_TOO": "1",
    }
    with log.open("a+", encoding="utf-8") as output:
        start = output.tell()
        command = [sys.executable, "-m", "pytest", *options, *tests]
        done = subprocess.run(command, cwd=source_of("rq", VERSION), env=environment, stdout=output, check=False)
        assert done.returncode in (0, 1), f"the suite did not run: see {log}"
        output.seek(start)
        text = output.read()
    outcomes = dict(re.findall(r"(?m)^(tests/\S+::\S+) .*?\b(PASSED|SKIPPED)\b", text))
    return outcomes | dict.fromkeys(
        re.findall(r"(?m)^(?:FAILED|SUBFAILED|ERROR)\b.*? (tests/\S+::\S+)", text), "FAILED"
    )


def failed_in(outcomes: dict[str, str]) -> set[str]:
    return {test for test, outcome in outcomes.items() if outcome == "FAILED"}


def run_with_repeats(tests: Collection[str], log: Path) -> tuple[dict[str, str], set[str]]:
    """Return the last outcome of each test, and the tests that passed only in a later run."""
    outcomes = run(tests, log) if tests else {}
    failed_at_first = failed_in(outcomes)
    for _ in range(RUNS_MAX - 1):
        if failed := failed_in(outcomes):
            outcomes |= run(sorted(failed), log)
    return outcomes, failed_at_first - failed_in(outcomes)


def test_the_suite_of_rq_passes(tmp_path: Path, report: Callable[[str], None]) -> None:
    with (
        LocalCluster(nodes=1, partitions=4) as cluster,
        gateway(cluster.seeds, port=PORT),
    ):
        outcomes, repeated = run_with_repeats(["tests"], tmp_path / "gateway.log")
    with redis_server(PORT):
        on_redis, _ = run_with_repeats(sorted(failed_in(outcomes)), tmp_path / "redis.log")
    counts = Counter(outcomes.values())
    report(f"RQ {VERSION}: {dict(counts)}; passed when repeated: {sorted(repeated)}")
    different = failed_in(outcomes) - failed_in(on_redis)
    report(f"failed only on the gateway: {sorted(different)}; failed on Redis too: {sorted(failed_in(on_redis))}")
    assert {test.rpartition("::")[2] for test in different} <= set(DIFFERENT), f"see the logs in {tmp_path}"
    assert counts["PASSED"] >= 800
