"""Runs `gimmal worker` for a test."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Self
from uuid import uuid4

from tests.doc_pages import ROOT
from tests.integration.waiting import PATIENCE_S, state_of, wait_until


def environment_for(url: str) -> dict[str, str]:
    """Return the variables of a process that uses a store, and imports modules of the tests."""
    path = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
    return {**os.environ, "PYTHONPATH": path, "GIMMAL_URL": url}


class Worker:
    """The command with its log. Leaving the `with` block kills the supervisor, and checks that no process stays."""

    def __init__(self, directory: Path, url: str, *arguments: str, **variables: str) -> None:
        self._log = directory / f"worker-{uuid4().hex}.log"
        environment = environment_for(url) | variables
        with self._log.open("wb") as log:
            command = [sys.executable, "-m", "gimmal", "worker", *arguments]
            self.process = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        print(self.log[-20_000:])
        pids = set(map(int, re.findall(r"[A-Z] \[(\d+)\] ", self.log)))
        wait_until(lambda: not any(map(state_of, pids)), "all processes have exited")

    @property
    def log(self) -> str:
        return self._log.read_text(encoding="utf-8")

    def wait_for(self, pattern: str, count: int = 1) -> None:
        wait_until(lambda: len(re.findall(pattern, self.log)) >= count, f"the log has {pattern!r}", 2 * PATIENCE_S)

    def stop(self) -> int:
        """Send SIGTERM, and return the exit status."""
        self.process.terminate()
        return self.process.wait(2 * PATIENCE_S)
