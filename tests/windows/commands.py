"""Runs Python and the `gimmal` command in processes of their own, with pipes that have the code page of Windows."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.integration.stopping import OWN_CONSOLE

TEXT = "Grüße 中文\nΩ"
"""No code page has all of its characters."""


def run(*words: str, given: bytes = b"", status: int = 0) -> bytes:
    """Run `gimmal`, and return its standard output; its standard error if the exit status is not 0."""
    done = subprocess.run([sys.executable, "-m", "gimmal", *words], input=given, capture_output=True, check=False)
    assert done.returncode == status, done
    return done.stderr if status else done.stdout


@contextmanager
def python(*arguments: str) -> Iterator["subprocess.Popen[bytes]"]:
    """Start Python in a console of its own. Both of its streams go to `stdout`."""
    command, pipe = [sys.executable, "-u", *arguments], subprocess.PIPE
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, creationflags=OWN_CONSOLE
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def next_line(process: "subprocess.Popen[bytes]") -> str:
    """Wait for a line of the output of a process."""
    assert process.stdout is not None
    return process.stdout.readline().decode().strip()
