"""Runs Celery's integration tests from its source distribution, on three nodes and on Redis at the same time."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.servers import Gimmal, RedisServer
from tests.contrib.sources import source_of

pytestmark = [pytest.mark.on_request, pytest.mark.slow, pytest.mark.timeout(3600)]

_MODULES = [f"t/integration/test_{name}.py" for name in ("canvas", "tasks", "group_chains", "inspect")]
_RUNS_MAX = 3
_REASON_BY_EXCEPTION = {
    "test_chord_on_error": "reads the sorted set of a chord from Redis",
    "test_asyncresult_forget_cancels_subscription": "reads the subscriptions of Redis",
    "test_asyncresult_get_cancels_subscription": "reads the subscriptions of Redis",
    "test_scheduled": "inspect scheduled: a delayed task waits in the cluster",
}


def run_once(tests: Sequence[str], log: Path, *, on_gimmal: bool) -> dict[str, str]:
    """Return the outcome of each test, on new servers. The tasks report to a Redis server with both brokers."""
    outcomes = log.with_suffix(".jsonl")
    with ExitStack() as stack:
        redis = RedisServer().start(stack)
        url = f"{Gimmal().start(stack).url}/?timeout=20" if on_gimmal else redis.url
        environment = {
            **os.environ,
            "TEST_BROKER": url,
            "TEST_BACKEND": f"redis-like+{url}" if on_gimmal else url,
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": str(redis.ports[0]),
            "OUTCOMES": str(outcomes),
            "PYTHONPATH": str(Path(__file__).parent),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_PLUGINS": "celery.contrib.pytest,pytest_timeout,celery_suite",
        }
        command = sys.executable, "-m", "pytest", "-v", "--tb=short", "-p", "no:cacheprovider", "--timeout=300", *tests
        output = stack.enter_context(log.open("w"))
        done = subprocess.run(
            command, cwd=source_of("celery"), env=environment, stdout=output, stderr=output, check=False
        )
    assert done.returncode in (0, 1), f"the suite did not run: see {log}"
    reports = [json.loads(line) for line in outcomes.read_text(encoding="utf-8").splitlines()]
    return dict(reports) | {test: outcome for test, outcome in reports if outcome == "failed"}  # also of a subtest


def reason_for(test: str) -> str | None:
    return _REASON_BY_EXCEPTION.get(test.rpartition("::")[2])


def compare(tests: Sequence[str], directory: Path, report: Callable[[str], None]) -> None:
    """Many tests assume an idle machine, and Celery repeats them too. So one that fails runs up to three times."""
    gimmal: dict[str, str] = {}
    redis: dict[str, str] = {}
    source_of("celery")

    def run(number: int, outcomes: dict[str, str]) -> None:
        name = "gimmal" if outcomes is gimmal else "redis"
        failed = [test for test, outcome in outcomes.items() if outcome == "failed" and redis.get(test) != "skipped"]
        repeated = [test for test in failed if outcomes is redis or not reason_for(test)]
        if selected := repeated if number else tests:
            outcomes.update(run_once(selected, directory / f"{name}-{number}.log", on_gimmal=outcomes is gimmal))
            report(f"{name}, after run {number + 1}: {dict(Counter(outcomes.values()))}")

    with ThreadPoolExecutor() as pool:
        for number in range(_RUNS_MAX):
            list(pool.map(run, (number, number), (gimmal, redis)))
    behind = [test for test, outcome in redis.items() if outcome == "passed" and gimmal.get(test) != "passed"]
    for test in sorted(test for test in redis if redis[test] != gimmal.get(test)):
        report(f"{test}: {redis[test]} on Redis, {gimmal.get(test)} on gimmal; {reason_for(test) or 'no exception'}")
    assert "passed" in redis.values(), f"the logs are in {directory}"
    assert [test for test in behind if not reason_for(test)] == [], f"the logs are in {directory}"


def test_suite_of_celery(tmp_path: Path, report: Callable[[str], None], full: bool) -> None:
    if not full:
        pytest.skip("takes long, and needs an idle machine: add --full")
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed: apt-get install redis-server")
    modules = [module for module in _MODULES if (source_of("celery") / module).exists()]  # one is new in 5.7
    compare(modules, tmp_path, report)
