"""Runs the experiment of docs/tutorial/experiment.md, saves its output, and draws its chart.

It needs a new cluster from `make up`, with the variables of that page still set. Run `make down` afterwards.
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

from benchmarks.harness.record import RESULTS, processors
from benchmarks.pages import DOCS, GREEN, GREY, RED, chart, replace_section
from benchmarks.scale.validity import busy_share, doubts_about_machine

COMPOSE_DIRECTORY = DOCS.parent / "compose"
GIMMAL = sys.executable, "-m", "gimmal"
BENCH = *GIMMAL, "bench", "--reads=0", "--concurrency=500", "--duration=0"
STEP_MAX_S = 400
SECOND = re.compile(r" +(?P<number>\d+) +(?P<nodes>\d+) +(?P<rate>[\d,]+) [ #]+ \S+ +(?P<p99>\S+) +\S+")


def steps() -> list[tuple[str, Sequence[str], int, int]]:
    """Return the title and the command of each step, the number of nodes after it, and the seconds to stay there."""
    compose = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    return [
        ("three nodes", ["true"], 3, 30),
        ("add three", [*compose, "up", "-d", "--no-recreate", "--scale", "extra=3"], 6, 30),
        ("kill one", [*compose, "kill", "node2"], 5, 10),
        ("start it", [*compose, "start", "node2"], 6, 20),
        ("drain one", [*GIMMAL, "drain", "extra-3"], 5, 10),
    ]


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


def experiment() -> tuple[list[str], dict[str, int]]:
    """Return the output of the bench, and the second in which each step began."""
    began = {}
    with subprocess.Popen(BENCH, stdout=subprocess.PIPE, text=True) as bench:
        output = Output(bench.stdout or ())
        try:
            for title, command, nodes, seconds in steps():
                began[title] = output.second
                subprocess.run(command, cwd=COMPOSE_DIRECTORY, check=True, stdout=sys.stderr)
                output.wait_for(nodes, seconds)
        finally:
            bench.send_signal(signal.SIGTERM)
            list(output.read())
    if bench.returncode:
        sys.exit(bench.returncode)
    return output.lines, began


def shortened(lines: Sequence[str]) -> Iterator[str]:
    """Yield the lines without the seconds that are far from any event."""
    for is_second, group in groupby(lines, lambda line: bool(SECOND.fullmatch(line))):
        block = list(group)
        yield from [*block[:2], "  ...", block[-1]] if is_second and len(block) > 4 else block


def _number(text: str) -> float:
    return float("nan" if text == "-" else text.replace(",", ""))


def draw(image: Path, lines: Sequence[str], began: dict[str, int]) -> None:
    """Draw the rate and the p99 of each second."""
    seconds = [found for line in lines if (found := SECOND.fullmatch(line))]
    times, rates, p99s = ([_number(second[field]) for second in seconds] for field in ("number", "rate", "p99"))
    with chart(image, rows=2) as (upper, lower):
        upper.plot(times, rates, color=GREEN)
        upper.set(ylabel="writes a second")
        lower.plot(times, p99s, color=RED)
        lower.set(xlabel="seconds", ylabel="p99, ms")
        for title, second in began.items():
            upper.annotate(title, (second, 1), xycoords=("data", "axes fraction"), rotation=30, fontsize=9)
            for panel in (upper, lower):
                panel.axvline(second, color=GREY, linewidth=1)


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
    lines, began = experiment()
    RESULTS.mkdir(exist_ok=True)
    (RESULTS / "experiment.txt").write_text("\n".join([*lines, ""]))
    draw((DOCS / "images" if options.write else RESULTS) / "experiment.svg", lines, began)
    rates = {words[0]: _number(words[2]) for line in lines if re.match(r"\d+ ", line) and (words := line.split())}
    result = (
        f"In this run, six nodes served **{rates['6'] / rates['3']:.2f} times** the writes of three. "
        f"Each had {limit} of a core, on a machine with {processors()}."
    )
    print(result, *doubts)
    if options.write:
        page = DOCS / "tutorial" / "experiment.md"
        head, seconds, summary = "\n".join(shortened(lines)).split("\n\n", 2)
        replace_section(page, "seconds", f"```text\n{head}\n\n{seconds}\n```")
        replace_section(page, "summary", f"```text\n{summary}\n```", result, *doubts)


if __name__ == "__main__":
    main()
