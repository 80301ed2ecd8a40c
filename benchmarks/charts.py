"""Copies the reports of `make bench` into docs/explanation/benchmarks.md, and derives its charts and its summary."""

import argparse
import hashlib
import re
from pathlib import Path
from typing import Any, TypeAlias

from matplotlib import ticker

from benchmarks.harness.report import table as markdown_table
from benchmarks.pages import BLUE, DOCS, GREEN, GREY, RED, drawing, replace_section, without_targets

Table: TypeAlias = list[dict[str, str]]

PAGE = DOCS / "explanation" / "benchmarks.md"
SUMMARY_PAGE = PAGE.with_name("performance.md")
SECTIONS = ("Workers", "Keys", "Queues", "Channels", "Storage", "Failover")

_FIGURE = re.compile(r"([\d,.]+) ?(/s|us|ms|s)")
_SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1.0}
_STYLES = ((RED, "o"), (BLUE, "s"), ("#c98a1b", "D"), (GREY, "^"), (GREEN, "v"))

_SUMMARY = {
    "`gimmal worker` with a backlog": ("Jobs", "worker with a backlog", "dramatiq"),
    "a queue consumer": ("Workers", "start_consumer", "jetstream"),
    "a queue consumer, on disk": ("Workers", "start_consumer, on disk", "jetstream"),
    "a Celery worker with a backlog": ("Workers", "Celery worker with a backlog", "redis-single"),
    "Celery with one sender and results": ("Workers", "Celery, one sender, with results", "redis-single"),
    "enqueue one message at a time": ("Queues", "produce, serial", "jetstream"),
    "reads from 200 asyncio tasks": ("Keys", "asyncio GET, 200 tasks", "glide"),
    "writes from 200 asyncio tasks": ("Keys", "asyncio SET, 200 tasks", "glide"),
    "one read at a time": ("Keys", "serial GET", "redis-single"),
    "one replicated write at a time": ("Keys", "serial SET, WAIT", "redis"),
    "90 % reads from 24 processes": ("As in production", "90 % GET, 10 % SET, 24 processes: default", "redis"),
    "writes in batches of 100 keys": ("Keys", "set_many of 100", "redis-single"),
    "a transaction on three partitions": (
        "Transactions, hashes and sorted sets",
        "transaction on three partitions",
        "redis-single",
    ),
    "publishing from 200 asyncio tasks": ("Channels", "publish, 200 tasks", "redis-single"),
}
"""The section, the row and the other system for each line of the summary."""

_SYSTEMS = {
    "dramatiq": "dramatiq on Redis",
    "glide": "Redis Cluster with valkey-glide",
    "jetstream": "NATS JetStream",
    "redis": "Redis Cluster",
    "redis-single": "one Redis server",
}


def image_of(section: str) -> Path:
    """Return the file of a section's chart."""
    return DOCS / "images" / f"performance-{section.lower()}.svg"


def table_of(section: str) -> Table:
    """Return the rows of the first table in a section that has measured figures."""
    text = PAGE.read_text(encoding="utf-8").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    found = re.search(r"^\| (row \| gimmal|fault \| recovered) \|.*\n(\|.*\n)+", text, re.MULTILINE)
    assert found, f"the section {section} has no table of figures"
    header, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in found[0].splitlines())
    return [dict(zip(header, row, strict=True)) for row in rows]


def stamp_of(table: Table) -> str:
    """Return the text in a chart that identifies its table."""
    return f"table {hashlib.sha256(repr(table).encode()).hexdigest()[:16]}"


def seconds_of(cell: str) -> float | None:
    """Return the time for one operation, or None if the cell has neither a time nor a rate."""
    found = _FIGURE.fullmatch(cell)
    if found is None:
        return None
    number = float(found[1].replace(",", ""))
    return 1 / number if found[2] == "/s" else number * _SECONDS[found[2]]


def ratios_of(row: dict[str, str]) -> dict[str, float]:
    """Return how many times as fast as each other system gimmal is."""
    times = {name: time for name, cell in row.items() if (time := seconds_of(cell))}
    own = times.pop("gimmal", None)
    return {name: time / own for name, time in times.items()} if own else {}


def summary() -> str:
    """Return the table of the rows that matter most."""
    lines = []
    for workload, (section, title, system) in _SUMMARY.items():
        (row,) = (row for row in table_of(section) if row["row"] == title)
        ratio = ratios_of(row)[system]
        verdict = f"{ratio:.1f} times as fast" if ratio >= 1 else f"**{1 / ratio:.1f} times slower**"
        own, other = (row[name].replace(" us", " \N{MICRO SIGN}s") for name in ("gimmal", system))
        lines.append((workload, own, f"{_SYSTEMS[system]}: {other}", verdict))
    return markdown_table(("workload", "gimmal", "compared with", "gimmal is"), lines)


def draw_ratios(panel: Any, table: Table) -> None:
    """Draw a line for each row, with a mark for each other system."""
    ratios = [ratios_of(row) for row in table]
    systems = [name for name in table[0] if any(name in row for row in ratios)]
    for index, system in enumerate(systems):
        colour, marker = _STYLES[index % len(_STYLES)]
        points = [(row[system], line) for line, row in enumerate(ratios) if system in row]
        panel.scatter(*zip(*points, strict=True), color=colour, marker=marker, label=system, zorder=3)
    values = [ratio for row in ratios for ratio in row.values()]
    low, high = min(0.5, *values) / 1.3, max(2, *values) * 1.3
    panel.set_xscale("log")
    panel.set_xlim(low, high)
    panel.xaxis.set_major_locator(ticker.LogLocator(subs=(1,) if high / low > 300 else (1, 2, 5)))
    panel.xaxis.set_major_formatter(lambda ratio, _: f"{ratio:g}")
    panel.xaxis.set_minor_locator(ticker.NullLocator())
    panel.axvspan(1, high, color=GREEN, alpha=0.08, linewidth=0)
    panel.axvline(1, color="black", linewidth=0.8)
    panel.grid(axis="y", color="#e3e6ea")
    panel.set_xlabel("speed of gimmal / speed of the other; gimmal is faster above 1")


def draw_failover(panel: Any, table: Table) -> None:
    """Draw the median and the worst time without writes for each fault."""
    lines = range(len(table))
    for column, colour in (("worst", "#c5ccd3"), ("median", GREEN)):
        panel.barh(lines, [seconds_of(row[column]) for row in table], 0.6, color=colour, label=column)
    panel.set_xlabel("seconds without an acknowledged write; less is better")


def security_costs(targets: str) -> str:
    """Return the results in the security suite's table of targets, with one line for each row instead of two."""
    costs_by_row: dict[str, list[str]] = {}
    for line in targets.splitlines()[2:]:
        row, _, result, *_ = (cell.strip() for cell in line.strip("|").split("|"))
        costs_by_row.setdefault(row, []).append(result)
    head = "CPU time, relative", "encryption / none", "permissions / encryption"
    return markdown_table(head, ([row, *costs] for row, costs in costs_by_row.items()))


def copy_report(report: Path) -> None:
    """Replace the tables of the page by those of a report. Each of its sections has markers of the same name there."""
    for section in report.read_text(encoding="utf-8").split("\n## ")[1:]:
        title, *parts = section.strip().split("\n\n")
        if title == "Security":  # its other tables have three lines for each row
            parts = [parts[0], security_costs(parts[-1])]
        replace_section(PAGE, title.lower(), without_targets("\n\n".join(parts)))


def main() -> None:
    """Copy the reports of the command line, and write the summary and all charts."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.charts", description=__doc__)
    parser.add_argument("reports", nargs="*", type=Path, metavar="REPORT", help="a .md file in benchmarks/results")
    for report in parser.parse_args().reports:
        copy_report(report)
    replace_section(SUMMARY_PAGE, "summary", summary())
    for section in SECTIONS:
        table = table_of(section)
        is_failover = section == "Failover"
        rows = table if is_failover else [row for row in table if ratios_of(row)]
        with drawing(image_of(section), 1.3 + 0.26 * len(rows), stamp_of(table)) as figure:
            panel = figure.subplots()
            (draw_failover if is_failover else draw_ratios)(panel, rows)
            panel.set_yticks(range(len(rows)), [next(iter(row.values())) for row in rows])
            panel.set_ylim(len(rows) - 0.5, -0.5)
            panel.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=4, frameon=False, columnspacing=1)
        print(image_of(section).relative_to(DOCS.parent))


if __name__ == "__main__":
    main()
