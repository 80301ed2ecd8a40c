"""The I/O thread of the write-ahead log: runs slow disk calls in order, so that they do not block the event loop.

It takes calls from a queue, and wakes the event loop through a pipe. `run_in_executor` does the same with two futures,
their locks and two iterations of asyncio, which a node with a slow disk would pay for each sync.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, TypeAlias, TypeVar

_Result = TypeVar("_Result")

_Job: TypeAlias = tuple[Callable[[], Any], Callable[[Any], None]]
"""A call for the thread, and the function that gets its result in the event loop."""


class LogThread:
    """A thread that reports to the running event loop until `close`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()  # None ends the thread
        self._reports = deque[Callable[[], None]]()  # the pipe has one byte for each
        self._reader, self._writer = os.pipe()
        self._loop.add_reader(self._reader, self._run_report)
        # A process that ends without `close` must not wait for it. The log survives that, as it does a crash.
        self._thread = Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def submit(self, call: Callable[[], _Result], on_done: Callable[[_Result], None]) -> None:
        """Make a call in the thread. The event loop then passes its result to `on_done`, or raises its error."""
        self._jobs.put((call, on_done))

    def report(self, callback: Callable[[], None]) -> None:
        """From a call in the thread: have the event loop run a function, before it gets the result of that call.

        `call_soon_threadsafe` would not keep that order, because `NodeLoop` calls readers before scheduled callbacks.
        """
        self._reports.append(callback)
        os.write(self._writer, b"\0")

    def close(self) -> None:
        """Wait for the calls that were submitted. Their results are dropped."""
        self._jobs.put(None)
        self._thread.join()
        self._loop.remove_reader(self._reader)
        os.close(self._reader)
        os.close(self._writer)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            call, on_done = job
            try:
                self.report(partial(on_done, call()))
            except Exception as error:  # noqa: BLE001 - the event loop raises it
                self.report(partial(_raise, error))

    def _run_report(self) -> None:
        os.read(self._reader, 1)
        self._reports.popleft()()


def _raise(error: Exception) -> None:
    raise error
