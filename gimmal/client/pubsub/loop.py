"""The event loop in which the blocking client receives its subscriptions.

A loop of asyncio would mark its thread as asynchronous. Under gevent, all greenlets share that mark: Django would
refuse each SQL query, and no second loop could start. A `Receiver` needs only callbacks, so this loop has only those.
"""

import heapq
import logging
import math
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol, TypeAlias

from gimmal.system.waiting import READABLE, SocketWakeup, poll_of

logger = logging.getLogger("gimmal.client")

Callback: TypeAlias = Callable[[], object]

DESCRIPTORS: Final = 2
"""How many descriptors a `CallbackLoop` opens."""


class Timer(Protocol):
    """A callback that waits for its time."""

    def cancel(self) -> None: ...


class Loop(Protocol):
    """What a `CallbackLoop` and a loop of asyncio have in common. The methods behave as in asyncio."""

    def call_soon(self, callback: Callback, /) -> object: ...
    def call_soon_threadsafe(self, callback: Callback, /) -> object: ...
    def call_later(self, delay_s: float, callback: Callback, /) -> Timer: ...
    def add_reader(self, descriptor: int, callback: Callback, /) -> None: ...
    def remove_reader(self, descriptor: int, /) -> object: ...
    def is_closed(self) -> bool: ...


class _Timer:
    def __init__(self, due_at: float, callback: Callback) -> None:
        self.due_at = due_at
        self._callback: Callback | None = callback

    def __lt__(self, other: "_Timer") -> bool:
        return self.due_at < other.due_at

    def __call__(self) -> None:
        if self._callback is not None:
            self._callback()

    def cancel(self) -> None:
        self._callback = None


class CallbackLoop:
    """A `Loop` that one thread runs. It has no lock, because a signal handler could leave one locked."""

    def __init__(self) -> None:
        self._ready: deque[Callback] = deque()
        self._timers: list[_Timer] = []  # a heap
        self._readers: dict[int, Callback] = {}
        self._is_stopped = self._is_closed = False
        self._wakeup = SocketWakeup()

    def call_soon(self, callback: Callback) -> None:
        self._ready.append(callback)

    def call_soon_threadsafe(self, callback: Callback) -> None:
        """Schedule a callback from any thread. It is certain to run unless this raises RuntimeError."""
        self._ready.append(callback)
        if self._is_closed:
            raise RuntimeError("the loop is closed")
        self._wakeup.set()

    def call_later(self, delay_s: float, callback: Callback) -> Timer:
        timer = _Timer(time.monotonic() + delay_s, callback)
        heapq.heappush(self._timers, timer)
        return timer

    def add_reader(self, descriptor: int, callback: Callback) -> None:
        self._readers[descriptor] = callback
        self._poller.register(descriptor, READABLE)

    def remove_reader(self, descriptor: int) -> None:
        if self._readers.pop(descriptor, None) is not None:
            self._poller.unregister(descriptor)

    def is_closed(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        """Run the callbacks that are ready, and accept no others. Only the thread of the loop may call this."""
        self._is_closed = True
        self._wakeup.close()
        self._run_ready()

    def stop(self) -> None:
        """Let `run` return after this turn."""
        self._is_stopped = True

    def run(self) -> None:
        """Run callbacks until `stop`."""
        self._poller = poll_of()  # that of gevent works only in the thread that has created it
        self.add_reader(self._wakeup.descriptor, self._wakeup.clear)
        pid = os.getpid()
        while not self._is_stopped:
            events = self._poller.poll(self._wait_ms())
            if os.getpid() != pid:
                return  # unlike a thread, a greenlet continues after a fork, but the sockets belong to the parent
            self._ready.extend([self._readers[descriptor] for descriptor, _ in events])
            while self._timers and self._timers[0].due_at <= time.monotonic():
                self._ready.append(heapq.heappop(self._timers))
            self._run_ready()

    def _wait_ms(self) -> int | None:
        if self._ready:
            return 0
        return max(0, math.ceil(1_000 * (self._timers[0].due_at - time.monotonic()))) if self._timers else None

    def _run_ready(self) -> None:
        for _ in range(len(self._ready)):
            try:
                self._ready.popleft()()
            except Exception:
                logger.exception("subscriptions: unexpected error")
