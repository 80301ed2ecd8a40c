"""Measures the tables of the README and the page on performance in one run.

If a row fails, the exit status is 1, and no page is written.
"""

import argparse
import platform
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import gimmal
from benchmarks.builds import Build
from benchmarks.delay import delayed, why_no_delay
from benchmarks.harness.record import RESULTS, facts, processors, write_results
from benchmarks.harness.report import table
from benchmarks.harness.rounds import Results
from benchmarks.pages import DOCS, replace_section, section_of
from benchmarks.processes import python_call
from benchmarks.servers import NotInstalledError, find_program
from benchmarks.summary import writes
from benchmarks.summary.rows import COLUMNS, COMPILED, IN_README, PEER, ROWS, SOURCE, WORKLOADS, readable

ROOT = DOCS.parent
PERFORMANCE = DOCS / "explanation" / "performance.md"
ROWS_BY_PAGE = {ROOT / "README.md": IN_README, PERFORMANCE: tuple(WORKLOADS)}
HEADINGS = "workload", *COLUMNS
NETWORK, FLOOR = "network", "floor"  # the tables of `writes`, by their markers on the page
NOISE = 1.2  # a ratio can move by nearly this factor between two runs, so a smaller one names no winner
DEBIAN_PACKAGES = {
    "redis-server": "redis-server",
    "nats-server": "nats-server",
    "postgres": "postgresql",
    "etcd": "etcd-server",
}


class Summary:
    """Measures rows, and keeps their rounds in `results`. `compiled` is the directory with the compiled package."""

    def __init__(self, compiled: Path, rounds: int, seconds: float) -> None:
        self.results: dict[str, Results] = {}
        self.origin = (
            f"Medians of {rounds} alternating rounds of `make bench-summary`, with gimmal {gimmal.__version__} "
            f"and Python {platform.python_version()}. Clients and servers shared {processors()}."
        )
        self._compiled = compiled
        self._rounds = rounds
        self._seconds = seconds

    def measure(self, name: str, columns: Sequence[str], *, has_delay: bool = False) -> Results:
        """Run a row. Each column has its own process and new servers, and each round starts with the next column."""
        results: Results = {column: [] for column in columns}
        self.results[f"{name}, with delay" if has_delay else name] = results
        with ExitStack() as stack:
            turns = []
            for column in columns:
                command = python_call("benchmarks.summary.rows", "serve", name, column, has_delay)
                command = delayed(command, writes.ROUND_TRIP_S) if has_delay else command
                turns.append((column, Build(stack, self._compiled if column == COMPILED else ROOT, command)))
            for _, build in turns:
                build.wait()
            for _ in range(self._rounds):
                for column, build in turns:
                    results[column].append(build.run(ROWS[name], self._seconds))
                turns = turns[1:] + turns[:1]
        return results

    def section(self, marker: str) -> str:
        """Measure one of the tables of `writes`, and return it with the facts of the run."""
        if marker == FLOOR:
            return f"{writes.floor_table(self.measure('bare-set', writes.ON_LOOPBACK))}\n\n{self.origin}"
        serial = self.measure("synced-set", writes.OVER_NETWORK, has_delay=True)
        in_processes = self.measure("synced-set-processes", writes.OVER_NETWORK, has_delay=True)
        round_trips = writes.describe_round_trips(serial, in_processes)
        return f"{writes.network_table(serial, in_processes)}\n\n{self.origin} {round_trips}"


def cells(name: str, results: Results) -> list[str]:
    """Return the line of a row in the table. A cell in which gimmal is slower is bold."""
    workload, (metric,) = WORKLOADS[name], ROWS[name].metrics
    theirs = metric.of(results[PEER])
    line = [workload.title, f"{workload.peer_title}: {readable(metric, results[PEER])}"]
    for rounds in (results[SOURCE], results[COMPILED]):
        ours, figure = metric.of(rounds), readable(metric, rounds)
        factor = max(ours / theirs, theirs / ours)
        text = f"{figure}, {factor:.1f}\N{MULTIPLICATION SIGN}"
        if factor < NOISE:
            line.append(f"{figure}, about equal")
        elif (ours > theirs) != metric.more_is_better:
            line.append(f"**{text} slower**")
        else:
            line.append(f"{text} faster" if workload.claims_lead else figure)
    return line


def write_rows(lines: Mapping[str, Sequence[str]], origin: str) -> None:
    """Put the lines of these rows into both pages. If other rows keep older figures, a note names the new ones."""
    old_table, *origins = section_of(PERFORMANCE, "summary")
    old_lines = [line.strip("| ").split(" | ") for line in old_table.splitlines()]
    by_title = {line[0]: line for line in (*old_lines, *lines.values())}
    if lines.keys() == WORKLOADS.keys():
        origins = [origin]
    elif lines:
        origins.append(f"From a later run: {'; '.join(f'*{line[0]}*' for line in lines.values())}. {origin}")
    for page, names in ROWS_BY_PAGE.items():
        titles = [WORKLOADS[name].title for name in WORKLOADS if name in names]
        replace_section(
            page, "summary", table(HEADINGS, [by_title[one] for one in titles if one in by_title]), *origins
        )


def parse_options() -> argparse.Namespace:
    """Return the options, or exit if the run would lack something."""
    names = [*WORKLOADS, NETWORK, FLOOR]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.summary", description=__doc__)
    parser.add_argument("compiled", type=Path, metavar="DIRECTORY", help="contains the compiled package gimmal")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each row and column (%(default)s)")
    parser.add_argument("--seconds", type=float, default=0.5, help="length of a round (%(default)s)")
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="leave other rows and tables out")
    parser.add_argument("--write", action="store_true", help="update README.md and docs/explanation/performance.md")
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
    if NETWORK in options.only and (obstacle := why_no_delay()):
        parser.error(f"cannot make a network with a delay ({obstacle}): run as root, or name other rows with --only")
    options.is_partial = set(options.only) != set(names)
    return options


def main() -> None:
    """Measure the rows, save their rounds, and then write the pages."""
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers as after Ctrl-C
    head = facts() | {"gimmal": gimmal.__version__, "rounds": f"{options.rounds} of {options.seconds:g} s"}
    summary = Summary(options.compiled, options.rounds, options.seconds)
    lines: dict[str, list[str]] = {}
    sections: dict[str, str] = {}
    failed = []
    try:
        for name in options.only:
            try:
                if name in WORKLOADS:
                    lines[name] = cells(name, summary.measure(name, COLUMNS))
                    print(*lines[name], sep=" | ", file=sys.stderr)
                else:
                    sections[name] = summary.section(name)
                    print(sections[name], file=sys.stderr)
            except (
                ChildProcessError,
                writes.WrongRoundTripError,
            ) as error:  # the other rows are still worth their time
                print(f"{name}: {error}", file=sys.stderr)
                failed.append(name)
    finally:
        parts = [table(HEADINGS, lines.values()), summary.origin, *sections.values()]
        write_results(RESULTS / ("summary-partial" if options.is_partial else "summary"), head, parts, summary.results)
    if failed:
        sys.exit(f"these rows have failed: {', '.join(failed)}")
    if options.write:
        write_rows(lines, summary.origin)
        for marker, section in sections.items():
            replace_section(PERFORMANCE, marker, section)


if __name__ == "__main__":
    main()
