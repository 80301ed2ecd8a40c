"""Runs the experiment of docs/tutorial/experiment.md, saves its output, and draws its chart.

It needs a new cluster from `make up`, with the variables of that page still set. Run `make down` afterwards.
The comparison with Redis Cluster needs `redis-server`, `redis-benchmark` and the permission to create cgroups.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.record import RESULTS, processors
from benchmarks.harness.report import table_of
from benchmarks.pages import DOCS, GREEN, GREY, RED, chart, replace_section
from benchmarks.scale import redis_cluster
from benchmarks.scale.cgroups import NoLimitsError
from benchmarks.scale.redis_cluster import Case
from benchmarks.scale.validity import busy_share, doubts_about_machine
from benchmarks.servers import NotInstalledError

COMPOSE_DIRECTORY = DOCS.parent / "compose"
GIMMAL = sys.executable, "-m", "gimmal"
COMPOSE = ("docker-compose",) if shutil.which("docker-compose") else ("docker", "compose")
STEP_MAX_S = 400
SECOND = re.compile(r" +(?P<number>\d+) +(?P<nodes>\d+) +(?P<rate>[\d,]+) [ #]+ \S+ +(?P<p99>\S+) +\S+")


THREE, SAME_LOAD, TWICE_THE_LOAD = Case(3, 500, 1), Case(6, 500, 1), Case(6, 1_000, 2)


class Step(NamedTuple):
    """A command, the number of nodes after it, and the seconds to stay there."""

    title: str
    command: Sequence[str]
    nodes: int
    seconds: int


GROWTH = (
    Step("three nodes", ["true"], 3, 30),
    Step("add three", [*COMPOSE, "up", "-d", "--no-recreate", "--scale", "extra=3"], 6, 30),
)
FAILURES = (
    Step("twice the load", ["true"], 6, 30),
    Step("kill one", [*COMPOSE, "kill", "node2"], 5, 10),
    Step("start it", [*COMPOSE, "start", "node2"], 6, 20),
    Step("drain one", [*GIMMAL, "drain", "extra-3"], 5, 10),
)


class Run(NamedTuple):
    """The output of one bench, and the second in which each step began."""

    lines: list[str]
    began: dict[str, int]

    def rate_of(self, nodes: int) -> float:
        """Return the calls a second that the summary gives for the first steady cluster of this size."""
        rows = (line.split() for line in self.lines if re.match(rf"{nodes} +\d", line))
        return _number(next(rows)[2])

    def sections(self) -> tuple[str, str]:
        """Return the seconds and the summary, as blocks of Markdown."""
        head, seconds, summary = "\n".join(shortened(self.lines)).split("\n\n", 2)
        return f"```text\n{head}\n\n{seconds}\n```", f"```text\n{summary}\n```"


class Output:
    """Reads, shows and keeps the lines of the bench."""

    def __init__(self, stream: Iterable[str]) -> None:
        self.lines: list[str] = []
        self.second = 0
        self._stream, self._is_moving = stream, False

    def read(self) -> Iterator[str]:
        for line in self._stream:
            print(line, end="", flush=True)
            self.lines.append(line.rstrip())
            yield self.lines[-1]

    def wait_for(self, nodes: int, seconds: int) -> None:
        """Read until the cluster has had this size for so many seconds in which no replica has moved."""
        give_up_at = self.second + STEP_MAX_S
        for line in self.read():
            if "-- replicas" in line:
                self._is_moving = "are moving" in line
            elif found := SECOND.fullmatch(line):
                self.second = int(found["number"])
                seconds -= int(found["nodes"]) == nodes and not self._is_moving
                if not seconds:
                    return
                if self.second > give_up_at:
                    break
        sys.exit(f"the cluster has not settled at {nodes} nodes")


def run_bench(load: Case, steps: Iterable[Step]) -> Run:
    """Take the steps under a load."""
    began = {}
    options = "--reads=0", f"--concurrency={load.callers}", f"--processes={load.processes}", "--duration=0"
    with subprocess.Popen([*GIMMAL, "bench", *options], stdout=subprocess.PIPE, text=True) as bench:
        output = Output(bench.stdout or ())
        try:
            for title, command, nodes, seconds in steps:
                began[title] = output.second
                subprocess.run(command, cwd=COMPOSE_DIRECTORY, check=True, stdout=sys.stderr)
                output.wait_for(nodes, seconds)
        finally:
            bench.send_signal(signal.SIGTERM)
            list(output.read())
    if bench.returncode:
        sys.exit(bench.returncode)
    return Run(output.lines, began)


def shortened(lines: Sequence[str]) -> Iterator[str]:
    """Yield the lines without the seconds that are far from any event."""
    for is_second, group in groupby(lines, lambda line: bool(SECOND.fullmatch(line))):
        block = list(group)
        yield from [*block[:2], "  ...", block[-1]] if is_second and len(block) > 4 else block


def _number(text: str) -> float:
    return float("nan" if text == "-" else text.replace(",", ""))


def draw(image: Path, runs: Iterable[Run]) -> None:
    """Draw the rate and the p99 of each second, for one run after the other."""
    seconds: list[re.Match[str]] = []
    began: dict[str, int] = {}
    for run in runs:
        began |= {title: len(seconds) + second for title, second in run.began.items()}
        seconds += [found for line in run.lines if (found := SECOND.fullmatch(line))]
    times = range(1, len(seconds) + 1)
    rates, p99s = ([_number(second[field]) for second in seconds] for field in ("rate", "p99"))
    with chart(image, rows=2) as (upper, lower):
        upper.plot(times, rates, color=GREEN)
        upper.set(ylabel="writes a second")
        lower.plot(times, p99s, color=RED)
        lower.set(xlabel="seconds", ylabel="p99, ms")
        for title, second in began.items():
            upper.annotate(title, (second, 1), xycoords=("data", "axes fraction"), rotation=30, fontsize=9)
            for panel in (upper, lower):
                panel.axvline(second, color=GREY, linewidth=1)


def comparison(growth: Run, failures: Run, cores: float) -> str:
    """Return the table of the three cases, with Redis Cluster beside gimmal if it can run here."""
    cases = THREE, SAME_LOAD, TWICE_THE_LOAD
    rates_by_system = {"gimmal": [growth.rate_of(3), growth.rate_of(6), failures.rate_of(6)]}
    try:
        rates_by_system["Redis Cluster"] = redis_cluster.writes_per_s(cases, cores)
    except (NoLimitsError, NotInstalledError) as error:
        print(f"Redis Cluster is left out: {error!r}", file=sys.stderr)
    rows = [{"nodes": str(case.nodes), "callers": f"{case.callers:,}"} for case in cases]
    for system, rates in rates_by_system.items():
        for row, rate in zip(rows, rates, strict=True):
            row[f"{system}, writes/s"] = f"{rate:,.0f} (**{rate / rates[0]:.2f}**)"
    return table_of(rows)


def main() -> None:
    """Run the experiment. If a step or the verdict fails, nothing is written."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale.tutorial", description=__doc__)
    parser.add_argument("--write", action="store_true", help="update the page; else all goes to benchmarks/results")
    options = parser.parse_args()
    if not (limit := os.environ.get("NODE_CPU_LIMIT")):
        parser.error("set NODE_CPU_LIMIT as for `make up`, so that the new nodes get the same limit")
    os.environ.pop("GIMMAL_URL", None)  # it drains a node, so it must not reach any other cluster
    os.environ["GIMMAL_KEY_FILE"] = str(COMPOSE_DIRECTORY / "secrets" / "admin.key")
    doubts = list(doubts_about_machine(busy_share()))
    runs = growth, failures = run_bench(SAME_LOAD, GROWTH), run_bench(TWICE_THE_LOAD, FAILURES)
    RESULTS.mkdir(exist_ok=True)
    (RESULTS / "experiment.txt").write_text("\n".join([*growth.lines, "", *failures.lines, ""]))
    draw((DOCS / "images" if options.write else RESULTS) / "experiment.svg", runs)
    conditions = f"Each node had {limit} of a core, on a machine with {processors()}."
    result = comparison(growth, failures, float(limit)), conditions, *doubts
    print(*result, sep="\n\n")
    if options.write:
        page = DOCS / "tutorial" / "experiment.md"
        replace_section(page, "growth", growth.sections()[1])
        for marker, section in zip(("seconds", "summary"), failures.sections(), strict=True):
            replace_section(page, marker, section)
        replace_section(page, "comparison", *result)


if __name__ == "__main__":
    main()
