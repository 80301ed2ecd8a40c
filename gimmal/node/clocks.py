"""Reads the monotonic clock and the wall clock once for each turn of a node's loop, so that lease checks are safe.

A turn has one time for all its decisions, such as "is the lease valid?" and "when did this heartbeat arrive?". The
clocks are read after the socket was drained and before any message is processed. With an earlier reading, a process
that was suspended in between would answer a read under a lease that had expired when the read was sent.

`seconds` includes the time in which the machine is suspended. Otherwise a node that wakes up would use an expired
lease.
"""

from collections.abc import Callable
from typing import Final, TypeVar

from gimmal.system.calls import CLOCK_WITH_SLEEP
from gimmal.system.posix import time
from gimmal.types import Instant, instant

CLOCK: Final = CLOCK_WITH_SLEEP

_Frames = TypeVar("_Frames")


def read_clocks() -> Instant:
    """Return both clocks of this machine."""
    return instant(time.clock_gettime(CLOCK), time.time_ns() // 1_000_000)


def drained(
    receive: Callable[[], tuple[_Frames, bool]], clocks: Callable[[], Instant]
) -> tuple[_Frames, bool, Instant]:
    """Return the frames of a socket, whether it has more, and the time of the turn that processes them."""
    received, has_more = receive()
    return received, has_more, clocks()
