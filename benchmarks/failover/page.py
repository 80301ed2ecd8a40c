"""Copies the tables of `make bench-failover` into docs/explanation/failures.md, and draws the chart from the page."""

import argparse
import hashlib
from pathlib import Path

from benchmarks.pages import DOCS, GREEN, drawing, replace_section, without_targets

PAGE = DOCS / "explanation" / "failures.md"
IMAGE = DOCS / "images" / "performance-failover.svg"
MARKER_BY_HEADING = {"Failover": "failover", "One slow node": "slow-node"}


def read_table() -> list[dict[str, str]]:
    """Return the rows of the table on the page."""
    text = PAGE.read_text(encoding="utf-8").partition("<!-- failover: begin -->\n\n")[2].partition("\n\n")[0]
    header, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in text.splitlines())
    return [dict(zip(header, row, strict=True)) for row in rows]


def stamp_of(rows: list[dict[str, str]]) -> str:
    """Return the text in the chart that identifies its table."""
    return f"table {hashlib.sha256(repr(rows).encode()).hexdigest()[:16]}"


def draw(rows: list[dict[str, str]]) -> None:
    """Draw the median and the worst time without writes for each fault."""
    with drawing(IMAGE, 1.3 + 0.26 * len(rows), stamp_of(rows)) as figure:
        panel, lines = figure.subplots(), range(len(rows))
        for column, colour in (("worst", "#c5ccd3"), ("median", GREEN)):
            panel.barh(lines, [float(row[column].removesuffix(" s")) for row in rows], 0.6, color=colour, label=column)
        panel.set_xlabel("seconds without a confirmed write; less is better")
        panel.set_yticks(lines, [row["fault"] for row in rows])
        panel.set_ylim(len(rows) - 0.5, -0.5)
        panel.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=4, frameon=False, columnspacing=1)


def main() -> None:
    """Copy the report of the command line, if there is one, and draw the chart."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover.page", description=__doc__)
    parser.add_argument("report", nargs="?", type=Path, metavar="REPORT", help="benchmarks/results/failover.md")
    if report := parser.parse_args().report:
        for part in report.read_text(encoding="utf-8").split("\n## ")[1:]:
            heading, _, section = part.partition("\n")
            replace_section(PAGE, MARKER_BY_HEADING[heading], without_targets(section.strip()))
    draw(read_table())


if __name__ == "__main__":
    main()
