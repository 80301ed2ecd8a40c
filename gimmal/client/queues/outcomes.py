"""The log line for each outcome of an attempt: which message, what becomes of it, which attempt, and why.

    job bill 0-17 is dead: attempt 2 of 2 raised KeyError

Only failed attempts count towards a message's limit of attempts, and the log numbers them in the same way. For example,
if attempt 1 ends with a transaction conflict, which is not a failure, the next one is attempt 1 again.
"""

import logging
import time
from types import FrameType

from gimmal.client.deliveries import Message
from gimmal.client.queues.feed import receipt_in
from gimmal.client.queues.settle import Cancelled, Reject, Retry
from gimmal.client.queues.shards import QueueShards
from gimmal.security.escaping import escape_record
from gimmal.store.queues.group import backoff_ms


def is_of_gimmal(frame: FrameType) -> bool:
    return getattr(frame.f_globals.get("__spec__"), "name", "").startswith("gimmal.")


class OutcomeLog:
    """Logs the attempts of one consumer. With the name of a `job`, the lines are the worker's."""

    def __init__(self, shards: QueueShards, job: str | None) -> None:
        self.completed_level = logging.DEBUG
        self._shards = shards
        self._logger = logging.getLogger("gimmal.worker" if job else "gimmal.client")
        self._subject = f"job {job}" if job else f"consumer of queue {shards.name!r}: message"

    def completed(self, message: Message, started_at: float) -> None:
        """Log an attempt that has begun at a monotonic time, and has succeeded."""
        if self._logger.isEnabledFor(self.completed_level):
            self.log(self.completed_level, message, "completed", f"took {time.monotonic() - started_at:.3f} s")

    def failed(
        self, message: Message, cause: str, error: BaseException | None = None, stack: str | None = None
    ) -> None:
        """Log an attempt that counts as a failure. This predicts the decision of `Shard.fail`."""
        settings, failures = self._shards.settings, message.retry_count + 1
        if isinstance(error, Reject) or failures >= settings.max_attempts:
            self.log(logging.ERROR, message, "is dead", cause, error, stack)
            return
        level = logging.ERROR
        delay_ms = backoff_ms(settings.backoff_ms, settings.backoff_max_ms, failures, receipt_in(message).number)
        if isinstance(error, Retry):  # the handler has expected it
            delay_ms = delay_ms if error._delay_ms is None else error._delay_ms
            level, error = logging.INFO, None
        self.log(level, message, f"is retrying in about {delay_ms / 1000:.1f} s", cause, error, stack)

    def left(self, message: Message, reason: BaseException | None) -> None:
        """Log an attempt that has neither completed nor failed. Without a reason, its worker stops."""
        if isinstance(reason, Cancelled):
            self.log(logging.INFO, message, "is cancelled", "commits nothing more")
        elif reason is None:
            self.log(logging.INFO, message, "continues in another worker", "has stopped at a checkpoint")
        else:
            self.log(logging.WARNING, message, "has lost its lease", f"ended with: {reason}")

    def log(
        self,
        level: int,
        message: Message,
        outcome: str,
        cause: str,
        error: BaseException | None = None,
        stack: str | None = None,
    ) -> None:
        """Log a line, with the traceback of an `error` from the application's first frame on, or with a `stack`."""
        if not self._logger.isEnabledFor(level):
            return
        exc_info = None
        if error is not None:
            trace = error.__traceback__
            while trace is not None and is_of_gimmal(trace.tb_frame):
                trace = trace.tb_next
            exc_info = type(error), error, trace
        text = f"{self._subject.replace('%', '%%')} %s %s: attempt %d of %d %s"  # Sentry groups by this template
        arguments = message.id, outcome, message.retry_count + 1, self._shards.settings.max_attempts, cause
        record = self._logger.makeRecord(self._logger.name, level, __file__, 0, text, arguments, exc_info, sinfo=stack)
        escape_record(record)
        self._logger.handle(record)
