"""Compares two builds of gimmal in alternating rounds: `python -m benchmarks.builds BEFORE AFTER`.

A build is a directory that contains the package, such as `build/compiled` of another checkout. Each build has its own
process with the loads of this checkout, its own three nodes with three replicas, and its own Celery worker. Only one
of them runs a round at a time.
"""

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from pathlib import Path
from typing import IO

import gimmal
from benchmarks import structures
from benchmarks.harness.metrics import CLIENT_CPU, RATE, SERVER_CPU, TOTAL_CPU, Metric, Round
from benchmarks.harness.record import RESULTS, facts, write_results
from benchmarks.harness.report import ratios_of, table, verdict
from benchmarks.harness.rounds import run_round
from benchmarks.harness.rows import Row, Session
from benchmarks.keys import rows as keys
from benchmarks.processes import python_call
from benchmarks.queues import rows as queues
from benchmarks.servers import Gimmal
from benchmarks.summary import rows as summary
from benchmarks.workers import rows as workers

NOTES = """\
The gain is the CPU time per operation of the first build divided by that of the second, of client and nodes together;
for a transaction, of the nodes alone.
For a speed it is that of the second divided by that of the first. In brackets is the median of single rounds."""

GAIN_MIN = 0.9
"""The second build may lose 10 % in a row."""

COMPARISONS: dict[str, Metric] = {
    **dict.fromkeys(("get", "get-threads", "set", "set-50", "set-many", "queue-cycle"), TOTAL_CPU),
    "transaction-steps": SERVER_CPU,
    **dict.fromkeys(
        ("celery-results", "get-200", "set-200-wait", "transaction-3", "consumer", "channel-200", "enqueue", "worker"),
        RATE,
    ),
}
ROWS = {row.name: row for suite in (keys.SUITE, queues.SUITE, workers.SUITE) for row in suite.rows} | summary.ROWS
ROWS["transaction-steps"] = Row("transaction-steps", "incr + produce + ack", structures.Steps(), structures.STEPS[1:])


def serve(fsync: str, access: str) -> None:
    """Start nodes, and run a round for each line of the input: the name of a row and the seconds. Print each round."""
    deployment = Gimmal(fsync="always" if fsync == "always" else "interval" if fsync else None, access=access)
    with ExitStack() as stack, asyncio.Runner() as runner:
        servers, clients, opened = deployment.start(stack), AsyncExitStack(), ""
        print(json.dumps(f"{Path(gimmal.__file__).resolve().parent}, {facts()['gimmal']}"), flush=True)
        try:
            for name, seconds in map(str.split, sys.stdin):
                if name != opened:
                    runner.run(clients.aclose())
                    load, opened = replace(ROWS[name].load), name
                    session = Session(f"secure-{name}", ROWS[name].systems[0], servers, clients, not load.tasks)
                    runner.run(load.open(session))  # the name is one that the key with permissions may use
                print(json.dumps(runner.run(run_round(load, servers, load.length * float(seconds)))), flush=True)
        finally:
            runner.run(clients.aclose())


def environment_for(stack: ExitStack, directory: Path) -> dict[str, str]:
    """Return the environment of a process that runs the benchmarks of this checkout with the package of a build."""
    alone = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # a checkout also has its own benchmarks
    (alone / "gimmal").symlink_to(directory.resolve() / "gimmal")
    search_path = os.pathsep.join(map(str, [alone, Path(__file__).parent.parent]))
    return {**os.environ, "PYTHONPATH": search_path, "PYTHONSAFEPATH": "1"}


class Build:
    """The process of one build, whose command behaves like `serve`. It ends with its input."""

    def __init__(self, stack: ExitStack, directory: Path, command: Sequence[str]) -> None:
        environment = environment_for(stack, directory)
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, text=True)
        stack.enter_context(process)
        assert process.stdin is not None
        assert process.stdout is not None
        self._input: IO[str] = process.stdin
        self._output: IO[str] = process.stdout

    def wait(self) -> str:
        """Wait until the process is ready for rounds, and return what it says about itself."""
        return str(json.loads(self._line()))

    def run(self, row: Row, seconds: float) -> Round:
        """Run one round."""
        print(row.name, seconds, file=self._input, flush=True)
        return Round(*json.loads(self._line()))

    def _line(self) -> str:
        if not (line := self._output.readline()):
            raise ChildProcessError("the process of a build has failed: see its error above")
        return line


def cells(row: Row, before: Sequence[Round], after: Sequence[Round]) -> list[str]:
    """Return the line of a row in the table."""
    metric = COMPARISONS[row.name]
    gains = ratios_of(metric, after, before) if metric.more_is_better else ratios_of(metric, before, after)
    sides = [
        f"{RATE.template.format(RATE.of(rounds))}, {CLIENT_CPU.of(rounds):,.0f} / {SERVER_CPU.of(rounds):,.0f}"
        for rounds in (before, after)
    ]
    return [row.title, *sides, metric.name, "{:.2f} ({:.2f})".format(*gains), verdict(is_met=min(gains) >= GAIN_MIN)]


def main() -> None:
    """Measure and report the rows of the command line."""
    parser = argparse.ArgumentParser(description="Compare two builds of gimmal.")
    parser.add_argument("directories", nargs=2, type=Path, metavar="DIRECTORY", help="contains the package gimmal")
    parser.add_argument("--only", nargs="+", choices=COMPARISONS, default=list(COMPARISONS), help="rows")
    parser.add_argument("--rounds", type=int, default=11, help="rounds of each row and build (%(default)s)")
    parser.add_argument("--seconds", type=float, default=0.3, help="length of a round (%(default)s)")
    parser.add_argument("--fsync", choices=("always", "interval"), default="", help="store the replicas on the disk")
    parser.add_argument("--permissions", action="store_true", help="encrypt, and check the permissions of the client")
    parser.add_argument("--output", type=Path, default=RESULTS / "builds", metavar="STEM", help="STEM.md, STEM.json")
    options = parser.parse_args()
    if missing := [each for each in options.directories if not (each / "gimmal" / "__init__.py").exists()]:
        parser.error(f"{missing[0]} does not contain the package gimmal")
    if options.permissions and "celery-results" in options.only:
        parser.error("Celery needs other permissions: name the other rows with --only")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    head = facts() | {"rounds": f"{options.rounds} of {options.seconds:g} s"}
    del head["gimmal"]
    results: dict[str, tuple[list[Round], list[Round]]] = {name: ([], []) for name in options.only}
    with ExitStack() as stack:
        command = python_call("benchmarks.builds", "serve", options.fsync, "permissions" if options.permissions else "")
        builds = [Build(stack, each, command) for each in options.directories]
        head |= {"before": builds[0].wait(), "after": builds[1].wait()}
        for name, rounds in results.items():
            for number in range(options.rounds):
                for index in (number % 2, 1 - number % 2):
                    rounds[index].append(builds[index].run(ROWS[name], options.seconds))
    columns = "row", "before: speed, CPU us of client / nodes", "after", "figure", "gain", f">= {GAIN_MIN:g}?"
    lines = [cells(ROWS[name], *rounds) for name, rounds in results.items()]
    write_results(options.output, head, [NOTES, table(columns, lines)], results)


if __name__ == "__main__":
    main()
