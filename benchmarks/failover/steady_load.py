"""Starts writes at a fixed rate. A client that waited for each reply would hide most of a stall."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from statistics import median
from typing import NamedTuple

RATE = 50
KEYS = 120


class Write(NamedTuple):
    """A write: its number, its start in seconds since the first one, and its duration; infinity if it failed."""

    number: int
    at_s: float
    took_s: float


async def write_steadily(write: Callable[[int], Awaitable[object]], seconds: float) -> list[Write]:
    """Call `write` with ascending numbers, and return when all calls have ended."""
    began_at = time.monotonic()

    async def timed(number: int) -> Write:
        at = time.monotonic()
        try:
            await write(number)
        except Exception:  # noqa: BLE001 - each client has errors of its own
            return Write(number, at - began_at, math.inf)
        return Write(number, at - began_at, time.monotonic() - at)

    tasks = []
    for number in range(int(seconds * RATE)):
        await asyncio.sleep(began_at + number / RATE - time.monotonic())
        tasks.append(asyncio.create_task(timed(number)))
    return await asyncio.gather(*tasks)


def median_ms(writes: Iterable[Write]) -> float:
    """Return the median duration."""
    return 1000 * median(write.took_s for write in writes)
