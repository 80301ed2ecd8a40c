"""Receives pub/sub messages for the blocking client: runs its `Receiver` in a thread with its own event loop.

Other threads wait for that thread in a `SimpleQueue`. A signal handler that raises an exception can leave the lock of a
`concurrent.futures.Future` or a `Condition` locked, and all subscriptions would then wait for this lock for ever.
"""

import contextlib
import os
import queue  # gevent may replace its classes after this import, and the originals block all greenlets
import sys
import threading
import weakref
from functools import partial
from typing import Final

from gimmal.client.net.sockets import check_descriptors
from gimmal.client.pubsub.inbox import Inbox
from gimmal.client.pubsub.loop import DESCRIPTORS, Callback, CallbackLoop
from gimmal.client.pubsub.receiver import Receiver, TableSource
from gimmal.client.pubsub.subscriber import SubscriptionState
from gimmal.errors import ClientClosed

_END_WITHIN_S: Final = 1.0


class ReceiverThread:
    """A `Receiver` with its own thread and event loop, for the client for threads.

    The thread ends with `close`, or when `source` is garbage-collected.
    """

    def __init__(self, source: TableSource) -> None:
        check_descriptors(DESCRIPTORS, "subscribe")
        self._loop = CallbackLoop()
        self._thread = threading.Thread(target=self._run, name="gimmal-subscriptions", daemon=True)
        try:
            self._receiver = Receiver(weakref.ref(source, lambda _: self.close()), self._loop)
        except BaseException:
            self._loop.close()
            raise
        try:
            self._thread.start()
        except BaseException:
            self.close()
            raise

    def _run(self) -> None:
        pid = os.getpid()
        try:
            self._loop.run()
        except (KeyboardInterrupt, SystemExit) as interrupt:
            # Only under gevent does a signal handler run here. Its exception is meant for the main greenlet.
            if (gevent := sys.modules.get("gevent")) is None:
                raise
            gevent.get_hub().handle_system_error(type(interrupt), interrupt)
        finally:
            if os.getpid() == pid:
                self._receiver.close()
                self._loop.close()

    def listen(self, topic: bytes, inbox: Inbox, timeout: float) -> SubscriptionState:
        """Subscribe an inbox to a topic; return when every later message will reach it."""
        outcomes = queue.SimpleQueue[Exception | None]()
        begun: list[SubscriptionState] = []

        def begin() -> None:
            try:
                begun.append(self._receiver.listen(topic, inbox, timeout, outcomes.put))
            except Exception as error:  # noqa: BLE001 - the calling thread raises it
                outcomes.put(error)

        def give_up() -> None:
            if begun:
                self._receiver.end(begun[0])

        try:
            if not self._submit(begin):
                raise ClientClosed("this client was closed: connect a new one")
            if (failure := outcomes.get()) is not None:
                raise failure
        except BaseException:  # a signal handler may raise anything
            self._submit(give_up)
            raise
        return begun[0]

    def end(self, subscription: SubscriptionState) -> None:
        """End a subscription; wait up to 1 s until the sockets have unsubscribed."""
        ended = queue.SimpleQueue[None]()
        self.forget(subscription)
        if self._submit(partial(ended.put, None)):
            with contextlib.suppress(queue.Empty):
                ended.get(timeout=_END_WITHIN_S)

    def forget(self, subscription: SubscriptionState) -> None:
        """End a subscription without waiting."""
        self._receiver.forget(subscription)

    def _submit(self, callback: Callback) -> bool:
        """Run a callback in the thread. Return False if the loop is closed."""
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:
            return False
        return True

    def close(self) -> None:
        """End all subscriptions, and the thread."""
        self._submit(self._loop.stop)
