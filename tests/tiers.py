"""Decides which tests each target of make runs, and runs them: `python -m tests.tiers TARGET [options of pytest]`.

There are two tiers. `make test` is for each commit, and `make test-all` has everything else. A tier runs in stages, one
pytest command after the other, because tests that compute would take the CPU from nodes that have to reply in time.
Only the long simulations run beside the other stages, on the CPU time that those leave unused while they wait.
The path of a test decides its stage, and the mark `slow` moves it from the first tier to the second.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import pytest

ROOT: Final = Path(__file__).resolve().parent.parent


class Stage(NamedTuple):
    """One pytest command, with so many parallel `workers`. `distribution` is the `--dist` of pytest-xdist."""

    name: str
    workers: int = 0
    distribution: str = "worksteal"
    # Such a stage starts with its tier, and can be without CPU for minutes. So its tests must use simulated time.
    in_background: bool = False


RULES: Final = Stage("rules")
PURE: Final = Stage("pure", 2)
ONE_NODE: Final = Stage("one-node", 3)
SLOW: Final = Stage("slow", 2)
PROCESSES: Final = Stage("processes", 4)  # more workers than cores, because these tests often wait
ALONE: Final = Stage("alone")
BUILDS: Final = Stage("builds", 2, "loadfile")  # each file builds once, in a fixture
SIMULATIONS: Final = Stage("simulations", 2, in_background=True)
ON_REQUEST: Final = Stage("on-request")

STAGES_BY_TARGET: Final = {
    "check": (RULES,),
    "test": (PURE, ONE_NODE),
    "test-all": (SLOW, PROCESSES, ALONE, BUILDS, SIMULATIONS),
}


class Group(NamedTuple):
    """Folders, files or single tests below `tests`. They run in `stage`, and those marked as slow in `slow_stage`."""

    stage: Stage
    slow_stage: Stage
    paths: tuple[str, ...]


GROUPS: Final = (
    Group(RULES, RULES, ("test_tidy.py", "test_architecture.py", "test_unasync.py", "test_tiers.py")),
    # The simulators come first, because one of their tests takes minutes, and at the end it would leave a core idle.
    Group(PURE, SIMULATIONS, ("sim", "unit/cluster", "unit/replication", "unit/node/transactions", "unit/client/core")),
    Group(PURE, SLOW, ("unit", "transcripts", "fuzz", "test_compiled.py")),
    Group(SLOW, SLOW, ("test_type_checkers.py",)),
    # These pass on a machine of any speed. They compare no durations, and use single nodes, which have no failover.
    # The only exception is the first, which kills one node of three, and gives the failover half a minute.
    Group(
        ONE_NODE,
        PROCESSES,
        (
            "integration/client/test_client_failover.py::test_threads_go_on_counting_when_a_leader_is_gone",
            "integration/cli/test_cli_collections.py",
            "integration/cli/test_json_lines.py",
            "integration/client/test_headers_and_hooks.py",
            "integration/client/test_numeric_arguments.py",
            "integration/client/test_types.py",
            "integration/keys/test_mapping.py",
            "integration/test_conformance.py",
            "contrib/gateway/test_gateway.py::test_replies",
            "contrib/gateway/test_gateway_transactions.py::test_replies",
            "contrib/test_redis_options.py",
            "test_docs.py",
            "test_docstrings.py",
        ),
    ),
    Group(PROCESSES, PROCESSES, ("integration", "contrib")),
    # These hold only while the nodes get CPU time. They send a load at a fixed rate, flood a node, count on quick
    # messages, or check that no node is taken for failed, as a node that stalls would be.
    Group(
        ALONE,
        ALONE,
        (
            "integration/faults/test_queue_faults.py",
            "integration/faults/test_transaction_faults.py",
            "integration/security/test_connections.py::test_a_stranger_takes_little_memory_and_keeps_no_client_out",
            "integration/channels/test_channels_failover.py::test_a_node_that_stops_and_returns_causes_no_gap",
            "integration/queues/test_queue_retention.py::test_many_retained_messages_fence_no_node_and_are_restored",
            "integration/storage/test_disks.py::test_slow_disks_of_all_nodes_delay_only_writes",
            "integration/keys/test_memory_limits.py",
            "test_docs.py::test_the_examples_of_a_page_run[docs/tutorial/demo.md]",
            "test_docs.py::test_the_examples_of_a_page_run[docs/how-to/operations.md]",
            "contrib/gateway/test_gateway_sizes.py::test_a_block_of_25000_sets_commits_and_no_node_is_fenced",
        ),
    ),
    Group(BUILDS, BUILDS, ("docker", "test_packages.py")),
    # Long runs, and the suites of other projects. They run if `TESTS` names them.
    Group(
        ON_REQUEST,
        ON_REQUEST,
        (
            "docker/long",
            "kubernetes",
            "integration/faults/test_soak.py",
            "integration/faults/week/test_week.py",
            "integration/worker/test_deployment.py",
            "integration/worker/test_worker.py::test_a_job_that_holds_the_gil_ends_with_its_process",
            "integration/worker/test_worker.py::test_the_schedule_of_the_code_that_stays_wins",
            "integration/cluster/test_rebalancing.py::test_nodes_fail_at_each_step_of_a_move",
            "integration/storage/test_backup.py::test_many_keys_are_backed_up_under_load",
            "integration/storage/test_log_size.py",
            "integration/storage/test_memory.py::test_nodes_send_receive_and_load_a_long_queue_within_their_memory",
            "integration/security/test_floods.py::test_replies_of_write_sessions",
            "integration/security/test_floods.py::test_subscriptions_to_unknown_topics",
            "integration/test_rolling_upgrade.py::"
            "test_a_new_write_works_only_after_the_upgrade_and_the_step_of_the_operator",
            "unit/node/storage/test_earlier_data.py::test_the_files_of_the_next_release_are_complete",
            "contrib/task_queues/test_celery_workers.py::test_each_body_is_sent_once_while_workers_and_nodes_fail",
            "integration/storage/test_restarts.py::test_many_keys_are_loaded",
            "contrib/gateway/test_gateway_packages.py",
            "contrib/test_applications.py",
            "contrib/test_cache_suites.py",
            "contrib/test_gateway_suite.py",
            "contrib/test_gateway_suite_of_redis.py",
            "contrib/test_gateway_suite_of_rq.py",
            "contrib/task_queues/test_celery_suite.py",
            "contrib/task_queues/test_suites.py",
        ),
    ),
)
GROUP_BY_PATH: Final = {f"tests/{path}": group for group in GROUPS for path in group.paths}


def stage_of(test: str, *, is_slow: bool) -> Stage | None:
    """Return the stage of a test, given by its pytest id. The longest path that has it decides; None if none has."""
    single = [name for name in (test, test.partition("[")[0]) if name in GROUP_BY_PATH]
    path = single[0] if single else test.partition("::")[0]
    while path and path not in GROUP_BY_PATH:
        path = path.rpartition("/")[0]
    if not path:
        return None
    return GROUP_BY_PATH[path].slow_stage if is_slow else GROUP_BY_PATH[path].stage


def roots_of(stage: Stage) -> list[str]:
    """Return the files and folders in which pytest collects the tests of a stage."""
    paths = [path for path, group in GROUP_BY_PATH.items() if stage in (group.stage, group.slow_stage)]
    files = dict.fromkeys(path.partition("::")[0] for path in paths)
    return [file for file in files if not any(file.startswith(f"{other}/") for other in files)]


def command_of(stage: Stage, options: Sequence[str]) -> list[str]:
    """Return the pytest command of a stage."""
    selection = *roots_of(stage), f"--stage={stage.name}"
    workers = f"--numprocesses={stage.workers}", f"--dist={stage.distribution}"
    reports = "-rfEs", "--durations=20", "--durations-min=1"
    return [sys.executable, "-m", "pytest", *selection, *workers, *reports, *options]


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


def run(target: str, options: Sequence[str]) -> bool:
    """Run the stages of a target, also after a test has failed. Return whether they passed.

    The summary gives the time by which each stage has lengthened the run.
    """
    statuses, summary = [], []
    commands = {stage: command_of(stage, options) for stage in STAGES_BY_TARGET[target]}
    with ExitStack() as stack:
        finish = {one: stack.enter_context(in_background(commands[one])) for one in commands if one.in_background}
        for stage, command in commands.items():
            print(f"\nmake {target}, stage {stage.name}", flush=True)
            started_s = time.monotonic()
            status = finish[stage]() if stage.in_background else subprocess.call(command, cwd=ROOT)
            if status == pytest.ExitCode.NO_TESTS_COLLECTED:  # `-k` can leave a stage empty
                continue
            statuses.append(status)
            summary.append(f"{time.monotonic() - started_s:6.0f} s  {stage.name}{'  FAILED' if status else ''}")
            if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
                break
    print("", *summary or ["No test was selected."], sep="\n")
    return set(statuses) == {pytest.ExitCode.OK}


def main() -> int:
    """Run the target that the command line names, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.tiers", description="Run the tests of a target of make.")
    parser.add_argument("target", choices=STAGES_BY_TARGET)
    parser.add_argument("options", nargs=argparse.REMAINDER, help="options of pytest")
    arguments = parser.parse_args()
    # Ctrl-C also reaches pytest, which needs time to remove its containers and then reports the interruption.
    signal.signal(signal.SIGINT, lambda *_: None)
    return 0 if run(arguments.target, arguments.options) else 1


if __name__ == "__main__":
    sys.exit(main())
