"""Lets an event loop of asyncio watch sockets, also the default loop of Windows, which has no `add_reader`.

There a thread waits for the sockets, as in pyzmq and Tornado. The callbacks still run in the loop.
"""

import asyncio
import threading
import weakref
from asyncio.proactor_events import BaseProactorEventLoop
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, Protocol, TypeAlias

from gimmal.system.waiting import SocketWakeup, poll_of

_Callbacks: TypeAlias = dict[int, Callable[[], object]]  # by descriptor

_CHECK_EVERY_S: Final = 0.5  # whether the loop was closed while it still had readers


class Readers(Protocol):
    """The two methods of an event loop that watch sockets. They behave as in asyncio."""

    def add_reader(self, descriptor: int, callback: Callable[[], object], /) -> None: ...
    def remove_reader(self, descriptor: int, /) -> object: ...


def readers_of(loop: Readers) -> Readers:
    """Return what watches sockets for a loop: the loop itself if it can, and otherwise its `ThreadReaders`."""
    if not isinstance(loop, BaseProactorEventLoop):
        return loop
    return _readers_by_loop.get(loop) or _readers_by_loop.setdefault(loop, ThreadReaders(loop))


class ThreadReaders:
    """`Readers` that wait in a thread. The thread exists only while a socket is watched, and the loop is open.

    Thread and loop take turns, so they need no lock. The thread gets a copy of the callbacks, and waits until one of
    their sockets is readable or the callbacks have changed. The loop runs those that are due, and sends a new copy.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: _Callbacks = {}
        self._wakeup: SocketWakeup | None = None  # of the thread; None if there is no thread

    def add_reader(self, descriptor: int, callback: Callable[[], object], /) -> None:
        self._callbacks[descriptor] = partial(callback)  # a new object, by which `_run` knows this registration
        if self._wakeup is not None:
            self._wakeup.set()
            return
        wakeup, turns = SocketWakeup(), SimpleQueue[_Callbacks]()
        turns.put(self._callbacks.copy())
        threading.Thread(target=self._watch, args=(turns, wakeup), name="gimmal-readers", daemon=True).start()
        self._wakeup = wakeup

    def remove_reader(self, descriptor: int, /) -> None:
        if self._callbacks.pop(descriptor, None) is not None and self._wakeup is not None:
            self._wakeup.set()

    def _watch(self, turns: SimpleQueue[_Callbacks], wakeup: SocketWakeup) -> None:
        with closing(wakeup):
            while callbacks := self._next_turn(turns):
                poll = poll_of(wakeup.descriptor, *callbacks)
                while not (ready := [descriptor for descriptor, _ in poll.poll(1000 * _CHECK_EVERY_S)]):
                    if self._loop.is_closed():
                        return
                if wakeup.descriptor in ready:
                    wakeup.clear()
                due = {descriptor: callbacks[descriptor] for descriptor in ready if descriptor in callbacks}
                with suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(self._run, due, turns)

    def _next_turn(self, turns: SimpleQueue[_Callbacks]) -> _Callbacks:
        while not self._loop.is_closed():
            with suppress(Empty):
                return turns.get(timeout=_CHECK_EVERY_S)
        return {}

    def _run(self, due: _Callbacks, turns: SimpleQueue[_Callbacks]) -> None:
        try:
            for descriptor, callback in due.items():
                if self._callbacks.get(descriptor) is callback:  # else the descriptor may be another socket's by now
                    callback()
        finally:  # after an exception, the sockets that were left out are still readable in the next turn
            if not self._callbacks:
                self._wakeup = None
            turns.put(self._callbacks.copy())


_readers_by_loop: Final = weakref.WeakValueDictionary[asyncio.AbstractEventLoop, ThreadReaders]()
