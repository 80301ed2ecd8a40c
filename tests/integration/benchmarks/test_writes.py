"""The benchmark of single writes works with each system, and its network has the delay that it claims."""

import subprocess
import sys
from contextlib import closing

import pytest

from benchmarks.delay import delayed, why_no_delay
from benchmarks.harness.rounds import Runner
from benchmarks.harness.rows import Row, System
from benchmarks.summary.__main__ import DEBIAN_PACKAGES, ROOT, Summary
from benchmarks.summary.rows import SOURCE
from benchmarks.summary.writes import ROUND_TRIP_S
from benchmarks.writes.load import Writes
from benchmarks.writes.rows import IN_MEMORY, SYNCED

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")]

SYSTEMS = {system.name: system for system in (*IN_MEMORY, *SYNCED)}


@pytest.fixture
def _with_delay() -> None:
    if obstacle := why_no_delay():
        pytest.skip(obstacle)


@pytest.mark.parametrize("system", SYSTEMS.values(), ids=SYSTEMS)
def test_a_system_returns_what_was_written(system: System) -> None:
    with closing(Runner(rounds=1, seconds=0.01)) as runner:
        results = runner.measure(Row("writes", "writes", Writes(), [system]))
    for program in runner.not_installed:
        pytest.skip(f"needs {program}: apt-get install {DEBIAN_PACKAGES.get(program, 'postgresql')}")
    ((only,),) = results.values()
    assert only.operations > 0


@pytest.mark.usefixtures("_with_delay")
def test_clients_and_replicas_are_a_round_trip_apart() -> None:
    """Only lower limits are checked, which a busy machine cannot break."""
    results = Summary(ROOT, rounds=1, seconds=0.01).measure("bare-set", [SOURCE, "zeromq"], has_delay=True)
    for (only,) in results.values():
        assert only.gauge >= ROUND_TRIP_S
        assert only.elapsed_s / only.operations >= 2 * ROUND_TRIP_S, "to the leader, and from there to the followers"


@pytest.mark.usefixtures("_with_delay")
def test_the_failure_of_a_delayed_command_is_passed_on() -> None:
    assert subprocess.call(delayed(["sh", "-c", "exit 3"], ROUND_TRIP_S)) == 3
