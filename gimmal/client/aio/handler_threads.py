"""The thread pool in which an asyncio consumer runs blocking handlers, so that they do not stall the event loop.

Its threads are daemons. With a `ThreadPoolExecutor`, a handler that hangs would keep the process from exiting.
"""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeAlias

Outcome: TypeAlias = tuple[Any, BaseException | None]
"""The result of a function, or its error. A SystemExit must not end the thread or the event loop."""


class HandlerThreads:
    """A pool that starts another thread whenever all are busy. Use it from one event loop."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._count = 0
        self._busy_count = 0

    def call(self, function: Callable[[], Any]) -> "asyncio.Future[Outcome]":
        """Call a function in a thread, with the current context. Do not cancel the future."""
        if self._busy_count == self._count:
            threading.Thread(target=self._serve, name=f"gimmal-handler-{self._count + 1}", daemon=True).start()
            self._count += 1
        self._busy_count += 1
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self._calls.put(partial(contextvars.copy_context().run, self._run, function, future))
        return future

    def close(self) -> None:
        """Let each thread exit when it is idle."""
        for _ in range(self._count):
            self._calls.put(None)

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
            del call  # an idle thread must not keep a payload alive

    def _run(self, function: Callable[[], Any], future: "asyncio.Future[Outcome]") -> None:
        outcome: Outcome
        try:
            outcome = function(), None
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            outcome = None, error
        with suppress(RuntimeError):  # the event loop is closed
            future.get_loop().call_soon_threadsafe(self._finish, future, outcome)

    def _finish(self, future: "asyncio.Future[Outcome]", outcome: Outcome) -> None:
        self._busy_count -= 1
        future.set_result(outcome)
