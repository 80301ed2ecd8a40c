"""Terminals for commands that run in the process of a test: an imitation as standard error, and a real one."""

import io
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from gimmal.cli import main

QUESTION = "Continue? [y/N] "


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def use_terminal(monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """Replace standard error by a terminal without colours, and return it."""
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    for name, value in (("TERM", "xterm"), ("NO_COLOR", "1"), ("COLUMNS", "100")):
        monkeypatch.setenv(name, value)
    return terminal


def run_in_terminal(line: str, *, answer: str, streams: tuple[str, ...] = ("stdin", "stderr")) -> tuple[int, str]:
    """Run a command with these of its streams on a pseudo-terminal. Return its exit status and the text on the screen.

    The answer is typed in advance, so the screen begins with its echo.
    """
    keyboard, device = os.openpty()
    os.write(keyboard, os.fsencode(answer))
    with ThreadPoolExecutor(1) as pool:
        screen = pool.submit(_read_and_close, keyboard)
        with ExitStack() as stack:
            stack.callback(os.close, device)
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            patch.setenv("TERM", "xterm")
            patch.setattr(sys, "stdin", io.StringIO())
            for name in streams:
                mode = "r" if name == "stdin" else "w"
                patch.setattr(sys, name, stack.enter_context(open(device, mode, encoding="utf-8", closefd=False)))
            status = main(line.split())
    return status, screen.result().decode(errors="replace")


def _read_and_close(descriptor: int) -> bytes:
    screen = b""
    with suppress(OSError):  # Linux reports the end of a terminal as an error
        while data := os.read(descriptor, 4_096):
            screen += data
    os.close(descriptor)
    return screen
