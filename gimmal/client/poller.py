"""Waits for the descriptors of all sockets and for a wake-up from other threads (`poll()` plus a self-pipe).

A thread that was replaced as the reader may still be waiting here. It keeps its poller, which wakes it one last time;
the next reader gets another one. So no thread consumes a signal that was meant for another.
"""

import contextlib
import math
import os
import select
import threading
import time
import weakref
from collections.abc import Iterable, Mapping
from typing import Final

_WAKES_MAX: Final = 4_096


class Poller:
    """The descriptors of sockets with the addresses of their nodes, for one waiting thread."""

    def __init__(self) -> None:
        self._wake_reader, self._wake_writer = os.pipe()
        self.close = weakref.finalize(self, _close, self._wake_reader, self._wake_writer)
        self.close.atexit = False
        os.set_blocking(self._wake_writer, False)
        self._address_by_descriptor: Mapping[int, str] = {}
        self._poll = self._poll_of(self._address_by_descriptor)
        self.waiting_thread: int | None = None  # its identifier

    @property
    def addresses(self) -> set[str]:
        """The nodes whose sockets are watched."""
        return set(self._address_by_descriptor.values())

    def watch(self, address_by_descriptor: Mapping[int, str]) -> None:
        """Watch these sockets and no others. The mapping must not change afterwards."""
        if address_by_descriptor is not self._address_by_descriptor:
            self._poll = self._poll_of(address_by_descriptor)
            self._address_by_descriptor = address_by_descriptor

    def _poll_of(self, descriptors: Iterable[int]) -> "select.poll":
        poll = select.poll()
        for descriptor in (self._wake_reader, *descriptors):
            poll.register(descriptor, select.POLLIN)
        return poll

    def replacement(self) -> "Poller":
        """Wake the thread that waits here, and return a new poller for the same sockets.

        Raises:
            OSError: no descriptor is left for the pipe.
        """
        other = Poller()
        other.watch(self._address_by_descriptor)
        self.wake()
        return other

    def wake(self) -> None:
        """Wake the thread that waits here, or the next one that does."""
        with contextlib.suppress(BlockingIOError):  # the pipe is full: the thread will wake up
            os.write(self._wake_writer, b"!")

    def wait(self, until: float) -> set[str]:
        """Wait until a time of `time.monotonic`; return the nodes whose sockets are ready, or all after `wake`."""
        pause_ms = None if until == math.inf else max(0.0, (until - time.monotonic()) * 1000 + 0.5)
        self.waiting_thread = threading.get_ident()
        try:
            events = self._poll.poll(pause_ms)
        finally:
            self.waiting_thread = None
        descriptors = [descriptor for descriptor, _ in events]
        if self._wake_reader in descriptors:
            os.read(self._wake_reader, _WAKES_MAX)
            return self.addresses
        return {address for descriptor, address in self._address_by_descriptor.items() if descriptor in descriptors}


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
