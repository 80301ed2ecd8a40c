"""Runs `gimmal worker` for a test."""

import math
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Self
from uuid import uuid4

from gimmal.system.posix import IS_POSIX
from gimmal.testing import LocalCluster
from tests.doc_pages import ROOT
from tests.integration.stopping import OWN_CONSOLE, ask_to_stop
from tests.integration.waiting import PATIENCE_S, state_of, wait_until


def environment_for(url: str) -> dict[str, str]:
    """Return the variables of a process that uses a store, and imports modules of the tests."""
    path = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
    return {**os.environ, "PYTHONPATH": path, "GIMMAL_URL": url}


@contextmanager
def store_in(directory: Path) -> Iterator[str]:
    """Yield the URL of a local store. Windows has none, so there it is that of a single node with a data directory."""
    if IS_POSIX:
        yield f"gimmal://{directory}"
    else:
        with LocalCluster(nodes=1, partitions=16, data_dir=directory) as cluster:
            yield f"gimmal://{cluster.seeds}"


def _has_exited(pid: int, seen_at_s: float) -> bool:
    return not state_of(pid, seen_at_s)


class Worker:
    """The command with its log. Leaving the `with` block kills the supervisor, and checks that no process stays."""

    def __init__(self, directory: Path, url: str, *arguments: str, **variables: str) -> None:
        self._log = directory / f"worker-{uuid4().hex}.log"
        environment = environment_for(url) | variables
        with self._log.open("wb") as log:
            command = [sys.executable, "-m", "gimmal", "worker", *arguments]
            self.process = subprocess.Popen(
                command, cwd=directory, env=environment, stdout=log, stderr=log, creationflags=OWN_CONSOLE
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        print(self.log[-20_000:])
        seen_at_s = {
            int(pid): datetime.fromisoformat(time).timestamp() if time else math.inf
            for time, pid in re.findall(r"(?:(\d{4}-\d\d-\d\d [\d:,]{12}) )?[A-Z]+ \[(\d+)\] ", self.log)
        }
        for pid, at_s in seen_at_s.items():
            wait_until(partial(_has_exited, pid, at_s), f"process {pid} has exited")

    @property
    def log(self) -> str:
        return self._log.read_text(encoding="utf-8")

    def wait_for(self, pattern: str, count: int = 1) -> None:
        wait_until(lambda: len(re.findall(pattern, self.log)) >= count, f"the log has {pattern!r}", 2 * PATIENCE_S)

    def stop(self) -> int:
        """Ask the worker to stop, and return the exit status."""
        ask_to_stop(self.process)
        return self.process.wait(2 * PATIENCE_S)
