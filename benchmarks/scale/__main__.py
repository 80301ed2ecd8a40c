"""Prints the results of docs/explanation/scaling.md, and draws its charts in benchmarks/results."""

import argparse
import shutil
import signal
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from benchmarks.harness.record import RESULTS
from benchmarks.pages import DOCS, replace_section, without_targets
from benchmarks.scale.messages import messages
from benchmarks.scale.moves import moves
from benchmarks.scale.own_cores import own_cores
from benchmarks.scale.partitions import partitions
from benchmarks.scale.shards import shards
from benchmarks.scale.throughput import throughput
from benchmarks.scale.validity import is_valid

PARTS: dict[str, Callable[[Path, argparse.Namespace], str]] = {
    "throughput": lambda image, options: throughput(image, options.rounds, options.seconds or 3.0),
    "messages": lambda image, _: messages(image),
    "partitions": lambda _, options: partitions(options.rounds, options.seconds or 0.5),
    "shards": lambda *_: shards(),
    "moves": lambda image, _: moves(image),
    "own-cores": lambda *_: own_cores(),
}


def main() -> None:
    """Measure the parts of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; all by default")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of throughput and partitions (%(default)s)")
    parser.add_argument("--seconds", type=float, help="length of a round (3 for throughput, 0.5 for partitions)")
    parser.add_argument("--write", action="store_true", help="update the page, if the run is valid")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown parts: {', '.join(unknown)}")
    if options.rounds < 1 or (options.seconds is not None and options.seconds <= 0):
        parser.error("--rounds and --seconds must be positive")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers as after Ctrl-C
    RESULTS.mkdir(exist_ok=True)
    reports = {}
    for part in options.parts or PARTS:
        reports[part] = PARTS[part](RESULTS / f"scaling-{part}.svg", options)
        print(reports[part], end="\n\n", flush=True)
    if options.write:
        write_page(reports, RESULTS, DOCS)


def write_page(reports: Mapping[str, str], charts: Path, docs: Path) -> None:
    """Put the reports and their charts on the page. If one of them is not valid, exit without any change."""
    if invalid := [part for part, text in reports.items() if not is_valid(text)]:
        sys.exit(f"the page stays as it is, because there is no valid measurement of: {', '.join(invalid)}")
    for part, text in reports.items():
        image, link = charts / f"scaling-{part}.svg", []
        if image.exists():
            shutil.copy(image, docs / "images")
            link = [f"![Chart of the table below](../images/{image.name})"]
        replace_section(docs / "explanation" / "scaling.md", part, *link, without_targets(text))


if __name__ == "__main__":
    main()
