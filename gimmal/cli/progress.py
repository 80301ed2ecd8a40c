"""Shows the progress of a command in one line on standard error, if that is a terminal. The line is erased at the end.

Rate and remaining time are averages since the beginning of the stage, because the commands work in bursts.
"""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Final, NamedTuple

from rich.console import Console
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gimmal.admin.amounts import counted, shown_bytes
from gimmal.admin.progress import BYTES, Progress
from gimmal.cli.app import print_problem
from gimmal.security.escaping import escaped

_BAR_WIDTH_MAX: Final = 30
_TEXT_WIDTH: Final = 66
_ESTIMATES_AFTER_S: Final = 1.0


class Stage(NamedTuple):
    """A stage of a command, and how far it is: see `Progress`."""

    name: str
    unit: str
    begun_at: float
    done: int = 0
    share: float | None = None

    def figures(self, now: float) -> str:
        """Return share, count, rate and remaining time, as far as they are known."""
        if not self.unit:
            return ""
        parts = [] if self.share is None else [f"{int(self.share * 100)}%"]
        parts.append(shown_bytes(self.done) if self.unit == BYTES else counted(self.done, self.unit))
        elapsed_s = now - self.begun_at
        if self.done and elapsed_s >= _ESTIMATES_AFTER_S:
            rate = self.done / elapsed_s
            parts.append(f"{shown_bytes(int(rate))}/s" if self.unit == BYTES else f"{rate:,.{int(rate < 100)}f}/s")
            if self.share and self.share < 1:
                parts.append(f"{timedelta(seconds=round(elapsed_s * (1 - self.share) / self.share))} left")
        return "  ".join(parts)


class CommandProgress(Progress):
    """The progress of a command without a terminal."""

    def print_problem(self, text: str) -> None:
        """Print a line to standard error, which stays there."""
        print_problem(text)

    def erase(self) -> None:
        """Erase the line until the next stage begins, for example to ask a question."""


class _ProgressLine(CommandProgress):
    """A thread of rich draws the line. It only reads `_stage`, which is replaced as a whole."""

    is_shown = True

    def __init__(self) -> None:
        self._stage = Stage("", BYTES, 0.0)
        self._console = Console(stderr=True)
        # Standard output may carry data, which rich must not touch.
        self._live = Live(
            console=self._console,
            get_renderable=self._rendered,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )

    def begin(self, stage: str, unit: str) -> None:
        self._stage = Stage(escaped(stage), unit, time.monotonic())
        self._live.start()
        self._console.show_cursor()  # rich hides it, and cannot show it again after a signal
        self._live.refresh()

    def update(self, count: int, share: float | None) -> None:
        self._stage = self._stage._replace(done=count, share=None if share is None else min(1.0, share))

    def print_problem(self, text: str) -> None:
        self._console.print(Text(escaped(text)), soft_wrap=True)

    def erase(self) -> None:
        self._live.stop()

    def _rendered(self) -> Table:
        stage = self._stage
        width = max(5, min(_BAR_WIDTH_MAX, self._console.width - _TEXT_WIDTH))
        bar = ProgressBar(None if stage.share is None else 1.0, stage.share or 0.0, width)
        line = Table.grid(padding=(0, 2))
        line.add_row(Text(stage.name, no_wrap=True), bar, Text(stage.figures(time.monotonic()), no_wrap=True))
        return line


@contextmanager
def shown_progress(*, is_wanted: bool = True) -> Iterator[CommandProgress]:
    """Return a context manager with the progress of a command. Print its result after the block."""
    # rich would also take a pipe for a terminal, if FORCE_COLOR is set.
    if not (is_wanted and sys.stderr is not None and sys.stderr.isatty()) or os.environ.get("TERM") == "dumb":
        yield CommandProgress()
        return
    line = _ProgressLine()
    try:
        yield line
    finally:
        line.erase()
