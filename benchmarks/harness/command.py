"""The command line of suites. Its exit status is 1 if a row failed; a missed target is not a failure."""

import argparse
import gc
import signal
import traceback
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from benchmarks.harness.record import RESULTS, facts, write_results
from benchmarks.harness.report import LEGEND, suite_report
from benchmarks.harness.rounds import Results, Runner
from benchmarks.harness.rows import Suite

PROFILING = """To profile a row: --only get-50 --systems gimmal --rounds 1 --seconds 10.
Each row prints the process ids of client and servers before its first round."""


def select(suites: Sequence[Suite], only: Sequence[str], systems: Sequence[str]) -> list[Suite]:
    """Return the suites and rows that `only` names, with these systems."""
    selected = []
    for suite in suites:
        named = [row for row in suite.rows if suite.name in only or row.name in only]
        rows = [row._replace(systems=[each for each in row.systems if each.name in systems]) for row in named]
        selected.append(suite._replace(rows=[row for row in rows if row.systems]))
    return [suite for suite in selected if suite.rows]


def main(default: Sequence[Suite], further: Sequence[Suite] = (), arguments: Sequence[str] | None = None) -> int:
    """Measure and report the rows of the command line. Suites in `further` run only if they are named."""
    suites = [*default, *further]
    names = [name for suite in suites for name in (suite.name, *(row.name for row in suite.rows))]
    systems = list(dict.fromkeys(system.name for suite in suites for row in suite.rows for system in row.systems))
    parser = argparse.ArgumentParser(description="Compare gimmal with other systems.", epilog=PROFILING)
    parser.add_argument("--only", nargs="+", choices=names, metavar="NAME", help=f"suites or rows: {', '.join(names)}")
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems, help="leave the others out")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of each row and system (%(default)s)")
    parser.add_argument("--seconds", type=float, default=0.5, help="length of a round (%(default)s)")
    parser.add_argument("--output", type=Path, metavar="STEM", help="write STEM.md and STEM.json")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    chosen = select(suites, options.only or [suite.name for suite in default], options.systems)
    if not chosen:
        parser.error("none of these rows has one of these systems")

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers as after Ctrl-C
    head = facts() | {"rounds": f"{options.rounds} of {options.seconds:g} s"}
    results: dict[str, Results] = {}
    failed = []
    with closing(Runner(options.rounds, options.seconds)) as runner:
        gc.freeze()  # or each full collection in a client walks the libraries of all systems
        for row in (row for suite in chosen for row in suite.rows):
            try:
                results[row.name] = runner.measure(row)
            except Exception:  # noqa: BLE001 - the other rows are still worth their time
                traceback.print_exc()
                failed.append(row.name)
                runner.close()
    problems = {"**FAILED**": failed, "**not installed**": sorted(runner.not_installed)}
    head |= {problem: ", ".join(which) for problem, which in problems.items() if which}

    is_partial = options.systems != systems or not {suite.name for suite in suites} >= set(options.only or ())
    stem = options.output or RESULTS / ("partial" if is_partial else "-".join(suite.name for suite in chosen))
    raw = {
        name: {label: [each._asdict() for each in rounds] for label, rounds in found.items()}
        for name, found in results.items()
    }
    write_results(stem, head, [LEGEND, *(suite_report(suite, results) for suite in chosen)], raw)
    return 1 if failed else 0
