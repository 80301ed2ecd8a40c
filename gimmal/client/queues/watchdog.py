"""Notices handlers that run for too long, in the consumers for threads and for asyncio.

The watchdog is a thread in both, because a handler that hangs may block the event loop. It wakes only when the oldest
attempt reaches the limit, so a handler that returns in time costs no timer. Times are monotonic seconds.
"""

import logging
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from gimmal.client.deliveries import Message
from gimmal.client.queues import settle
from gimmal.client.queues.consumer_core import ConsumerOptions
from gimmal.client.queues.feed import receipt_in
from gimmal.client.queues.shards import QueueShards
from gimmal.store.queues import commands as wire

if TYPE_CHECKING:
    import asyncio

logger = logging.getLogger("gimmal.client")

CANCELLED_WITHIN_S: Final = 1.0
"""How long a consumer waits for a coroutine that it has cancelled."""
_WARN_AFTER_S: Final = 600.0
_NACKED_WITHIN_S: Final = 5.0
_POLL_S: Final = 0.02


class Attempt:
    """One call of a handler. With asyncio, `task` is its worker, and `call` is set while it runs in another thread."""

    __slots__ = ("call", "has_returned", "is_overdue", "message", "started_at", "task", "thread")

    def __init__(self, message: Message, task: "asyncio.Task[None] | None") -> None:
        self.message = message
        self.task = task
        self.call: asyncio.Future[Any] | None = None
        self.thread = threading.get_ident()
        self.started_at = time.monotonic()
        self.is_overdue = False
        self.has_returned = False  # only set once it is overdue

    @property
    def coroutine(self) -> Any:
        """The coroutine in which the handler runs; None if it has a thread for itself."""
        return None if self.task is None or self.call is not None else self.task.get_coro()

    def stack(self) -> str:
        """Return where the handler is now, in the format of a traceback."""
        awaited = self.coroutine
        if awaited is None or awaited.cr_running:
            frame = sys._current_frames().get(self.thread)
            return "" if frame is None else "".join(traceback.format_stack(frame))
        frames = []
        while (frame := getattr(awaited, "cr_frame", None)) is not None:  # `Task.get_stack` has only the outermost
            frames.append((frame, frame.f_lineno))
            awaited = awaited.cr_await
        return "".join(traceback.StackSummary.extract(frames).format())


class Watchdog:
    """The running attempts of one consumer.

    At the `time_limit` it calls `interrupt`, in its own thread. The consumer then settles the message with `nack`.
    Without a limit, it only logs a warning.
    """

    def __init__(self, shards: QueueShards, options: ConsumerOptions, interrupt: Callable[[Attempt], None]) -> None:
        self._shards = shards
        self._has_limit = options.time_limit_s is not None
        self._limit_s = options.time_limit_s or _WARN_AFTER_S
        self._on_time_limit = options.on_time_limit
        self._interrupt = interrupt
        self._lock = threading.Lock()  # an attempt either ends in time or is interrupted
        self._attempts: dict[Attempt, None] = {}  # oldest first
        self._is_closed = threading.Event()
        reason = f"the handler exceeded its time limit of {self._limit_s:g} s"
        self.nack: settle.Settlement = wire.NACK, (True, None), reason.encode()

    def start(self) -> None:
        """Start the thread. Raises RuntimeError if the system has too many."""
        if self._limit_s < math.inf:
            threading.Thread(target=self._watch, name=f"gimmal-watchdog-{self._shards.name}", daemon=True).start()

    def close(self) -> None:
        """Let the thread exit."""
        self._is_closed.set()

    def begin(self, message: Message, task: "asyncio.Task[None] | None" = None) -> Attempt:
        """Watch the handler that the current thread or task is about to call."""
        if self._has_limit:
            settle.HANDLED.set(message._receipt)
        attempt = Attempt(message, task)
        self._attempts[attempt] = None
        return attempt

    def end(self, attempt: Attempt) -> bool:
        """Stop watching a handler. Return False if it was interrupted, so that its outcome does not count."""
        with self._lock:
            self._attempts.pop(attempt, None)
            return not attempt.is_overdue

    def _watch(self) -> None:
        while not self._is_closed.wait(min(self.check(time.monotonic()), threading.TIMEOUT_MAX)):
            pass

    def check(self, now: float) -> float:
        """Act on the attempts that have reached the limit, and return the seconds until the next one can."""
        with self._lock:
            for attempt in self._attempts.copy():  # `begin` takes no lock
                left_s = attempt.started_at + self._limit_s - now
                if left_s > 0:
                    return left_s
                del self._attempts[attempt]
                if self._has_limit:
                    self._fail(attempt)
                else:
                    self._log(logging.WARNING, attempt, "has no time_limit, and is still running after")
        return self._limit_s

    def _fail(self, attempt: Attempt) -> None:
        attempt.is_overdue = True
        settle.revoke(receipt_in(attempt.message))
        self._log(logging.ERROR, attempt, "exceeded its time limit of")
        grace_s = 0.0 if attempt.coroutine is None else CANCELLED_WITHIN_S
        self._interrupt(attempt)
        if self._on_time_limit is not None:  # it may wait for other handlers, whose limits must still apply
            arguments = self._on_time_limit, attempt, grace_s
            threading.Thread(target=self._report, args=arguments, name="gimmal-time-limit", daemon=True).start()

    def _log(self, level: int, attempt: Attempt, event: str) -> None:
        """Log an event with the handler's stack as `stack_info`: in the text, its line breaks would be escaped."""
        if logger.isEnabledFor(level):
            text = "consumer of queue %r: message %s, attempt %d: handler %s %g s"
            arguments = self._shards.name, attempt.message.id, attempt.message.attempts, event, self._limit_s
            stack = f"Stack (most recent call last):\n{attempt.stack().rstrip()}"
            logger.handle(logger.makeRecord(logger.name, level, __file__, 0, text, arguments, None, sinfo=stack))

    def _report(self, on_time_limit: Callable[[Message], object], attempt: Attempt, grace_s: float) -> None:
        """Call `on_time_limit` unless the handler stops. It may exit the process, so wait for the nack first."""
        give_up_at = time.monotonic() + _NACKED_WITHIN_S
        time.sleep(grace_s)
        while self._shards.deliveries.unsettled([receipt_in(attempt.message)]) and time.monotonic() < give_up_at:
            time.sleep(_POLL_S)
        if not attempt.has_returned:
            try:
                on_time_limit(attempt.message)
            except Exception:
                logger.exception("consumer of queue %r: on_time_limit failed", self._shards.name)
