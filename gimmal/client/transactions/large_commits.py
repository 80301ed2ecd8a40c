"""Limits how many large commits on several partitions one client sends at a time.

Advisory locks do not limit them, because those only order transactions that share a key. Without a limit, a node would
decode all their PREPAREs, and each resend of them, while the first ones hold their locks and run out of time.

Commits of about the same size share a semaphore. They queue at a lock, so that only the first one waits for a slot.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Final

from gimmal.client.per_process import PerProcess
from gimmal.errors import OperationTimeout

if TYPE_CHECKING:
    import asyncio

_LARGE_STEPS_MIN: Final = 32
_STEPS_AT_ONCE: Final = 4_096

_WAITS_FOR_SHARE: Final = 0.8  # of its timeout; a commit needs the rest

_STUCK_AFTER_S: Final = 2.0
"""If no slot becomes free for this long, the next commit takes one over: the others may wait for a failed node."""

_TIMED_OUT: Final = "transaction: not sent, because it has waited for other large transactions of this client; retry"


def _slot_count(step_count: int) -> int:
    return max(1, _STEPS_AT_ONCE >> step_count.bit_length())


@contextmanager
def _holding(release: Callable[[], None], timeout: float, started_at: float) -> Iterator[float]:
    try:
        yield timeout - min(time.monotonic() - started_at, _WAITS_FOR_SHARE * timeout)
    finally:
        with suppress(ValueError):  # a slot that was taken over is released twice
            release()


class AsyncLargeCommits:
    """The slots of a client for asyncio."""

    def __init__(self) -> None:
        self._queues: dict[int, tuple[asyncio.Lock, asyncio.BoundedSemaphore]] = {}

    async def slot(self, step_count: int, timeout: float) -> AbstractContextManager[float]:
        """Wait until a commit may start. Return the block for it, which gives the seconds left of its timeout."""
        import asyncio  # noqa: PLC0415 - an application with threads starts faster without it

        if step_count < _LARGE_STEPS_MIN:
            return nullcontext(timeout)
        count, started_at = _slot_count(step_count), time.monotonic()
        queue, slots = self._queues.setdefault(count, (asyncio.Lock(), asyncio.BoundedSemaphore(count)))
        if not (queue.locked() or slots.locked()):
            await slots.acquire()
            return _holding(slots.release, timeout, started_at)
        try:
            async with asyncio.timeout(_WAITS_FOR_SHARE * timeout), queue:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_STUCK_AFTER_S):
                        await slots.acquire()
        except TimeoutError:
            raise OperationTimeout(_TIMED_OUT, maybe_applied=False) from None
        return _holding(slots.release, timeout, started_at)


class LargeCommits:
    """The slots of a client for threads."""

    def __init__(self) -> None:
        self._queues: PerProcess[dict[int, tuple[threading.Lock, threading.BoundedSemaphore]]] = PerProcess(dict)

    def slot(self, step_count: int, timeout: float) -> AbstractContextManager[float]:
        """As `AsyncLargeCommits.slot`."""
        if step_count < _LARGE_STEPS_MIN:
            return nullcontext(timeout)
        count, started_at = _slot_count(step_count), time.monotonic()
        queue, slots = self._queues.get().setdefault(count, (threading.Lock(), threading.BoundedSemaphore(count)))
        if queue.acquire(timeout=_WAITS_FOR_SHARE * timeout):
            try:
                left_s = started_at + _WAITS_FOR_SHARE * timeout - time.monotonic()
                if slots.acquire(timeout=min(left_s, _STUCK_AFTER_S)) or left_s > _STUCK_AFTER_S:
                    return _holding(slots.release, timeout, started_at)
            finally:
                queue.release()
        raise OperationTimeout(_TIMED_OUT, maybe_applied=False)
