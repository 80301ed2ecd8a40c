"""Clocks of a simulated machine, with their own rate and origin.

`seconds` is monotonic, like CLOCK_BOOTTIME; its rate is off by at most 2 %. The wall clock may jump to any time.
"""

from math import inf
from typing import Final, NamedTuple

from gimmal.types import Instant

DRIFT_MAX: Final = 0.02
EPOCH_MS: Final = 1_700_000_000_000


class _Run(NamedTuple):
    """A span of virtual time in which a clock advances at one rate."""

    start: float
    end: float
    rate: float


class HostClock:
    """Converts virtual time to the readings of a machine's clocks, and back."""

    __slots__ = ("_origin_s", "_rate", "_read_at", "_runs", "_since", "_wall_ms")

    def __init__(self, origin_s: float, wall_offset_ms: int, rate: float) -> None:
        self._since = 0.0
        self._read_at = 0.0  # the latest virtual time of a reading; during a slow write, it is still in the future
        self._origin_s = origin_s
        self._rate = rate
        self._runs = [_Run(0.0, inf, rate)]
        self._wall_ms = EPOCH_MS + wall_offset_ms - int(origin_s * 1000)

    def seconds(self, time: float) -> float:
        return self._origin_s + (time - self._since) * self._rate

    def instant(self, time: float, not_before_s: float) -> Instant:
        """Read both clocks. A timer set for `not_before_s` never reads an earlier time because of rounding."""
        if time > self._read_at:
            self._read_at = time
        seconds = self._origin_s + (time - self._since) * self._rate
        if seconds < not_before_s:
            seconds = not_before_s
        return Instant(seconds, self._wall_ms + int(seconds * 1000))

    def time_of(self, seconds: float) -> float:
        """Return the virtual time at which the clock reads `seconds` at its current rate."""
        return self._since + (seconds - self._origin_s) / self._rate

    def set_rate(self, time: float, rate: float) -> None:
        """Change the rate from a time on, but not before the latest reading, because that reading must stay true."""
        time = max(time, self._read_at)
        self._origin_s = self.seconds(time)
        self._since = time
        self._rate = rate
        self._runs = [*self._runs_before(time), _Run(time, inf, rate)]

    def lose(self, seconds: float) -> None:
        """Set both clocks back by so many of their own seconds."""
        self._origin_s -= seconds

    def stand_still(self, start: float, now: float) -> float:
        """Set both clocks back to their readings at `start`. No process may have read them since.

        Return the virtual time that they lose by this. A span in which they have already stood still is not lost again.
        """
        spans = [(max(0.0, min(run.end, now) - max(run.start, start)), run.rate) for run in self._runs]
        self.lose(sum(seconds * rate for seconds, rate in spans))
        self._runs = [*self._runs_before(start), _Run(now, inf, self._rate)]
        return round(sum(seconds for seconds, _ in spans), 9)  # 3 s must not become 2,999 ms

    def _runs_before(self, time: float) -> list[_Run]:
        return [run._replace(end=min(run.end, time)) for run in self._runs if run.start < time]

    def shift_wall(self, delta_ms: int) -> None:
        self._wall_ms += delta_ms
