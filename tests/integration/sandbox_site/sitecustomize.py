"""Takes one facility of the kernel away from a process, as a sandbox does. `TAKEN_AWAY` names it, and says how.

Python imports this module at its start if the folder is in PYTHONPATH. A facility is `absent` if Python or the file
system does not have it, `refused` if it fails with EPERM, and gives `zeros` if it succeeds without any effect.
"""

import builtins
import ctypes
import errno
import fcntl
import io
import os
import re
import select
import selectors
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

FACILITY, _, WAY = os.environ.get("TAKEN_AWAY", "").rpartition(":")


def _outcome(zeros: Any) -> Any:
    if WAY == "zeros":
        return zeros
    code = errno.EPERM if WAY == "refused" else errno.ENOENT
    raise OSError(code, os.strerror(code))


def _replace(owner: Any, name: str, zeros: Any = None, when: Callable[..., bool] = lambda *_: True) -> None:
    real = getattr(owner, name)
    setattr(owner, name, lambda *arguments: _outcome(zeros) if when(*arguments) else real(*arguments))


def _socket_option(level: int, option: int, zeros: bytes) -> None:
    class Borrowed(socket.SocketType):
        """The methods of the base class cannot be replaced."""

    for kind in (socket.socket, Borrowed):
        for method in ("getsockopt", "setsockopt"):
            _replace(kind, method, zeros, lambda _, *arguments: arguments[:2] == (level, option))
    vars(socket).update(SocketType=Borrowed)


def _files(*paths: str) -> None:
    real_open = io.open

    def open_file(path: Any, *arguments: Any, **options: Any) -> Any:
        if str(path) in paths:
            with real_open(path, "rb") as file:
                zeros = re.sub(rb"[0-9a-f]" if "boot_id" in str(path) else rb"[0-9]", b"0", file.read())
            content, path = _outcome(zeros), ctypes.CDLL(None).memfd_create(b"zeros", 1)
            os.pwrite(path, content, 0)
        return real_open(path, *arguments, **options)

    vars(io).update(open=open_file)
    vars(builtins).update(open=open_file)


def _c_function(name: str) -> None:
    class Library(ctypes.CDLL):
        def __getattr__(self, function: str) -> Any:
            if function != name:
                return super().__getattr__(function)
            if WAY == "absent":
                raise AttributeError(name)
            ctypes.set_errno(errno.EPERM)
            return lambda *_: -1

    vars(ctypes).update(CDLL=Library)


def _memfd() -> None:
    """`hidden` is the Python of conda-forge: only the C library has the function."""
    for module, pattern in ((os, "memfd_create|MFD_"), (fcntl, "F_.*SEAL")):
        for name in [name for name in vars(module) if re.match(pattern, name)]:
            delattr(module, name)
    os.__all__[:] = [name for name in os.__all__ if hasattr(os, name)]
    if WAY != "hidden":
        _c_function("memfd_create")


def _epoll() -> None:
    delattr(select, "epoll")
    vars(selectors).update(DefaultSelector=selectors.PollSelector)  # as it would have chosen at its import


def _huge_pages() -> None:
    """The system uses huge pages for all memory, whatever the machine of the test does."""
    kind: Any = Path
    read_text = kind.read_text
    kind.read_text = lambda path, *more, **options: (
        "[always]" if "hugepage" in str(path) else read_text(path, *more, **options)
    )
    _c_function("prctl")


TAKE_AWAY: dict[str, Callable[[], object]] = {
    "fdatasync": lambda: _replace(os, "fdatasync"),
    "CLOCK_BOOTTIME": lambda: _replace(time, "clock_gettime", 0.0, lambda clock: clock == time.CLOCK_BOOTTIME),
    "boot_id": lambda: _files("/proc/sys/kernel/random/boot_id"),
    "posix_fallocate": lambda: _replace(os, "posix_fallocate"),
    "posix_fadvise": lambda: _replace(os, "posix_fadvise"),
    "memfd_create": _memfd,
    "epoll": _epoll,
    "shutdown": lambda: _replace(socket.socket, "shutdown"),
    "SO_COOKIE": lambda: _socket_option(socket.SOL_SOCKET, 57, bytes(8)),
    "TCP_INFO": lambda: _socket_option(socket.IPPROTO_TCP, socket.TCP_INFO, bytes(4)),  # as short as that of qemu
    "SO_ATTACH_FILTER": lambda: _socket_option(socket.SOL_SOCKET, 26, b""),
    "/proc/self/statm": lambda: _files("/proc/self/statm", "/proc/self/status"),
    "/proc/meminfo": lambda: _files("/proc/meminfo"),
    "clock_nanosleep": lambda: _c_function("clock_nanosleep"),
    "prctl": _huge_pages,
}

if __name__ == "sitecustomize" and FACILITY:
    TAKE_AWAY[FACILITY]()
