"""What the processes of the week have seen. They all append to one file, which does not depend on the store."""

import json
import math
import os
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

# How a call of the application has ended. Any other outcome is the text of an error that should not occur.
OK = "ok"
FULL = "refused for lack of memory"
UNAVAILABLE = "not carried out"
UNKNOWN = "perhaps carried out"
LATE = "without a result in time"


class Entry(NamedTuple):
    """One observation, such as ("order", "order-7", OK). All processes of a machine share the clock of `at_s`."""

    kind: str
    name: str
    detail: Any = OK
    at_s: float = 0.0
    process: int = 0


class Journal:
    """The journal in a directory."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "journal.jsonl"
        self._entries: list[Entry] = []
        self._read_bytes = 0
        self._reading = threading.Lock()

    def add(self, kind: str, name: str, detail: Any = OK) -> None:
        line = json.dumps(Entry(kind, name, detail, time.monotonic(), os.getpid())) + "\n"
        with self._file.open("ab", buffering=0) as file:  # one write, so that the lines of processes do not mix
            file.write(line.encode())

    def read(self) -> list[Entry]:
        with self._reading, self._file.open("a+b") as file:
            file.seek(self._read_bytes)
            *lines, unfinished = file.read().split(b"\n")
            self._read_bytes = file.tell() - len(unfinished)
            self._entries += [Entry(*json.loads(line)) for line in lines]
            return list(self._entries)


def select(entries: Iterable[Entry], kind: str, detail: Any = None, *, since_s: float = -math.inf) -> list[Entry]:
    """Return the entries of one kind; with `detail`, only those that have it."""
    return [one for one in entries if one.kind == kind and detail in (None, one.detail) and one.at_s >= since_s]
