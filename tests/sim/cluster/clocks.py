"""Clocks of a simulated machine, with their own rate and origin.

`seconds` is monotonic, like CLOCK_BOOTTIME; its rate is off by at most 2 %. The wall clock may jump to any time.
"""

from typing import Final

from gimmal.types import Instant

DRIFT_MAX: Final = 0.02
EPOCH_MS: Final = 1_700_000_000_000


class HostClock:
    """Converts virtual time to the readings of a machine's clocks, and back."""

    __slots__ = ("_origin_s", "_rate", "_since", "_wall_ms")

    def __init__(self, origin_s: float, wall_offset_ms: int, rate: float) -> None:
        self._since = 0.0
        self._origin_s = origin_s
        self._rate = rate
        self._wall_ms = EPOCH_MS + wall_offset_ms - int(origin_s * 1000)

    def seconds(self, time: float) -> float:
        return self._origin_s + (time - self._since) * self._rate

    def instant(self, time: float, not_before_s: float) -> Instant:
        """Read both clocks. A timer set for `not_before_s` never reads an earlier time because of rounding."""
        seconds = self._origin_s + (time - self._since) * self._rate
        if seconds < not_before_s:
            seconds = not_before_s
        return Instant(seconds, self._wall_ms + int(seconds * 1000))

    def time_of(self, seconds: float) -> float:
        """Return the virtual time at which the clock reads `seconds` at its current rate."""
        return self._since + (seconds - self._origin_s) / self._rate

    def set_rate(self, time: float, rate: float) -> None:
        self._origin_s = self.seconds(time)
        self._since = time
        self._rate = rate

    def lose(self, seconds: float) -> None:
        """Set both clocks back, as if they had stood still for so long. No process may have read them meanwhile."""
        self._origin_s -= seconds * self._rate

    def shift_wall(self, delta_ms: int) -> None:
        self._wall_ms += delta_ms
