"""Measures the tables of the README and the page on performance in one run.

If a row fails, the exit status is 1, and no page is written.
"""

import argparse
import platform
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import gimmal
from benchmarks.builds import Build
from benchmarks.harness.record import RESULTS, facts, processors, write_results
from benchmarks.harness.report import table
from benchmarks.harness.rounds import Results
from benchmarks.pages import DOCS, replace_section
from benchmarks.processes import python_call
from benchmarks.servers import NotInstalledError, find_program
from benchmarks.summary.rows import COLUMNS, COMPILED, IN_README, PEER, ROWS, SOURCE, WORKLOADS

ROOT = DOCS.parent
ROWS_BY_PAGE = {ROOT / "README.md": IN_README, DOCS / "explanation" / "performance.md": tuple(WORKLOADS)}
HEADINGS = "workload", *COLUMNS
NOISE = 1.2  # a ratio can move by nearly this factor between two runs, so a smaller one names no winner
DEBIAN_PACKAGES = {"redis-server": "redis-server", "nats-server": "nats-server", "postgres": "postgresql"}


def measure(name: str, compiled: Path, rounds: int, seconds: float) -> Results:
    """Run a row. Each column has its own process and new servers, and each round starts with the next column."""
    results: Results = {column: [] for column in COLUMNS}
    with ExitStack() as stack:
        turns = []
        for column in COLUMNS:
            command = python_call("benchmarks.summary.rows", "serve", name, column)
            turns.append((column, Build(stack, compiled if column == COMPILED else ROOT, command)))
        for _, build in turns:
            build.wait()
        for _ in range(rounds):
            for column, build in turns:
                results[column].append(build.run(ROWS[name], seconds))
            turns = turns[1:] + turns[:1]
    return results


def cells(name: str, results: Results) -> list[str]:
    """Return the line of a row in the table. A cell in which gimmal is slower is bold."""
    workload, (metric,) = WORKLOADS[name], ROWS[name].metrics
    template = metric.template.replace(" us", " \N{MICRO SIGN}s")
    theirs = metric.of(results[PEER])
    line = [workload.title, f"{workload.peer_title}: {template.format(theirs)}"]
    for ours in (metric.of(results[SOURCE]), metric.of(results[COMPILED])):
        factor = max(ours / theirs, theirs / ours)
        text = f"{template.format(ours)}, {factor:.1f}\N{MULTIPLICATION SIGN}"
        if factor < NOISE:
            line.append(f"{template.format(ours)}, about equal")
        elif (ours > theirs) != metric.more_is_better:
            line.append(f"**{text} slower**")
        else:
            line.append(f"{text} faster" if workload.claims_lead else template.format(ours))
    return line


def parse_options() -> argparse.Namespace:
    """Return the options, or exit if the run would lack something."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.summary", description=__doc__)
    parser.add_argument("compiled", type=Path, metavar="DIRECTORY", help="contains the compiled package gimmal")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each row and column (%(default)s)")
    parser.add_argument("--seconds", type=float, default=0.5, help="length of a round (%(default)s)")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--only", nargs="+", choices=WORKLOADS, help="leave the other rows out")
    either.add_argument("--write", action="store_true", help="update README.md and docs/explanation/performance.md")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if not any(options.compiled.glob("gimmal/*.so")):
        parser.error(f"{options.compiled} does not contain the compiled package: make bench-summary builds it")
    for program, package in DEBIAN_PACKAGES.items():
        try:
            find_program(program)
        except NotInstalledError:
            parser.error(f"{program} is not installed: apt-get install {package}")
    return options


def main() -> None:
    """Measure the rows, save their rounds, and then write the pages."""
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers as after Ctrl-C
    head = facts() | {"gimmal": gimmal.__version__, "rounds": f"{options.rounds} of {options.seconds:g} s"}
    origin = (
        f"Medians of {options.rounds} alternating rounds of `make bench-summary`, with gimmal {gimmal.__version__} "
        f"and Python {platform.python_version()}. Clients and servers shared {processors()}."
    )
    results: dict[str, Results] = {}
    lines, failed = [], []
    try:
        for name in options.only or WORKLOADS:
            try:
                results[name] = measure(name, options.compiled, options.rounds, options.seconds)
                lines.append(cells(name, results[name]))
                print(*lines[-1], sep=" | ", file=sys.stderr)
            except ChildProcessError as error:  # the other rows are still worth their time
                print(f"{name}: {error}", file=sys.stderr)
                failed.append(name)
    finally:
        parts = [table(HEADINGS, lines), origin]
        write_results(RESULTS / ("summary-partial" if options.only else "summary"), head, parts, results)
    if failed:
        sys.exit(f"these rows have failed: {', '.join(failed)}")
    if options.write:
        for page, names in ROWS_BY_PAGE.items():
            replace_section(page, "summary", table(HEADINGS, [cells(name, results[name]) for name in names]), origin)


if __name__ == "__main__":
    main()
