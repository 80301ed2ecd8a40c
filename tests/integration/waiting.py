"""Waiting for what real processes do: for a condition, never for a while."""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from gimmal.admin.requests import ask_status
from gimmal.testing import LocalCluster

PATIENCE_S = 30.0
HAS_PROC = sys.platform != "win32" and Path("/proc/self").exists()  # Wine shows it, but has other process ids


def wait_until(
    condition: Callable[[], object], what: str, patience_s: float = PATIENCE_S, *, every_s: float = 0.02
) -> None:
    """Return as soon as the condition holds; fail when it has not in time."""
    give_up_at_s = time.monotonic() + patience_s
    while not condition():
        assert time.monotonic() < give_up_at_s, f"waited {patience_s:g} s in vain until {what}"
        time.sleep(every_s)


def watches_waiting(cluster: LocalCluster) -> int:
    """Return the number of watches at all nodes. All of them have to run."""
    statuses = [ask_status(address, PATIENCE_S, cluster._key) for address in cluster.addresses.values()]
    return sum(int(status["watches_waiting"]) for status in statuses)


def state_of(pid: int) -> str:
    """The state of a process as the kernel names it ("S", "T", ...); "" when it has ended."""
    if sys.platform == "win32":
        state = "R" if _runs_on_windows(pid) else ""
    elif not HAS_PROC:
        state = subprocess.run(
            ["ps", "-o", "state=", "-p", str(pid)], capture_output=True, text=True, check=False
        ).stdout[:1]
    else:
        try:
            stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        except (FileNotFoundError, ProcessLookupError):
            return ""
        state = stat.rpartition(")")[2].split()[0]
    return "" if state in "ZX" else state  # a zombie has ended, and whoever adopted it has not noticed yet


if sys.platform == "win32":
    import _winapi

    def _runs_on_windows(pid: int) -> bool:
        try:
            handle = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)
        except OSError:
            return False
        try:
            return _winapi.WaitForSingleObject(handle, 0) == _winapi.WAIT_TIMEOUT
        finally:
            _winapi.CloseHandle(handle)
