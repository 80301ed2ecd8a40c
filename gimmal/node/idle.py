"""Lets the regular chores of a node run less often while it is idle. At rest, waking up takes most of its CPU time."""

from time import process_time
from typing import Final

_IDLE_CPU_SHARE: Final = 0.05
_IDLE_FACTOR: Final = 5


class ChoreInterval:
    """The interval of a chore that only work makes necessary: `busy_s` seconds, or longer after an idle interval.

    Work that begins in a long interval waits for its end once. So no timeout and no limit may depend on the chore.
    """

    def __init__(self, busy_s: float) -> None:
        self._busy_s = busy_s
        self._last_s = 0.0
        self._cpu_s = 0.0

    def next_s(self) -> float:
        """Return the seconds until the next run. Call it once in each run."""
        cpu_before_s, self._cpu_s = self._cpu_s, process_time()
        is_idle = self._cpu_s - cpu_before_s < _IDLE_CPU_SHARE * self._last_s
        self._last_s = self._busy_s * (_IDLE_FACTOR if is_idle else 1)
        return self._last_s
