"""Writes tables and charts to pages of the documentation."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib import pyplot

DOCS = Path(__file__).parent.parent / "docs"
GREY, GREEN, RED = "#7a8794", "#3b7a57", "#b5443b"


def replace_section(page: Path, marker: str, *parts: str) -> None:
    """Replace the text between the comments `MARKER: begin` and `MARKER: end` of a page."""
    begin, end = f"<!-- {marker}: begin -->", f"<!-- {marker}: end -->"
    before, rest = page.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(end)
    page.write_text("\n\n".join([before + begin, *parts, end + after]), encoding="utf-8")


@contextmanager
def chart(path: Path, rows: int = 1) -> Iterator[Any]:
    """Yield the panels of a chart, and write it. Equal data give equal files."""
    with mpl.rc_context({"font.size": 10, "svg.fonttype": "none", "svg.hashsalt": path.stem}):
        figure, panels = pyplot.subplots(rows, figsize=(8, 2 + 2.5 * rows), sharex=True)
        yield panels
        for panel in figure.axes:
            panel.spines[["top", "right"]].set_visible(False)
            panel.set_ylim(bottom=0)
        figure.tight_layout()
        figure.savefig(path, metadata={"Date": None})
        pyplot.close(figure)
