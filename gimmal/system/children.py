"""Starts and stops the Python processes of `gimmal worker` and `gimmal bench`, which inherit sockets and files.

Windows passes handles instead of descriptors, has job objects instead of process groups, and cannot send a signal to
one process. A parent passes the numbers from `handle_of` as arguments, and its child opens them with `inherited_...`.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, BinaryIO

from gimmal.system.signals import stop_signals

if sys.platform == "win32":
    import msvcrt

    from gimmal.system.windows import JobObject


def handle_of(source: socket.socket | BinaryIO) -> int:
    """Return the number by which a child inherits a socket or a file."""
    if sys.platform == "win32" and not isinstance(source, socket.socket):
        return msvcrt.get_osfhandle(source.fileno())
    return source.fileno()


def inherited_socket(handle: int) -> int:
    """Return the descriptor of a socket that this process has inherited. Its own children will not inherit it."""
    if sys.platform == "win32":
        os.set_handle_inheritable(handle, False)  # noqa: FBT003
        handle = socket.dup(handle)  # the socket library of this process has to learn of it
    else:
        os.set_inheritable(handle, False)  # noqa: FBT003
    return handle


def inherited_file(handle: int) -> int:
    """Return the descriptor of a file that this process has inherited. Its own children will not inherit it."""
    if sys.platform == "win32":
        os.set_handle_inheritable(handle, False)  # noqa: FBT003
        handle = msvcrt.open_osfhandle(handle, os.O_RDWR)
    else:
        os.set_inheritable(handle, False)  # noqa: FBT003
    return handle


def _start(
    arguments: Sequence[str], handles: Sequence[int], environment: Mapping[str, str], **options: Any
) -> "subprocess.Popen[bytes]":
    executable, variables = sys.executable, {**os.environ, **environment}
    if sys.platform == "win32":
        if sys.prefix != sys.base_prefix:
            # The python.exe of a virtual environment only starts the real one. As `multiprocessing` does, start that.
            executable, variables["__PYVENV_LAUNCHER__"] = vars(sys)["_base_executable"], sys.executable
        for handle in handles:
            os.set_handle_inheritable(handle, True)  # noqa: FBT003
        options["startupinfo"] = subprocess.STARTUPINFO(lpAttributeList={"handle_list": list(handles)})
        options["creationflags"] = subprocess.CREATE_NEW_PROCESS_GROUP  # this disables Ctrl-C for it
    else:
        options["pass_fds"] = handles
    command = [executable, *arguments]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, env=variables, **options)  # noqa: S603 - our own modules


def start_without_stop_signals(
    arguments: Sequence[str], handles: Sequence[int], environment: Mapping[str, str]
) -> "subprocess.Popen[bytes]":
    """Start Python with these arguments and further variables, so that Ctrl-C and the like do not stop it.

    Its standard output is discarded. It has to call `ignore_ctrl_break`. Raises OSError.
    """
    if sys.platform == "win32":
        return _start(arguments, handles, environment, stdout=subprocess.DEVNULL)
    else:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals())
        try:
            return _start(arguments, handles, environment, stdout=subprocess.DEVNULL)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def reap_orphans(own: Iterable["subprocess.Popen[bytes]"]) -> None:
    """If this is the first process of a container, reap the exited processes that it has inherited from their parents.

    Each would otherwise stay as a zombie, and count towards the limit of processes. `own` are the processes that the
    caller has started: they keep their exit status.
    """
    if sys.platform == "linux" and os.getpid() == 1:
        process_by_pid = {process.pid: process for process in own if process.returncode is None}
        with suppress(ChildProcessError):  # there are no children
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if exited.si_pid in process_by_pid:
                    process_by_pid.pop(exited.si_pid).wait()
                else:
                    os.waitpid(exited.si_pid, 0)


class GroupLeader:
    """Python in a new process, which forms a group with the processes that it starts. Ctrl-C does not reach them.

    The process has to call `ignore_ctrl_break`. Raises OSError.
    """

    def __init__(self, arguments: Sequence[str], handles: Sequence[int]) -> None:
        if sys.platform == "win32":
            self.process = _start(arguments, handles, {})
            try:
                self._job = JobObject(self.process.pid)
            except OSError:
                self.process.kill()
                self.process.wait()
                raise
        else:
            self.process = _start(arguments, handles, {}, process_group=0)

    def terminate(self, connection: socket.socket) -> None:
        """Send SIGTERM to the process. It has to call `terminate_self` when it reads the end of `connection`."""
        if sys.platform == "win32":  # there `Popen.terminate` kills
            with suppress(OSError):  # it has exited
                connection.shutdown(socket.SHUT_WR)
        else:
            self.process.terminate()

    def kill_group(self) -> None:
        """Kill what is left of the group, and wait for the exit of its leader. Call this once."""
        if sys.platform == "win32":
            self._job.kill()
        else:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
