"""Writes tables and charts to pages of the documentation."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib import pyplot

DOCS = Path(__file__).parent.parent / "docs"
BLUE, GREY, GREEN, RED = "#2f6db3", "#7a8794", "#3b7a57", "#b5443b"


def without_targets(text: str) -> str:
    """Return a report without its targets. They guide the work on gimmal, while users need only the measurements.

    This drops their columns in tables, and the paragraphs that begin with "Target".
    """
    parts = [part for part in text.split("\n\n") if not part.startswith("Target")]
    return "\n\n".join(_without_target_columns(part) if part.startswith("|") else part for part in parts)


def _without_target_columns(table: str) -> str:
    rows = [line.split("|") for line in table.splitlines()]
    kept = [index for index, title in enumerate(rows[0]) if title.strip() not in ("target", "met?")]
    return "\n".join("|".join(row[index] for index in kept) for row in rows)


def _split_at_section(page: Path, marker: str) -> tuple[str, str, str]:
    """Return the text between the comments `MARKER: begin` and `MARKER: end`, with all that is before and after it."""
    begin, end = f"<!-- {marker}: begin -->", f"<!-- {marker}: end -->"
    before, rest = page.read_text(encoding="utf-8").split(begin)
    section, after = rest.split(end)
    return before + begin, section, end + after


def section_of(page: Path, marker: str) -> list[str]:
    """Return the parts that `replace_section` has written."""
    _, section, _ = _split_at_section(page, marker)
    return section.strip().split("\n\n")


def replace_section(page: Path, marker: str, *parts: str) -> None:
    """Replace the text between the comments `MARKER: begin` and `MARKER: end` of a page."""
    before, _, after = _split_at_section(page, marker)
    page.write_text("\n\n".join([before, *parts, after]), encoding="utf-8")


@contextmanager
def drawing(path: Path, height: float, description: str | None = None) -> Iterator[Any]:
    """Yield an empty figure with a height in inches, and write it. Equal data give equal files."""
    with mpl.rc_context({"font.size": 10, "svg.fonttype": "none", "svg.hashsalt": path.stem}):
        figure = pyplot.figure(figsize=(8, height))
        yield figure
        for panel in figure.axes:
            panel.spines[["top", "right"]].set_visible(False)
        figure.tight_layout()
        figure.savefig(path, metadata={"Date": None, "Description": description})
        pyplot.close(figure)


@contextmanager
def chart(path: Path, rows: int = 1) -> Iterator[Any]:
    """Yield the panels of a chart whose values begin at 0, and write it."""
    with drawing(path, 2 + 2.5 * rows) as figure:
        yield figure.subplots(rows, sharex=True)
        for panel in figure.axes:
            panel.set_ylim(bottom=0)
