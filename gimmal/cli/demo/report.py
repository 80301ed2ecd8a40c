"""Prints the output of `gimmal demo`. A claim gets its tick only after `check` has verified it.

The first check that fails ends the demo with `CheckFailed`.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from rich.console import Console
from rich.markup import escape

_POLL_INTERVAL_S: Final = 0.02
_NO_PROGRESS_S: Final = 30.0
_WAIT_MAX_S: Final = 600.0
_BAR_WIDTH: Final = 40
_SHOWN_CHARACTERS_MAX: Final = 300


class CheckFailed(Exception):
    """A check failed: the statement, the expected value and the actual value."""

    def __init__(self, statement: str, expected: object, actual: object) -> None:
        super().__init__(f"{statement}: expected {_shown(expected)}, got {_shown(actual)}")
        self.statement = statement
        self.expected = expected
        self.actual = actual


class Report:
    """Prints to a console and counts checks. `chapters` has (title, checks, seconds) for each finished chapter."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self.checks_count = 0
        self.chapters: list[tuple[str, int, float]] = []

    @contextmanager
    def chapter(self, title: str) -> Iterator[None]:
        """Print a title, and add the chapter to `chapters` when the block ends."""
        self._console.print(f"\n[bold cyan]{len(self.chapters) + 1}. {escape(title)}[/]")
        checks_before, started_at_s = self.checks_count, time.monotonic()
        yield
        seconds = time.monotonic() - started_at_s
        self.chapters.append((title, self.checks_count - checks_before, seconds))

    def say(self, text: str) -> None:
        """Print a line that is not a check."""
        self._console.print(f"   {escape(text)}")

    def check(self, statement: str, expected: object, actual: object) -> None:
        """Print a statement with a tick if both values are equal.

        Raises:
            CheckFailed: they differ.
        """
        self.checks_count += 1
        if actual != expected:
            raise CheckFailed(statement, expected, actual)
        self._console.print(f" [green]✓[/] {escape(statement)}")

    def check_becomes(self, statement: str, expected: object, read: Callable[[], object]) -> None:
        """Call `read` until it returns the expected value.

        A busy machine is slow, but makes progress. So the wait goes on while the value changes.

        Raises:
            CheckFailed: the value has not changed for 30 s, or is still wrong after ten minutes.
        """
        started_at_s = changed_at_s = time.monotonic()
        actual = read()
        while actual != expected:
            time.sleep(_POLL_INTERVAL_S)
            earlier, actual, now_s = actual, read(), time.monotonic()
            if actual != earlier:
                changed_at_s = now_s
            if now_s - changed_at_s > _NO_PROGRESS_S or now_s - started_at_s > _WAIT_MAX_S:
                raise CheckFailed(f"timed out while waiting until {statement}", expected, actual)
        self.check(statement, expected, actual)

    def bars(self, counts: Mapping[str, int]) -> None:
        max_count = max(counts.values(), default=0) or 1
        for name, count in counts.items():
            bar = "█" * round(_BAR_WIDTH * count / max_count)
            self._console.print(f"   {escape(name)}  [blue]{bar}[/] {count:,}")

    def failed(self, failure: CheckFailed) -> None:
        """Print a failed check with both values."""
        self._console.print(f" [bold red]✗ {escape(failure.statement)}[/]")
        self._console.print(f"     expected: {escape(_shown(failure.expected))}")
        self._console.print(f"     got:      {escape(_shown(failure.actual))}")


def _shown(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else f"{text[:_SHOWN_CHARACTERS_MAX]}..."
