"""A thread that watches the memory of a node, and triggers the search for flooding connections when it has grown.

To check all connections at short intervals would take too much CPU time. A connection that has not made the process
grow does no harm. Reasons: `docs/internals/decisions.md#floods`.
"""

import threading
import time
from collections.abc import Callable
from typing import Final

from gimmal.system.calls import wait_for_cpu_time

GROWTH_BYTES: Final = 4 * 1024 * 1024
FLOOD_BYTES: Final = 16 * 1024 * 1024
"""Growth that ends a pause early. A fast network would deliver over 100 MB in a whole one."""

_EVERY_S: Final = 0.01
_EVERY_CPU_S: Final = 0.004
"""Memory grows only while the process runs. So the thread also waits for this much CPU time, and sleeps at rest."""

_PAUSE_FACTOR: Final = 3
"""With many connections a call takes long. The pause after it leaves three quarters of the time to the event loop."""


class MemoryWatch:
    """Calls `on_grown` when the resident memory is `GROWTH_BYTES` above its lowest value since the last call."""

    def __init__(self, resident_bytes: Callable[[], int], on_grown: Callable[[], None]) -> None:
        self._on_grown = on_grown
        self._resident_bytes = resident_bytes
        self._is_closed = False
        self._checking = threading.Lock()
        threading.Thread(target=self._run, name="gimmal-memory-watch", daemon=True).start()

    def _run(self) -> None:
        lowest_bytes, pause_s = 0, 0.0
        while True:
            due_cpu_s = time.process_time() + _EVERY_CPU_S
            time.sleep(_EVERY_S)  # takes a third less CPU time than to wait for an event
            if pause_s <= 0:  # a pause may have postponed a call
                wait_for_cpu_time(due_cpu_s)
            with self._checking:
                if self._is_closed:
                    return
                resident_bytes = self._resident_bytes()
                lowest_bytes, pause_s = min(lowest_bytes, resident_bytes), pause_s - _EVERY_S
                if resident_bytes >= lowest_bytes + (FLOOD_BYTES if pause_s > 0 else GROWTH_BYTES):
                    lowest_bytes, began_s = resident_bytes, time.thread_time()
                    self._on_grown()
                    pause_s = _PAUSE_FACTOR * (time.thread_time() - began_s)

    def close(self) -> None:
        """Call neither function again. The thread cannot be woken, and exits when its sleep ends."""
        self._is_closed = True
        with self._checking:  # wait for a check that has begun
            pass
