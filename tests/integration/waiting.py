"""Waiting for what real processes do: for a condition, never for a while."""

import math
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


def state_of(pid: int, seen_at_s: float = math.inf) -> str:
    """The state of a process as the kernel names it ("S", "T", ...); "" when it has ended.

    Windows reuses the id of a process within seconds. There, a process that began after the Unix time `seen_at_s` is
    another one.
    """
    if sys.platform == "win32":
        state = "R" if _runs_on_windows(pid, seen_at_s) else ""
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
    import ctypes

    _PROCESS_QUERY_LIMITED_INFORMATION = 0x1000
    _UNIX_EPOCH_S = 11_644_473_600  # Windows counts steps of 100 ns from the year 1601

    def _runs_on_windows(pid: int, seen_at_s: float) -> bool:
        try:
            handle = _winapi.OpenProcess(_winapi.SYNCHRONIZE | _PROCESS_QUERY_LIMITED_INFORMATION, False, pid)
        except OSError:
            return False
        try:
            times = [ctypes.c_uint64() for _ in range(4)]  # the first is that of its creation
            assert ctypes.windll.kernel32.GetProcessTimes(ctypes.c_void_p(handle), *map(ctypes.byref, times))
            is_same = times[0].value / 1e7 - _UNIX_EPOCH_S <= seen_at_s
            return is_same and _winapi.WaitForSingleObject(handle, 0) == _winapi.WAIT_TIMEOUT
        finally:
            _winapi.CloseHandle(handle)
