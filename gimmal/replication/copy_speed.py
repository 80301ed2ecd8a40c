"""Limits the bandwidth that a node uses to move replicas, and measures how fast replicas arrive."""

from math import inf
from typing import Final

_CATCH_UP_S: Final = 0.05  # timers are late, so a sender may make up for this much time that `copy_rate` has allowed


class CopyRate:
    """Applies the setting `copy_rate`, in bytes per second. The next chunk of a move may be sent at `ready_at_s`."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self.ready_at_s = -inf

    def on_sent(self, size_bytes: int, now_s: float) -> None:
        """Record a new chunk of a move."""
        self.ready_at_s = max(self.ready_at_s, now_s - _CATCH_UP_S) + size_bytes / self._bytes_per_s


_MEASURED_S_MIN: Final = 0.5
_MEASURED_S_MAX: Final = 20.0
_PAUSE_S: Final = 5.0


class CopyMeter:
    """Measures how fast a node receives replicas, for the estimates of `gimmal status` and `gimmal doctor`.

    `bytes_per_s` counts their memory, and includes the rests. It stays after the copying has ended, and is 0 until
    some copying has lasted for `_MEASURED_S_MIN`.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self._received_at_s = -inf
        self._size_bytes = 0
        self._measured_s = 0.0

    def on_received(self, size_bytes: int, now_s: float) -> None:
        """Record a chunk that has added so much memory."""
        took_s, self._received_at_s = now_s - self._received_at_s, now_s
        if took_s > _PAUSE_S:
            self._size_bytes, self._measured_s = 0, 0.0
            return
        self._size_bytes += size_bytes
        self._measured_s += took_s
        if self._measured_s >= _MEASURED_S_MIN:
            self.bytes_per_s = int(self._size_bytes / self._measured_s)
        if self._measured_s >= _MEASURED_S_MAX:  # so that the result follows a change of the load
            self._size_bytes, self._measured_s = self._size_bytes // 2, self._measured_s / 2
