"""Decides when each test runs, and runs the stages of `make test-all`: `python -m tests.tiers PART [pytest options]`.

There are two tiers. `make test`, like a plain `pytest`, is for each commit. `make test-all` has the rest. It runs
in stages, one pytest command after the other, because tests that compute would take the CPU from nodes that have to
reply in time. Only the long simulations run beside the other stages, on the CPU time that those leave unused.

Each stage belongs either to the gate, which each change has to pass, or is postponed until the full run before a
release. So PART is `gate`, `postponed`, `all`, or the name of one stage.

The marks of a test decide its stages. `pyproject.toml` describes them, and a test has some of them from its folder.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree

import pytest

ROOT: Final = Path(__file__).resolve().parent.parent


class Stage(NamedTuple):
    """One pytest command, with so many parallel `workers`. `distribution` is the `--dist` of pytest-xdist."""

    name: str
    workers: int = 0
    distribution: str = "worksteal"
    # Such a stage starts with its tier, and can be without CPU for minutes. So its tests must use simulated time.
    in_background: bool = False
    # The tests and the processes that they start use the compiled wheel, as most users do.
    is_compiled: bool = False
    # The gate leaves the stage out.
    is_postponed: bool = False


RULES: Final = Stage("rules")  # make check
QUICK: Final = Stage("quick")  # make test
SLOW: Final = Stage("slow", 2)
PROCESSES: Final = Stage("processes", 4, is_compiled=True)  # more workers than cores, because these tests often wait
PERIPHERY: Final = Stage("periphery", 4, is_compiled=True, is_postponed=True)
ALONE: Final = Stage("alone", is_compiled=True, is_postponed=True)
SOURCE_ONLY: Final = Stage("source-only")
WHEEL: Final = Stage("wheel", 2, is_compiled=True)
BUILDS: Final = Stage("builds", 2, "loadfile", is_postponed=True)  # each file builds once, in a fixture
SIMULATIONS: Final = Stage("simulations", 2, in_background=True, is_compiled=True)

SECOND_TIER: Final = (SLOW, PROCESSES, PERIPHERY, ALONE, SOURCE_ONLY, WHEEL, BUILDS, SIMULATIONS)
STAGES: Final = {stage.name: stage for stage in (RULES, QUICK, *SECOND_TIER)}
PARTS: Final = {
    "all": SECOND_TIER,
    "gate": tuple(stage for stage in SECOND_TIER if not stage.is_postponed),
    "postponed": tuple(stage for stage in SECOND_TIER if stage.is_postponed),
    **{stage.name: (stage,) for stage in SECOND_TIER},
}

FOLDERS_BY_MARK: Final = {
    "simulated": (
        "sim",
        "unit/client/core",
        "unit/cluster",
        "unit/node/control",
        "unit/node/data",
        "unit/node/queues",
        "unit/node/transactions",
        "unit/replication",
        "unit/store/queues",
    ),
    "also_compiled": ("unit/wire", "transcripts"),
    "slow": ("unit/benchmarks",),
    "processes": ("integration", "contrib"),
    "periphery": ("contrib", "integration/benchmarks", "integration/monitoring"),
    "builds": ("docker",),
    "on_request": ("docker/long", "kubernetes", "windows"),  # `.ci/windows` requests the last
}


def stages_of(marks: Set[str]) -> set[Stage]:
    """Return the stages that run a test with these marks."""
    if "on_request" in marks:
        return set()
    if "rules" in marks:
        return {RULES}
    if "builds" in marks:
        return {BUILDS}
    if "processes" in marks:
        stage = PERIPHERY if "periphery" in marks else PROCESSES
        if "alone" in marks:
            stage = ALONE
        if "source_only" in marks:
            stage = SOURCE_ONLY
        return {stage, QUICK} if "quick" in marks and "slow" not in marks else {stage}
    if "wheel_only" in marks:
        return {SOURCE_ONLY if "source_only" in marks else WHEEL}
    if "slow" in marks:
        return {SIMULATIONS if "simulated" in marks and "source_only" not in marks else SLOW}
    return {QUICK, WHEEL} if "also_compiled" in marks else {QUICK}


@cache
def marks_of_folder(folder: Path) -> set[str]:
    """Return the marks that all tests in a folder have."""
    return {
        mark
        for mark, names in FOLDERS_BY_MARK.items()
        if any(folder.is_relative_to(ROOT / "tests" / name) for name in names)
    }


@cache
def possible_stages(file: Path) -> set[Stage]:
    """Return the stages in which a file may have tests, by the marks that its text names.

    The other stages do not import it. That saves time, and `make test` needs none of the packages that only it uses.
    """
    text = file.read_text(encoding="utf-8")
    pytestmark = "".join(re.findall(r"^pytestmark = .*", text, re.MULTILINE))
    of_all = marks_of_folder(file.parent) | _marks_in(pytestmark)
    of_some = {"slow", *_marks_in(text)}  # `slow_after` sets its mark from another file
    choices = (choice for count in range(len(of_some) + 1) for choice in itertools.combinations(of_some, count))
    return {stage for choice in choices for stage in stages_of(of_all.union(choice))}


def _marks_in(text: str) -> set[str]:
    return set(re.findall(r"pytest\.mark\.(\w+)", text))


def command_of(stage: Stage, options: Sequence[str]) -> list[str]:
    """Return the pytest command of a stage."""
    python = [str(ROOT / "tools/with-wheel"), sys.executable] if stage.is_compiled else [sys.executable]
    workers = f"--numprocesses={stage.workers}", f"--dist={stage.distribution}"
    reports = "-rfEs", "--durations=20", "--durations-min=1"
    return [*python, "-m", "pytest", f"--stage={stage.name}", *workers, *reports, *options]


@contextmanager
def in_background(command: Sequence[str]) -> Iterator[Callable[[], int]]:
    """Start a command at the lowest priority. Yield a function that waits, prints its output and returns its status."""
    with (
        tempfile.TemporaryFile("w+") as output,
        subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output, start_new_session=True) as process,
    ):

        def finish() -> int:
            process.wait()
            output.seek(0)
            print(output.read(), end="", flush=True)
            return process.returncode

        # Ctrl-C does not reach another session by itself.
        earlier_handler = signal.signal(signal.SIGINT, lambda *_: process.send_signal(signal.SIGINT))
        try:
            _lower_priority(process.pid)
            yield finish
        finally:
            process.send_signal(signal.SIGINT)  # does nothing if it has ended
            signal.signal(signal.SIGINT, earlier_handler)


def _lower_priority(pid: int) -> None:
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, 19)
        if sys.platform == "linux":
            os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
            # Linux can divide the CPU among sessions first, whatever the priorities of their processes: see sched(7).
            Path(f"/proc/{pid}/autogroup").write_text("19")


def failures_in(report: Path) -> list[str]:
    """Return a line for each test that has failed, by the JUnit report of a stage."""
    cases = ElementTree.parse(report).iter("testcase") if report.exists() else ()
    return [
        f"{case.get('classname')}::{case.get('name')}: {' '.join(outcome.get('message', '').split())[:300]}"
        for case in cases
        for outcome in case
        if outcome.tag in ("failure", "error")
    ]


def run(stages: Sequence[Stage], options: Sequence[str]) -> bool:
    """Run stages of the second tier, also after a test has failed. Return whether they passed.

    The summary gives the time by which each stage has lengthened the run. It repeats the first failures, which the
    output of later stages has pushed far up.
    """
    statuses, summary = [], []
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        commands = {stage: command_of(stage, [f"--junitxml={folder / stage.name}", *options]) for stage in stages}
        finish = {one: stack.enter_context(in_background(commands[one])) for one in commands if one.in_background}
        for stage, command in commands.items():
            print(f"\nmake test-all, stage {stage.name}", flush=True)
            started_s = time.monotonic()
            status = finish[stage]() if stage.in_background else subprocess.call(command, cwd=ROOT)
            if status == pytest.ExitCode.NO_TESTS_COLLECTED:  # `-k` can leave a stage empty
                continue
            statuses.append(status)
            summary.append(f"{time.monotonic() - started_s:6.0f} s  {stage.name}{'  FAILED' if status else ''}")
            summary += [f"{'':12}{line}" for line in failures_in(folder / stage.name)[:10]]
            if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
                break
    print("", *summary or ["No test was selected."], sep="\n")
    return set(statuses) == {pytest.ExitCode.OK}


def main() -> int:
    """Run the part of the second tier that the command line names, and return the exit status."""
    part, *options = sys.argv[1:] or [""]
    if part not in PARTS:
        print(f"There is no part {part!r}. Choose one of: {', '.join(PARTS)}", file=sys.stderr)
        return 2
    # Ctrl-C also reaches pytest, which needs time to remove its containers and then reports the interruption.
    signal.signal(signal.SIGINT, lambda *_: None)
    return 0 if run(PARTS[part], options) else 1


if __name__ == "__main__":
    sys.exit(main())
