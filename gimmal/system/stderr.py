"""A standard error that never waits for its reader, so that a stuck log collector cannot stop a server or a worker.

A thread does the writing. The descriptor cannot be made non-blocking instead, because other processes share that flag.
Asking whether it is writable is not enough either: a long line, or another writer, can fill it after the answer.
"""

import atexit
import io
import os
import select
import stat
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from gimmal.system.posix import IS_POSIX

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

BACKLOG_BYTES_MAX: Final = 1024 * 1024
_EXIT_WAIT_S: Final = 2.0
_SLOW_READER_S: Final = 1.0  # a reader that takes longer for one chunk counts as stuck
_CHUNK_BYTES: Final = 64 * 1024


def unblock_stderr(dropped_notice: Callable[[int], str]) -> None:
    """Put a `DroppingWriter` below `sys.stderr`. That also covers warnings, and the error with which a process exits.

    A file has no reader to wait for. It stays as it is, and so has the last lines of a process that is killed.
    A stream that the application has replaced stays too.
    """
    stream = sys.__stderr__
    if stream is None or sys.stderr is not stream or stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        return
    writer = DroppingWriter(stream.fileno(), dropped_notice)
    sys.stderr = io.TextIOWrapper(writer, stream.encoding, stream.errors, line_buffering=True)
    atexit.register(writer.wait_until_written, _EXIT_WAIT_S)


class Relay(NamedTuple):
    """The descriptors of one pipe that `relay_output` has created."""

    source: int  # the end from which the relay reads
    original: int  # a duplicate of the output that the pipe has replaced
    streams: list[int]  # standard output, standard error or both: they write to the pipe


def relay_output(dropped_notice: Callable[[int], str]) -> list[Relay]:
    """Pass standard output and standard error through a `DroppingWriter`, also for the processes that inherit them.

    Unlike `unblock_stderr`, this covers whatever writes to the descriptors, such as C code and other programs, and
    keeps the last lines of a child that crashes. It applies only to pipes and sockets, and only on POSIX: a file has
    no reader to wait for, and programs have to recognise a terminal.

    Returns:
        The pipes. A child that may outlive this process inherits their `source` and `original` for `take_over`. That
        also keeps each pipe open for reading, so that no write fails when this process is killed.
    """
    streams_by_file: dict[tuple[int, int], list[int]] = {}  # if both go to one reader, one pipe keeps their order
    for descriptor in (1, 2) if IS_POSIX else ():
        with suppress(OSError):  # it is closed
            file = os.fstat(descriptor)
            if stat.S_ISFIFO(file.st_mode) or stat.S_ISSOCK(file.st_mode):
                streams_by_file.setdefault((file.st_dev, file.st_ino), []).append(descriptor)
    return [_start_relay(streams, dropped_notice) for streams in streams_by_file.values()]


def take_over(relays: Iterable[Relay]) -> None:
    """Replace the relays of a parent that has exited.

    This process writes directly from now on. The programs that it has already started still write to the pipes, so a
    thread passes their output on.
    """

    def copy(relay: Relay) -> None:
        with suppress(OSError):  # the reader has closed its end
            while chunk := os.read(relay.source, _CHUNK_BYTES):
                _write_all(relay.original, chunk)

    for relay in relays:
        _write_directly(relay)
        with suppress(RuntimeError):  # the system has no free thread
            threading.Thread(target=copy, args=(relay,), name="gimmal-relay", daemon=True).start()


def _write_directly(relay: Relay) -> None:
    for stream in relay.streams:
        os.dup2(relay.original, stream)


def _start_relay(streams: list[int], dropped_notice: Callable[[int], str]) -> Relay:
    def copy() -> None:
        while chunk := os.read(source, _CHUNK_BYTES):
            writer.wait_for_room(_SLOW_READER_S)
            writer.write(chunk)
        writer.wait_until_written(_EXIT_WAIT_S)

    def finish() -> None:
        _write_directly(relay)  # this closes the pipe, unless a stray process still has it
        thread.join(_EXIT_WAIT_S)

    source, sink = os.pipe()
    relay = Relay(source, os.dup(streams[0]), streams)
    writer = DroppingWriter(relay.original, dropped_notice)
    thread = threading.Thread(target=copy, name="gimmal-relay", daemon=True)
    thread.start()
    for stream in streams:
        os.dup2(sink, stream)
    os.close(sink)
    atexit.register(finish)
    return relay


class DroppingWriter(io.RawIOBase):
    """Writes lines to a descriptor in a thread.

    When `BACKLOG_BYTES_MAX` wait, it drops further lines until the reader has caught up. In their place, it writes the
    line that `dropped_notice` returns for their number.
    """

    name = "<stderr>"

    def __init__(self, descriptor: int, dropped_notice: Callable[[int], str]) -> None:
        self._descriptor = descriptor
        self._dropped_notice = dropped_notice
        self._changed = threading.Condition()
        self._backlog: deque[bytes] = deque()  # the first item is being written
        self._backlog_bytes = 0
        self._dropped_lines = 0
        threading.Thread(target=self._write_backlog, name="gimmal-stderr", daemon=True).start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: "ReadableBuffer", /) -> int:
        lines = bytes(data)
        with self._changed:
            if self._dropped_lines or self._backlog_bytes >= BACKLOG_BYTES_MAX:
                self._dropped_lines += lines.count(b"\n") or 1
            else:
                self._append(lines)
        return len(lines)

    def wait_for_room(self, timeout_s: float) -> None:
        """Give a slow reader time before the next `write`. Once lines are being dropped, this returns at once."""
        with self._changed:
            self._changed.wait_for(lambda: self._dropped_lines or self._backlog_bytes < BACKLOG_BYTES_MAX, timeout_s)

    def wait_until_written(self, timeout_s: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._backlog, timeout_s)

    def _append(self, lines: bytes) -> None:
        self._backlog.append(lines)
        self._backlog_bytes += len(lines)
        self._changed.notify_all()

    def _write_backlog(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._backlog)
                lines = self._backlog[0]
            with suppress(OSError):  # the reader has closed its end, so there is nobody to tell
                _write_all(self._descriptor, lines)
            with self._changed:
                self._backlog_bytes -= len(self._backlog.popleft())
                if self._dropped_lines and not self._backlog:
                    self._append(f"{self._dropped_notice(self._dropped_lines)}\n".encode())
                    self._dropped_lines = 0
                self._changed.notify_all()


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # another process has made the descriptor non-blocking
            select.select((), (descriptor,), ())
