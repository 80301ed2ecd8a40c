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
from contextlib import suppress
from functools import partial
from itertools import dropwhile
from typing import TYPE_CHECKING, Any, Final

from gimmal.client.deliveries import Message
from gimmal.client.net.resolver import start_thread
from gimmal.client.queues import settle
from gimmal.client.queues.consumer_core import ConsumerOptions
from gimmal.client.queues.feed import receipt_in
from gimmal.client.queues.outcomes import OutcomeLog, is_of_gimmal
from gimmal.client.queues.shards import QueueShards
from gimmal.errors import StaleLease

if TYPE_CHECKING:
    import asyncio

logger = logging.getLogger("gimmal.client")

CANCELLED_WITHIN_S: Final = 1.0
"""How long a consumer waits for a coroutine that it has cancelled."""
_WARN_AFTER_S: Final = 600.0
_NACKED_WITHIN_S: Final = 5.0
_POLL_S: Final = 0.02
_BLOCKED_FROM_S: Final = 0.1  # asyncio, too, calls a step slow from here on


class Attempt:
    """One call of a handler. With asyncio, `task` is its worker, and `call` is set while it runs in another thread."""

    __slots__ = (
        "call",
        "has_returned",
        "is_overdue",
        "is_tentative",
        "message",
        "started_at",
        "task",
        "thread",
        "was_starved",
    )

    def __init__(self, message: Message, task: "asyncio.Task[None] | None") -> None:
        self.message = message
        self.task = task
        self.call: asyncio.Future[Any] | None = None
        self.thread = threading.get_ident()
        self.started_at = time.monotonic()
        self.is_overdue = False
        self.is_tentative = False  # it sees writes that may never commit, so its time limit counts no failure
        self.was_starved = False
        self.has_returned = False  # only set once it is overdue

    @property
    def coroutine(self) -> Any:
        """The coroutine in which the handler runs; None if it has a thread for itself."""
        return None if self.task is None or self.call is not None else self.task.get_coro()

    def is_starved(self) -> bool:
        """Return whether the event loop is running code other than the handler and the tasks that it has created.

        The context of the current callback tells. Python 3.11 shows it to another thread only on the stack.
        """
        frame = None if self.coroutine is None else sys._current_frames().get(self.thread)
        while frame is not None and frame.f_code.co_qualname != "Handle._run":
            frame = frame.f_back
        context = None if frame is None else getattr(frame.f_locals.get("self"), "_context", None)
        return context is not None and context.get(settle.HANDLED) != self.message._receipt

    def stack(self) -> str:
        """Return where the handler is now, as a traceback from the application's first frame on."""
        awaited, frames = self.coroutine, []
        if awaited is not None and not awaited.cr_running:
            while (frame := getattr(awaited, "cr_frame", None)) is not None:  # `Task.get_stack` has only the outermost
                frames.append((frame, frame.f_lineno))
                awaited = awaited.cr_await
        elif (frame := sys._current_frames().get(self.thread)) is not None:
            frames = list(traceback.walk_stack(frame))[::-1]
        below_thread = dropwhile(lambda entry: not is_of_gimmal(entry[0]), frames)
        summary = traceback.StackSummary.extract(dropwhile(lambda entry: is_of_gimmal(entry[0]), below_thread))
        return "Stack (most recent call last):\n" + "".join(summary.format()).rstrip()


class Watchdog:
    """The running attempts of one consumer.

    At the `time_limit` it calls `interrupt`, in its own thread. The consumer then settles the message with `nack`.
    Without a limit, it only logs a warning.

    A coroutine cannot finish while other code blocks its event loop. So its limit then starts again when the loop runs,
    but only once, because a handler that hangs has to end also in a loop that is often blocked.
    """

    def __init__(self, shards: QueueShards, options: ConsumerOptions, interrupt: Callable[[Attempt], None]) -> None:
        self._shards = shards
        self._outcomes = OutcomeLog(shards, options.job)
        self._has_limit = options.time_limit_s is not None
        self._limit_s = options.time_limit_s or _WARN_AFTER_S
        self._on_time_limit = options.on_time_limit
        self._interrupt = interrupt
        self._lock = threading.Lock()  # an attempt either ends in time or is interrupted
        self._attempts: dict[Attempt, None] = {}  # oldest first
        self._starved: set[Attempt] = set()  # at their limit, and waiting for the event loop
        self._unreported: list[Callable[[], None]] = []  # calls of `_report` that still need a thread
        self._is_closed = threading.Event()
        reason = f"the handler exceeded its time limit of {self._limit_s:g} s"
        self.nack = settle.nack_settlement(reason.encode())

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

    def restart(self, attempt: Attempt) -> None:
        """Give a handler its whole time limit again, also after `end`. Raises StaleLease if it was interrupted."""
        with self._lock:
            if attempt.is_overdue:
                raise StaleLease(f"the handler of message {attempt.message.id!r} has exceeded its time limit")
            self._attempts.pop(attempt, None)
            self._restart(attempt)

    def _watch(self) -> None:
        while not self._is_closed.wait(min(self.check(time.monotonic()), threading.TIMEOUT_MAX)):
            pass

    def check(self, now: float) -> float:
        """Act on the attempts that have reached the limit, and return the seconds until the next check."""
        left_s = self._check_attempts(now)
        if self._unreported:
            with self._lock:
                self._unreported = [one for one in self._unreported if not start_thread(one, "gimmal-time-limit")]
        return min(left_s, _POLL_S) if self._unreported else left_s

    def _check_attempts(self, now: float) -> float:
        with self._lock:
            for attempt in self._attempts.copy():  # `begin` takes no lock
                left_s = attempt.started_at + self._limit_s - now
                if left_s > 0:
                    return left_s
                del self._attempts[attempt]
                if not self._has_limit:
                    self._warn(attempt, "has no time_limit, and is still running after")
                elif attempt.task is not None and not attempt.was_starved and attempt.is_starved():
                    attempt.was_starved = True
                    self._starved.add(attempt)
                    self._restart(attempt)
                    with suppress(RuntimeError):  # the event loop is closed
                        attempt.task.get_loop().call_soon_threadsafe(self._resume, attempt, time.monotonic())
                elif attempt in self._starved and attempt.is_starved():
                    self._restart(attempt)
                else:
                    self._fail(attempt)
        return self._limit_s

    def _restart(self, attempt: Attempt) -> None:
        attempt.started_at = time.monotonic()
        self._attempts[attempt] = None

    def _resume(self, attempt: Attempt, starved_at: float) -> None:
        """Decide in the event loop whether it was blocked, or has only been busy at the limit of an attempt."""
        with self._lock:
            self._starved.discard(attempt)
            if attempt not in self._attempts:  # it has ended or failed meanwhile
                return
            del self._attempts[attempt]
            if time.monotonic() - starved_at < _BLOCKED_FROM_S:
                self._fail(attempt)
            else:
                self._warn(attempt, "was delayed by a blocked event loop, and gets another")
                self._restart(attempt)

    def _fail(self, attempt: Attempt) -> None:
        attempt.is_overdue = True
        if attempt.is_tentative:
            self._warn(attempt, "is given up without a failure, because its second run exceeded the time limit of")
        else:
            settle.revoke(receipt_in(attempt.message))
            cause = f"exceeded its time limit of {self._limit_s:g} s"
            self._outcomes.failed(attempt.message, cause, stack=attempt.stack())
        grace_s = 0.0 if attempt.coroutine is None else CANCELLED_WITHIN_S
        self._interrupt(attempt)
        if self._on_time_limit is not None:  # it may wait for other handlers, whose limits must still apply
            report = partial(self._report, self._on_time_limit, attempt, grace_s)
            if not start_thread(report, "gimmal-time-limit"):
                self._unreported.append(report)

    def _warn(self, attempt: Attempt, event: str) -> None:
        cause = f"{event} {self._limit_s:g} s"
        self._outcomes.log(logging.WARNING, attempt.message, "is running", cause, stack=attempt.stack())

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
