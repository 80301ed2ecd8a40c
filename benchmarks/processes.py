"""Child processes of the benchmarks, and what /proc says about a process.

Every child is started in a session of its own, so that Ctrl-C reaches only the benchmark, which then stops
them by pid. Where `setpriv` is there (Debian's util-linux), the kernel stops them if the benchmark is killed.
"""

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO

STOP_TIMEOUT_S = 5.0
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
LOOPBACK = "127.0.0.1"
_CPU_CLOCK = 2
"""Linux: with the inverted process id in the higher bits, the clock of a process's CPU time."""


def start_child(command: Sequence[str], *, stdout: int | IO[bytes] = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
    """Start a child that ends with this process at the latest; the pid is that of `command` itself."""
    setpriv = shutil.which("setpriv")
    guard = [setpriv, "--pdeathsig", "TERM"] if setpriv else []
    return subprocess.Popen(
        [*guard, *command],
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        start_new_session=True,
    )


def stop_children(children: Sequence[subprocess.Popen[bytes]]) -> None:
    """Ask all children to end, then insist; returns when none of them is left."""
    for child in children:
        if child.poll() is None:
            child.terminate()
    for child in children:
        try:
            child.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()
        if child.stdout is not None:
            child.stdout.close()


def free_ports(count: int) -> list[int]:
    """Return different TCP ports that are free on loopback now (another process may still take one)."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind((LOOPBACK, 0))
        return [int(each.getsockname()[1]) for each in sockets]


def cpu_seconds(pids: Sequence[int]) -> float:
    """Return the CPU time that the processes, with all their threads, have used so far, in seconds."""
    return sum(time.clock_gettime(~pid << 3 | _CPU_CLOCK) for pid in pids)


def resident_bytes(pids: Sequence[int]) -> int:
    """Return the sum of the resident set sizes, in bytes."""
    return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids) * PAGE_BYTES


@contextmanager
def redis_server() -> Iterator[tuple[str, int]]:
    """Start one Redis server without persistence; yield its URL and its process id."""
    (port,) = free_ports(1)
    server = start_child(["redis-server", "--bind", LOOPBACK, "--port", str(port), "--save", ""])
    try:
        yield f"redis://{LOOPBACK}:{port}", server.pid
    finally:
        stop_children([server])
