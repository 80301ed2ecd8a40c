"""Reads what real nodes count, and what their processes take from the machine."""

import contextlib
import os
import time
from pathlib import Path
from typing import Any

from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster
from tests.integration.waiting import PATIENCE_S

MIB = 1024 * 1024
_ZERO_WITHOUT_DATA = (
    "entries",
    "memory_bytes",
    "transactions_prepared",
    "consumes_waiting",
    "watches_waiting",
    "subscriptions",
    "consume_bytes",
    "backlog_bytes",
    "uncommitted_bytes",
)


def status_of(cluster: LocalCluster, name: str) -> dict[str, Any]:
    return dict(ask_status(cluster.addresses[name], PATIENCE_S, cluster._key))


def leftovers(cluster: LocalCluster) -> dict[str, Any]:
    """Wait until the nodes count nothing any more, and return what they still count after that time."""
    give_up_at_s = time.monotonic() + 2 * PATIENCE_S
    while True:
        statuses = [status_of(cluster, name) for name in cluster.names]
        left = {f"{one['name']}.{name}": one[name] for one in statuses for name in _ZERO_WITHOUT_DATA if one[name]}
        if not left or time.monotonic() > give_up_at_s:
            return left
        time.sleep(1)


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / MIB


def count_of(pid: int, folder: str) -> int:
    return len(list(Path(f"/proc/{pid}/{folder}").iterdir()))


def size_of(directory: Path) -> int:
    size_bytes = 0
    for file in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the node has just deleted it
            size_bytes += file.stat().st_size
    return size_bytes
