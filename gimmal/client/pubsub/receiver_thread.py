"""Receives pub/sub messages for the blocking client: runs its `Receiver` in a thread with its own event loop."""

import asyncio
import contextlib
import threading
import weakref
from collections.abc import Callable, Coroutine
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final, Generic, TypeVar

from gimmal.client.net.sockets import check_descriptors
from gimmal.client.pubsub.inbox import Inbox
from gimmal.client.pubsub.receiver import Receiver, TableSource
from gimmal.client.pubsub.subscriber import SubscriptionState
from gimmal.errors import ClientClosed

T = TypeVar("T")

_END_WITHIN_S: Final = 1.0
_LOOP_DESCRIPTORS: Final = 4


class _LoopCall(Generic[T]):
    """Runs a coroutine in the event loop of another thread, and waits for its result.

    A signal handler that raises an exception can leave the lock of a `concurrent.futures.Future` or a `Condition`
    locked. The loop, and all subscriptions, would then wait for this lock forever. A `SimpleQueue` has no such lock.
    """

    def __init__(self, make: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._make = make
        self._done: SimpleQueue[asyncio.Task[T]] = SimpleQueue()
        self.task: asyncio.Task[T] | None = None

    def begin(self) -> None:
        """Start the coroutine. Call this in the thread of the loop."""
        self.task = asyncio.get_running_loop().create_task(self._make())
        self.task.add_done_callback(self._done.put)

    def result(self, timeout: float | None = None) -> T:
        """Return the result in the other thread. Raises `queue.Empty` after `timeout` seconds."""
        return self._done.get(timeout=timeout).result()


class ReceiverThread:
    """A `Receiver` with its own thread and event loop, for the client for threads.

    The thread ends with `close`, or when `source` is garbage-collected.
    """

    def __init__(self, source: TableSource) -> None:
        check_descriptors(_LOOP_DESCRIPTORS, "subscribe")
        self._loop = asyncio.new_event_loop()
        self._has_ended = False
        self._thread = threading.Thread(target=self._run, name="gimmal-subscriptions", daemon=True)
        self._thread.start()
        find = weakref.ref(source, lambda _: self.close())
        try:
            self._receiver = self._submit(_LoopCall(partial(_make_receiver, find))).result()
        except BaseException:
            self._loop.call_soon_threadsafe(self._loop.stop)
            raise

    def _run(self) -> None:
        try:
            self._loop.run_forever()
            self._has_ended = True
            self._loop.run_until_complete(_other_tasks())  # they end with `ClientClosed`
        finally:
            self._loop.close()

    def listen(self, topic: bytes, inbox: Inbox, timeout: float) -> SubscriptionState:
        """Subscribe an inbox to a topic; return when every later message will reach it."""
        listening = _LoopCall(partial(self._receiver.listen, topic, inbox, timeout))
        try:
            return self._submit(listening).result()
        except BaseException:  # a signal handler may raise anything
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._give_up, listening)
            raise

    def _give_up(self, listening: _LoopCall[SubscriptionState]) -> None:
        """End a subscription whose `listen` was interrupted."""
        task = listening.task
        if task is not None and not task.cancel() and not task.cancelled() and task.exception() is None:
            self._receiver.end(task.result())

    def end(self, subscription: SubscriptionState) -> None:
        """End a subscription; wait up to 1 s until the sockets have unsubscribed."""
        with contextlib.suppress(ClientClosed, Empty):
            self._submit(_LoopCall(partial(self._end, subscription))).result(_END_WITHIN_S)

    async def _end(self, subscription: SubscriptionState) -> None:
        self._receiver.end(subscription)

    def forget(self, subscription: SubscriptionState) -> None:
        """End a subscription without waiting."""
        self._receiver.forget(subscription)

    def _submit(self, call: _LoopCall[T]) -> _LoopCall[T]:
        """Start a call in the loop, and return it. Raises ClientClosed if the loop has ended."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(call.begin)
            if not self._has_ended:  # else the call may never run
                return call
        raise ClientClosed("this client was closed: connect a new one")

    def close(self) -> None:
        """End all subscriptions, and the thread."""
        if self._thread.is_alive():
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._stop)

    def _stop(self) -> None:
        self._receiver.close()
        if not self._has_ended:
            self._loop.stop()


async def _other_tasks() -> None:
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(others)


async def _make_receiver(find_source: Callable[[], TableSource | None]) -> Receiver:
    return Receiver(find_source)
