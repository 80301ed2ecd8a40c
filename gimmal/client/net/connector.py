"""Lets several threads share one attempt to connect to the cluster.

This is needed for clients that connect only at their first call, which several threads may make at the same time. The
client of `gimmal.shared` connects in this way, and so does a client after a fork.
"""

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from typing import Generic, TypeVar

from gimmal.client.net.diagnosis import FailedConnects
from gimmal.client.net.resolver import start_thread
from gimmal.errors import NoRoute

T = TypeVar("T")


class Connector(Generic[T]):
    """Runs one connection attempt at a time, and gives its result to all threads that are waiting.

    If each thread made its own attempt in turn, the last thread would wait for the timeouts of all others. During an
    outage, attempts run in the background, so that callers can fail early: see `FailedConnects`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._current_attempt: Future[T] | None = None
        self._failed_connects = FailedConnects()

    def connect(self, connect: Callable[[], T], timeout: float = 0.0) -> T:
        """Call the given function to connect, and return its result. If an attempt is in progress, share its result.

        Normally this method waits until the attempt ends, even if that takes longer than `timeout` seconds.

        During an outage, this method waits only briefly, and raises `NoRoute` if the attempt has not ended by then. An
        outage begins when attempts have been failing for `timeout` seconds; by default, after one failed attempt. The
        attempt continues in the background, and may succeed when no thread is waiting for its result. The given
        function therefore has to store the new connection itself.
        """
        own = Future[T]()
        with self._lock:
            if self._current_attempt is None or self._current_attempt.done():
                self._current_attempt = own
                self._failed_connects.on_attempt(time.monotonic())
            attempt = self._current_attempt
            wait_s = self._failed_connects.wait_s(timeout, time.monotonic())
            error = self._failed_connects.error()
        if attempt is own:
            run = partial(self._run_attempt, own, connect)
            if wait_s == math.inf or not start_thread(run, "gimmal-connect"):
                run()
        if wait_s < math.inf and not wait([attempt], wait_s).done:
            raise error
        return attempt.result()

    def _run_attempt(self, attempt: Future[T], connect: Callable[[], T]) -> None:
        try:
            connection = connect()
        except Exception as error:  # noqa: BLE001 - the threads that wait raise it
            with self._lock:
                self._failed_connects.on_end(error, time.monotonic())
                attempt.set_exception(error)
        except BaseException:
            attempt.set_exception(NoRoute("cannot connect: interrupted; retry"))
            raise
        else:
            with self._lock:
                self._failed_connects.on_end(None, time.monotonic())
                attempt.set_result(connection)
