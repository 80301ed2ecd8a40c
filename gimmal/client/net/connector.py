"""Lets threads share one connection attempt when a client connects lazily: in `gimmal.shared`, and after a fork."""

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
    """Runs one attempt at a time. If each thread had its own, it would wait for the timeouts of all others.

    After an attempt has found no cluster, the next ones run in the background: see `FailedConnects`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._attempt: Future[T] | None = None
        self._failures = FailedConnects()

    def connect(self, connect: Callable[[], T], timeout: float = 0.0) -> T:
        """Return the result of `connect`, or that of the attempt in progress.

        `connect` has to store its connection: it may return when no thread waits any more. `timeout` is the least time
        in seconds for which attempts must have failed, before this call fails fast.
        """
        own = Future[T]()
        with self._lock:
            if self._attempt is None or self._attempt.done():
                self._attempt = own
                self._failures.on_attempt(time.monotonic())
            attempt = self._attempt
            wait_s = self._failures.wait_s(timeout, time.monotonic())
            error = self._failures.error()
        if attempt is own:
            run = partial(self._run, own, connect)
            if wait_s == math.inf or not start_thread(run, "gimmal-connect"):
                run()
        if wait_s < math.inf and not wait([attempt], wait_s).done:
            raise error
        return attempt.result()

    def _run(self, attempt: Future[T], connect: Callable[[], T]) -> None:
        try:
            connection = connect()
        except Exception as error:  # noqa: BLE001 - the threads that wait raise it
            with self._lock:
                self._failures.on_end(error, time.monotonic())
                attempt.set_exception(error)
        except BaseException:
            attempt.set_exception(NoRoute("cannot connect: interrupted; retry"))
            raise
        else:
            with self._lock:
                self._failures.on_end(None, time.monotonic())
                attempt.set_result(connection)
