"""Lets the threads of a client wait for sockets and for each other, on POSIX and on Windows.

Windows differs in three ways. It has no `select.poll`. It can wait only for sockets, and not for a pipe. And Ctrl-C
does not interrupt a wait there: Python raises KeyboardInterrupt only when the wait is over.
"""

import math
import os
import select
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from gimmal.system import posix
from gimmal.system.posix import IS_POSIX

WAIT_MAX_S: Final[float] = math.inf if IS_POSIX else 0.2
"""The longest single wait of a thread that may be the main one, so that Ctrl-C has its effect in time."""

READABLE: Final = 1
"""The value of `select.POLLIN` on all systems."""

_WAKEUPS_MAX: Final = 4_096


class Poll(Protocol):
    """The methods of `select.poll` that clients use. A socket also counts as readable if it has failed or is closed."""

    def register(self, descriptor: int, events: int, /) -> None: ...
    def unregister(self, descriptor: int, /) -> None: ...
    def poll(self, timeout_ms: float | None, /) -> list[tuple[int, int]]: ...


class SelectPoll:
    """A `Poll` on `select.select`. On Windows, that takes from 1 to 512 sockets."""

    def __init__(self) -> None:
        self._descriptors: set[int] = set()

    def register(self, descriptor: int, events: int, /) -> None:
        assert events == READABLE
        self._descriptors.add(descriptor)

    def unregister(self, descriptor: int, /) -> None:
        self._descriptors.remove(descriptor)

    def poll(self, timeout_ms: float | None, /) -> list[tuple[int, int]]:
        ready: set[int] = set()

        def select_within(timeout_s: float | None) -> bool:
            ready.update(_select(list(self._descriptors), timeout_s))
            return bool(ready)

        wait_interruptibly(select_within, None if timeout_ms is None else timeout_ms / 1000)
        return [(descriptor, READABLE) for descriptor in ready]


def _select(descriptors: list[int], timeout_s: float | None) -> list[int]:
    try:
        # Windows reports a failed `connect` only in the third list.
        readable, _, failed = select.select(descriptors, (), descriptors, timeout_s)
    except OSError as error:
        if error.errno is None:  # not from a socket: a signal handler has raised TimeoutError, for example
            raise
        # Another thread has closed a socket. `poll` would report that socket, but `select` does not say which it is.
        return descriptors if len(descriptors) == 1 else [one for one in descriptors if _select([one], 0.0)]
    return readable + failed


def can_poll() -> bool:
    """Return whether `poll_of` works. It does not after eventlet has removed `select.poll`."""
    return not IS_POSIX or hasattr(select, "poll")


def poll_of(*descriptors: int) -> Poll:
    """Return a poll that waits until one of these sockets is readable."""
    poll: Poll = posix.select.poll() if IS_POSIX else SelectPoll()  # gevent may replace `select.poll` at any time
    for descriptor in descriptors:
        poll.register(descriptor, READABLE)
    return poll


def wait_interruptibly(wait: Callable[[float | None], bool], timeout_s: float | None) -> bool:
    """Return the result of a function such as `Event.wait`. On Windows, it is called with short timeouts in turn.

    `wait` returns whether its event has happened. A `timeout_s` of None is no limit.
    """
    left_s = math.inf if timeout_s is None else timeout_s
    until = time.monotonic() + left_s
    while left_s > WAIT_MAX_S:
        if wait(WAIT_MAX_S):
            return True
        left_s = max(0.0, until - time.monotonic())
    return wait(None if timeout_s is None else left_s)


class Wakeup(Protocol):
    """Lets any thread end the wait of a `Poll` that watches `descriptor`. It takes two descriptors."""

    descriptor: int

    def set(self) -> None:
        """Make the descriptor readable. This never waits."""

    def clear(self) -> None:
        """Undo `set`. Call it only when the descriptor is readable."""

    def close(self) -> None: ...


def new_wakeup() -> Wakeup:
    """Return the fastest kind of wakeup that this system has. Raises OSError."""
    return _PipeWakeup() if IS_POSIX else SocketWakeup()


class _PipeWakeup:
    def __init__(self) -> None:
        self.descriptor, self._writer = os.pipe()
        posix.os.set_blocking(self._writer, False)

    def set(self) -> None:
        with suppress(BlockingIOError):  # the pipe is full, so it is readable
            os.write(self._writer, b"!")

    def clear(self) -> None:
        os.read(self.descriptor, _WAKEUPS_MAX)

    def close(self) -> None:
        os.close(self.descriptor)
        os.close(self._writer)


class SocketWakeup:
    """A `Wakeup` on a pair of sockets. Unlike one on a pipe, it may still be set and cleared after `close`."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self.descriptor = self._reader.fileno()
        self._reader.settimeout(0)
        self._writer.settimeout(0)
        if self._writer.family == socket.AF_INET:  # on Windows, the pair is a TCP connection
            self._writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def set(self) -> None:
        with suppress(OSError):  # the buffer is full, or the socket is closed
            self._writer.send(b"!")

    def clear(self) -> None:
        with suppress(OSError):
            self._reader.recv(_WAKEUPS_MAX)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def begin_connecting(connection: socket.socket, address: tuple[object, ...]) -> None:
    """Connect without waiting. When a `Poll` reports the socket, call `check_connection`. Raises OSError."""
    connection.settimeout(0.0)
    with suppress(BlockingIOError):
        connection.connect(address)


def check_connection(connection: socket.socket) -> None:
    """Raise the OSError with which `begin_connecting` has failed later, if any. On Windows, `recv` raises another."""
    if code := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        if sys.platform == "win32":
            import ctypes  # noqa: PLC0415 - other systems do not need it

            raise ctypes.WinError(code)
        else:
            raise OSError(code, os.strerror(code))
