"""Makes a process on Linux use the alternatives of `gimmal.system.calls`, and removes what macOS lacks.

Python imports this module at its start if the folder is in PYTHONPATH.
"""

import errno
import fcntl
import os
import select
import socket
import struct
import sys
import termios
import time
from typing import Any

_F_FULLFSYNC = 51
_fcntl, _fsync = fcntl.fcntl, os.fsync


def _control(descriptor: int, command: int, *arguments: Any) -> Any:
    return _fsync(descriptor) if command == _F_FULLFSYNC else _fcntl(descriptor, command, *arguments)


def _refuse_fsync(descriptor: int) -> None:
    raise AssertionError("on macOS, fsync does not reach the disk")


def _refuse_proc(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, "macOS has no such file", arguments[0])


def _imitate() -> None:
    tcp_info = socket.TCP_INFO
    vars(socket).update(TCP_KEEPALIVE=socket.TCP_KEEPIDLE)  # its name on macOS
    for module, names in (
        (os, ("fdatasync", "posix_fallocate", "posix_fadvise", "eventfd", "pipe2", "waitid", "sched_getaffinity")),
        (select, ("epoll",)),
        (socket, ("SOCK_NONBLOCK", "SOCK_CLOEXEC", "TCP_INFO", "TCP_QUICKACK", "TCP_KEEPIDLE")),
        (termios, ("TIOCOUTQ",)),
        (time, ("CLOCK_BOOTTIME",)),
    ):
        for name in names:
            delattr(module, name)
    vars(fcntl).update(F_FULLFSYNC=_F_FULLFSYNC, fcntl=_control)
    vars(os).update(fsync=_refuse_fsync)
    if hasattr(os, "process_cpu_count"):  # since Python 3.13; on Linux it calls sched_getaffinity
        vars(os).update(process_cpu_count=os.cpu_count)
    sys.addaudithook(_refuse_proc)

    import subprocess  # noqa: F401 - it has to see the real platform

    real, sys.platform = sys.platform, "darwin"
    from gimmal.system import calls

    sys.platform = real
    vars(sys.modules["gimmal"])["__doc__"] += "PYTEST_DONT_REWRITE"  # else pytest warns that it was imported too early
    # The kernel of Linux has the same counters in another structure.
    vars(calls).update(_TCP_CONNECTION_INFO=tcp_info, _CONNECTION_INFO=struct.Struct("=120xQQ"))


if __name__ == "sitecustomize":
    import selectors  # it has chosen epoll

    vars(selectors).update(DefaultSelector=selectors.PollSelector)
    _imitate()
