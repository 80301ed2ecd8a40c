"""Limits how many large commits on several partitions one client sends at a time.

They need not share a key, so no reservation orders them. Without a limit, a node would decode all their PREPAREs, and
each resend of them, while the first ones hold their locks and run out of time.
"""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Final

from gimmal.client.per_process import PerProcess

_LARGE_STEPS_MIN: Final = 32
_STEPS_AT_ONCE: Final = 4_096

_WAITS_FOR_SHARE: Final = 2 / 3
"""After this part of its timeout a commit starts anyway, because those before it may wait for a failed node."""


def _slot_count(step_count: int) -> int:
    """Return how many commits of about this size may be under way. They share one semaphore."""
    return max(1, _STEPS_AT_ONCE >> step_count.bit_length())


class AsyncLargeCommits:
    """The semaphores of a client for asyncio."""

    def __init__(self) -> None:
        self._semaphores: dict[int, asyncio.Semaphore] = {}

    @asynccontextmanager
    async def slot(self, step_count: int, timeout: float) -> AsyncIterator[float]:
        """Wait until a commit may start, and return the seconds that are left of its timeout."""
        if step_count < _LARGE_STEPS_MIN:
            yield timeout
            return
        count, started_at, is_acquired = _slot_count(step_count), time.monotonic(), False
        semaphore = self._semaphores.setdefault(count, asyncio.Semaphore(count))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_WAITS_FOR_SHARE * timeout) if semaphore.locked() else nullcontext():
                    is_acquired = await semaphore.acquire()
            yield timeout - min(time.monotonic() - started_at, _WAITS_FOR_SHARE * timeout)
        finally:
            if is_acquired:
                semaphore.release()


class LargeCommits:
    """The semaphores of a client for threads."""

    def __init__(self) -> None:
        self._semaphores: PerProcess[dict[int, threading.Semaphore]] = PerProcess(dict)

    @contextmanager
    def slot(self, step_count: int, timeout: float) -> Iterator[float]:
        """As `AsyncLargeCommits.slot`."""
        if step_count < _LARGE_STEPS_MIN:
            yield timeout
            return
        count, started_at, is_acquired = _slot_count(step_count), time.monotonic(), False
        semaphore = self._semaphores.get().setdefault(count, threading.Semaphore(count))
        try:
            is_acquired = semaphore.acquire(timeout=_WAITS_FOR_SHARE * timeout)
            yield timeout - min(time.monotonic() - started_at, _WAITS_FOR_SHARE * timeout)
        finally:
            if is_acquired:
                semaphore.release()
