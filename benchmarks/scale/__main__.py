"""Prints the results of docs/explanation/scaling.md, and draws its charts."""

import argparse
import signal
from collections.abc import Callable
from pathlib import Path

from benchmarks.harness.record import RESULTS
from benchmarks.pages import DOCS, replace_section, without_targets
from benchmarks.scale.messages import messages
from benchmarks.scale.moves import moves
from benchmarks.scale.partitions import partitions
from benchmarks.scale.throughput import throughput

PARTS: dict[str, Callable[[Path, argparse.Namespace], str]] = {
    "throughput": lambda image, options: throughput(image, options.rounds, options.seconds or 3.0),
    "messages": lambda image, _: messages(image),
    "partitions": lambda _, options: partitions(options.rounds, options.seconds or 0.5),
    "moves": lambda image, _: moves(image),
}


def main() -> None:
    """Measure the parts of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; all by default")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of throughput and partitions (%(default)s)")
    parser.add_argument("--seconds", type=float, help="length of a round (3 for throughput, 0.5 for partitions)")
    parser.add_argument("--write", action="store_true", help="update the page; else charts go to benchmarks/results")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown parts: {', '.join(unknown)}")
    if options.rounds < 1 or (options.seconds is not None and options.seconds <= 0):
        parser.error("--rounds and --seconds must be positive")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers as after Ctrl-C
    RESULTS.mkdir(exist_ok=True)
    for part in options.parts or PARTS:
        image = (DOCS / "images" if options.write else RESULTS) / f"scaling-{part}.svg"
        print(text := PARTS[part](image, options), end="\n\n", flush=True)
        if options.write:
            link = [f"![Chart of the table below](../images/{image.name})"] if image.exists() else []
            replace_section(DOCS / "explanation" / "scaling.md", part, *link, without_targets(text))


if __name__ == "__main__":
    main()
