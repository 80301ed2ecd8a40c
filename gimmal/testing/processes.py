"""Runs child processes that end with the process that started them, even if that is killed.

Each `ProcessGroup` has a keeper: a shell that leads the process group and reads from a pipe. When the starting process
closes the pipe or ends, the keeper removes the directory and kills the group, including processes stopped by SIGSTOP.

Ctrl-C in a terminal does not reach the group. If it interrupts `close`, the keeper completes the work. Processes forked
from the starting one (`os.fork`, `multiprocessing`) close their copy of the pipe, so they do not keep the group alive.
"""

import contextlib
import shutil
import subprocess
import weakref
from pathlib import Path
from typing import Final

from gimmal.system.interpreter import start_module
from gimmal.system.posix import os, signal
from gimmal.system.signals import call_after_fork

# The kernel sends SIGHUP to an orphaned process group with stopped members.
_KEEPER_SCRIPT: Final = 'trap "" HUP; read -r _; rm -rf -- "$1"; kill -KILL 0'


class ProcessGroup:
    """Processes with a common directory, which must exist. `close` ends them and removes it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []
        try:
            self._keeper = subprocess.Popen(  # noqa: S603 - the script is ours, the directory an argument
                ["/bin/sh", "-c", _KEEPER_SCRIPT, "gimmal-keeper", str(directory)],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                process_group=0,
            )
            _groups.add(self)
        except BaseException:
            shutil.rmtree(directory, ignore_errors=True)
            raise

    def start_node(self, arguments: list[str], log: Path) -> "subprocess.Popen[bytes]":
        """Start a node with flags of `gimmal node`, each as `--flag=value`. Its output is appended to `log`."""
        return self.start_module(["gimmal.launcher.from_flags", *arguments], log)

    def start_module(self, arguments: list[str], log: Path) -> "subprocess.Popen[bytes]":
        """Start a Python module with these arguments. Its output is appended to `log`."""
        with log.open("ab") as output:
            process = start_module(arguments, output, process_group=self._keeper.pid)
        self._processes.append(process)
        return process

    def kill_nodes(self) -> None:
        """Kill all processes but the keeper. The group can start others."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()
        self._processes.clear()

    def close(self) -> None:
        """Kill all processes and remove the directory.

        If this is interrupted, the keeper completes it. It can be called again.
        """
        self.let_go()
        self._keeper.wait()
        # The signal is needed if the keeper itself was killed. A process of the group keeps its id reserved.
        if any(process.poll() is None for process in self._processes):
            with contextlib.suppress(ProcessLookupError, PermissionError):  # all have ended meanwhile
                os.killpg(self._keeper.pid, signal.SIGKILL)
        for process in self._processes:
            process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)

    def let_go(self) -> None:
        """Close this process's end of the pipe. The keeper ends the group when no process has it open."""
        assert self._keeper.stdin is not None
        self._keeper.stdin.close()


_groups: Final[weakref.WeakSet[ProcessGroup]] = weakref.WeakSet()


def _let_go_of_all() -> None:
    for group in list(_groups):
        group.let_go()


call_after_fork(_let_go_of_all)
