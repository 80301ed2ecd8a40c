"""Runs pytest with a Python for Windows under Wine, while the nodes of each `LocalCluster` are processes of Linux.

    python -m tests.windows.linux_nodes WINDOWS_PYTHON [options of pytest]

`.ci/windows` installs what that needs. On Linux, this module serves the calls with which a `LocalCluster` starts and
signals its nodes. Under Wine, `tests.windows.plugin` makes these calls. Both sides see the same files and the same
loopback, because the drive Z: of Wine is the root of Linux.
"""

import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
from multiprocessing.managers import BaseManager
from pathlib import Path
from typing import IO, Final

from gimmal.system.calls import wait_until_stopped
from gimmal.system.ports import can_listen, free_places
from gimmal.testing.processes import ProcessGroup

VARIABLE: Final = "LINUX_NODES"
"""Has the port of the server, the key with which the plugin authenticates, and a folder for temporary files."""

_LAST_OUTPUT_S: Final = 2.0


class Linux:
    """What a `LocalCluster` needs from the system. Processes are named by their ids."""

    can_listen = staticmethod(can_listen)
    free_places = staticmethod(free_places)
    wait_until_stopped = staticmethod(wait_until_stopped)

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}

    def start_node(self, arguments: list[str], log: str) -> int:
        node = self._group.start_node(arguments, Path(log))
        self._nodes[node.pid] = node
        return node.pid

    def poll(self, pid: int) -> int | None:
        return self._nodes[pid].poll()

    def wait(self, pid: int, timeout: float | None) -> int:
        return self._nodes[pid].wait(timeout)

    def send_signal(self, pid: int, number: int) -> None:
        self._nodes[pid].send_signal(number)


class Bridge(BaseManager):
    """Makes the one `Linux` available to the other side, as `linux()`."""


def _copy_to_output(source: IO[bytes]) -> None:
    with open(sys.stdout.fileno(), "wb", buffering=0, closefd=False) as output:
        shutil.copyfileobj(source, output)


def main(python: str, *options: str) -> int:
    """Run the tests, and return the exit status of pytest."""
    group, key = ProcessGroup(Path(tempfile.mkdtemp(prefix="gimmal-wine-"))), secrets.token_hex()
    linux = Linux(group)
    Bridge.register("linux", lambda: linux)
    server = Bridge(("127.0.0.1", 0), key.encode()).get_server()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    assert isinstance(server.address, tuple)
    environment = os.environ | {VARIABLE: f"{server.address[1]} {key} Z:{group.directory}"}
    command = ["wine", python, "-m", "pytest", "-pgimmal.testing.plugin", "-ptests.windows.plugin", *options]
    # Python does not start under Wine if a standard stream is a file of Linux, so all three are pipes.
    pipe = subprocess.PIPE
    try:
        tests = subprocess.Popen(command, 0, env=environment, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT)
        copying = threading.Thread(target=_copy_to_output, args=(tests.stdout,), daemon=True)
        copying.start()
        tests.wait()
        copying.join(_LAST_OUTPUT_S)  # the pipe has no end, because the services of Wine have inherited it
    finally:
        group.close()
    return tests.returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
