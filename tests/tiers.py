"""Decides which tests each target of make runs, and runs them: `python -m tests.tiers TIER [options of pytest]`.

A test has a kind, which follows from its path, and may be marked as `slow`. A tier selects tests by these two facts.
It runs them in stages, one pytest command after the other, because tests that compute would take the CPU from nodes
that have to reply in time. `tests/test_tiers.py` checks that no test is left out.
"""

import argparse
import functools
import signal
import subprocess
import sys
import time
import zlib
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple

import pytest

ROOT: Final = Path(__file__).resolve().parent.parent
SHARDS: Final = range(5)
"""The parts into which CI divides the slow tests with processes. With three, a slow machine needs over 35 minutes."""
LONGEST: Final = "tests/integration/test_conformance.py"
"""This file runs first. Near the end of a stage, the other workers would be idle for half a minute."""


class Kind(Enum):
    """A kind of tests, with its folders, files or single tests. If several paths match a test, the longest decides."""

    RULES = ("tests/test_tidy.py", "tests/test_architecture.py", "tests/test_unasync.py", "tests/test_tiers.py")
    PURE = ("tests/unit", "tests/transcripts", "tests/sim", "tests/fuzz", "tests/test_type_checkers.py")
    MUTANTS = ("tests/sim/mutants",)
    COMPILED = ("tests/test_compiled.py",)
    CONTAINERS = ("tests/docker",)
    PROCESSES = ("tests/test_docs.py", "tests/test_docstrings.py", "tests/integration", "tests/contrib")
    PACKAGES = ("tests/test_packages.py",)
    # No test runs beside these, because they hold only while the nodes get CPU time. One floods a node
    # (docs/how-to/security.md). One has 30 processes of its own, which also starve the tests beside it. The soak
    # test compares the latencies of a few rounds, which change with the tests beside it. The others check that no node
    # is taken for failed, as a node that stalls would be.
    ALONE = (
        "tests/integration/faults/test_soak.py",
        "tests/integration/faults/test_queue_faults.py",
        "tests/integration/security/test_connections.py::test_a_stranger_takes_little_memory_and_keeps_no_client_out",
        "tests/integration/channels/test_channels_failover.py::test_a_node_that_stops_and_returns_causes_no_gap",
        "tests/integration/queues/test_queue_retention.py::test_many_retained_messages_fence_no_node_and_are_restored",
        "tests/integration/storage/test_disks.py::test_slow_disks_of_all_nodes_delay_only_writes",
    )
    # No tier has the long runs with containers, or the suites of other projects. They run if `TESTS` names them.
    ON_REQUEST = (
        "tests/docker/long",
        "tests/contrib/gateway/test_gateway_packages.py",
        "tests/contrib/test_applications.py",
        "tests/contrib/test_cache_suites.py",
        "tests/contrib/test_gateway_suite.py",
        "tests/contrib/test_gateway_suite_of_redis.py",
        "tests/contrib/test_gateway_suite_of_rq.py",
        "tests/contrib/task_queues/test_celery_suite.py",
        "tests/contrib/task_queues/test_suites.py",
    )


def is_within(test: str, path: str) -> bool:
    """Return whether a test, given by its pytest id or by its file, is at or below a path."""
    return test == path or test.startswith((f"{path}/", f"{path}::", f"{path}["))


@functools.cache
def kind_of(test: str) -> Kind | None:
    """Return the kind of a test, or None if no kind has its path."""
    kinds = {path: kind for kind in Kind for path in kind.value if is_within(test, path)}
    return kinds[max(kinds, key=len)] if kinds else None


def shard_of(test: str) -> int:
    """Return the shard that a test belongs to. It depends only on the test's id, so other tests do not move it."""
    return zlib.crc32(test.encode()) % len(SHARDS)


class Stage(NamedTuple):
    """One pytest command. It runs the tests of `kinds`; if there are `paths`, only those below them."""

    name: str
    kinds: tuple[Kind, ...]
    options: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()

    def roots(self) -> list[str]:
        """Return the paths at which pytest collects the tests."""
        paths = self.paths or [path for kind in self.kinds for path in kind.value]
        return [path for path in paths if not any(is_within(path, other) for other in paths if other != path)]

    def has(self, test: str) -> bool:
        """Return whether a test belongs to this stage."""
        is_on_a_path = not self.paths or any(is_within(test, path) for path in self.paths)
        return is_on_a_path and kind_of(test) in self.kinds


class Tier(NamedTuple):
    """The tests of one command: those of its stages that are not slow, and some of the slow ones.

    It has all slow tests of the kinds in `slow`, and one shard of those in `sharded`. If it `is_brief`, Hypothesis
    tries fewer examples, and containers get an image without compiled modules.
    """

    stages: tuple[Stage, ...]
    slow: tuple[Kind, ...] = ()
    sharded: tuple[Kind, ...] = ()
    is_brief: bool = True

    def selects(self, test: str, *, is_slow: bool, shard: int | None, stage: str | None = None) -> bool:
        """Return whether the tier runs a test. A `shard` or a `stage` of None stands for any."""
        if not any(one.has(test) for one in self.stages if stage in (None, one.name)):
            return False
        kind = kind_of(test)
        return not is_slow or kind in self.slow or (kind in self.sharded and shard in (None, shard_of(test)))


_ON_EACH_CORE: Final = ("-n", "2", "--dist", "worksteal")
_WHILE_OTHERS_WAIT: Final = ("-n", "3", "--dist", "worksteal")  # these tests mostly wait for their processes
_WHILE_MORE_WAIT: Final = ("-n", "4", "--dist", "worksteal")  # those that are not slow put little load on their nodes

_RULES: Final = Stage("rules", (Kind.RULES,))
_PURE: Final = Stage("pure", (Kind.PURE, Kind.MUTANTS, Kind.COMPILED), _ON_EACH_CORE)
_PROCESSES: Final = Stage("processes", (Kind.CONTAINERS, Kind.PROCESSES), _WHILE_OTHERS_WAIT)
_ON_THE_WHEEL: Final = Stage(
    "wheel",
    (Kind.PURE, Kind.COMPILED, Kind.PROCESSES),
    _ON_EACH_CORE,
    # Each message, command and public call once, and schedules of whole clusters.
    paths=(
        "tests/integration/test_conformance.py",
        "tests/unit/test_conformance.py",
        "tests/unit/wire",
        "tests/transcripts",
        "tests/test_compiled.py",
    ),
)

TIERS: Final = {
    "rules": Tier((_RULES,), slow=(Kind.RULES,)),
    "quick": Tier((_PURE, _PROCESSES._replace(options=_WHILE_MORE_WAIT))),
    "ci": Tier(
        (_PURE, _PROCESSES, Stage("alone", (Kind.ALONE, Kind.PACKAGES))),
        slow=(Kind.PURE,),
        sharded=(Kind.PROCESSES, Kind.CONTAINERS, Kind.PACKAGES, Kind.ALONE),
    ),
    "wheel": Tier((_ON_THE_WHEEL,), sharded=(Kind.COMPILED,)),
    "all": Tier(
        (
            _PURE._replace(kinds=(*_PURE.kinds, Kind.RULES)),
            _PROCESSES._replace(kinds=(Kind.PROCESSES,)),
            Stage("alone", (Kind.ALONE,)),
            # Both compile the package for minutes, each in a fixture of its file.
            Stage("builds", (Kind.CONTAINERS, Kind.PACKAGES), ("-n", "2", "--dist", "loadfile")),
        ),
        slow=tuple(Kind),
        is_brief=False,
    ),
}


def run(name: str, options: Sequence[str]) -> bool:
    """Run all stages of a tier, also after a test has failed, and print their times. Return whether they passed."""
    statuses, summary = [], []
    for stage in TIERS[name].stages:
        print(f"\nTier {name}, stage {stage.name}", flush=True)
        selection = *stage.roots(), f"--tier={name}", f"--stage={stage.name}"
        reports = "-rfEs", "--durations=20", "--durations-min=1"
        command = sys.executable, "-m", "pytest", *selection, *stage.options, *reports, *options
        started_s = time.monotonic()
        status = subprocess.run(command, cwd=ROOT, check=False).returncode
        if status == pytest.ExitCode.NO_TESTS_COLLECTED:  # `-k` or the shard can leave a stage empty
            continue
        statuses.append(status)
        summary.append(f"{time.monotonic() - started_s:6.0f} s  {stage.name}{'  FAILED' if status else ''}")
        if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            break
    print("", *summary or ["No test was selected."], sep="\n")
    return set(statuses) == {pytest.ExitCode.OK}


def main() -> int:
    """Run the tier that the command line names, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.tiers", description="Run the tests of a tier.")
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument("options", nargs=argparse.REMAINDER, help="options of pytest")
    arguments = parser.parse_args()
    # Ctrl-C also reaches pytest, which needs time to remove its containers and then reports the interruption.
    signal.signal(signal.SIGINT, lambda *_: None)
    return 0 if run(arguments.tier, arguments.options) else 1


if __name__ == "__main__":
    sys.exit(main())
