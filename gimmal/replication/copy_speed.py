"""Limits the bandwidth that a node uses to move replicas, and measures how fast replicas arrive."""

from math import inf
from typing import Final

_BURST_S: Final = 0.05  # timers fire late, so a sender may make up for this much unused time


class CopyRate:
    """Limits the bandwidth of replica moves to the setting `copy_rate`, in bytes per second.

    The next snapshot chunk may be sent at `ready_at_s`.
    """

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self.ready_at_s = -inf

    def on_sent(self, size_bytes: int, now_s: float) -> None:
        """Record that a snapshot chunk was sent, and postpone `ready_at_s` according to its size."""
        self.ready_at_s = max(self.ready_at_s, now_s - _BURST_S) + size_bytes / self._bytes_per_s


# The shortest and the longest period over which `CopyMeter` averages the speed.
_WINDOW_S_MIN: Final = 0.5
_WINDOW_S_MAX: Final = 20.0
_RESET_AFTER_IDLE_S: Final = 5.0  # a longer gap between two chunks begins a new period


class CopyMeter:
    """Measures how fast a node receives replicas, for the estimates of `gimmal status` and `gimmal doctor`.

    `bytes_per_s` says how fast the arriving replicas grow in memory. It is an average that includes the sender's pauses
    between chunks. It is 0 until a transfer has lasted for `_WINDOW_S_MIN`, and keeps its last value when the transfer
    ends.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self._received_at_s = -inf
        self._window_bytes = 0
        self._window_s = 0.0

    def on_received(self, size_bytes: int, now_s: float) -> None:
        """Record that a snapshot chunk has arrived, and has added `size_bytes` of memory."""
        took_s, self._received_at_s = now_s - self._received_at_s, now_s
        if took_s > _RESET_AFTER_IDLE_S:
            self._window_bytes, self._window_s = 0, 0.0
            return
        self._window_bytes += size_bytes
        self._window_s += took_s
        if self._window_s >= _WINDOW_S_MIN:
            self.bytes_per_s = int(self._window_bytes / self._window_s)
        if self._window_s >= _WINDOW_S_MAX:  # so that the result follows a change of the load
            self._window_bytes, self._window_s = self._window_bytes // 2, self._window_s / 2
