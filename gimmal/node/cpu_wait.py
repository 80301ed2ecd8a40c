"""Measures how long a node's event loop waits for a core. To its peers, that looks like a slow network."""

from collections import deque
from typing import Final

from gimmal.types import NodeStatus

_SAMPLES: Final = 11  # one each second


class CpuWait:
    """The waits of the last ten seconds."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, float, int]](maxlen=_SAMPLES)

    def add(self, now_s: float, waited_s: float, runs: int) -> None:
        """Record how long the loop has waited since its start, and how often it has got a core."""
        self._samples.append((now_s, waited_s, runs))

    def status(self) -> NodeStatus:
        """Return the share of the time spent waiting, and the mean wait; nothing without two samples."""
        if len(self._samples) < 2:
            return {}
        passed_s, waited_s, runs = (
            last - first for first, last in zip(self._samples[0], self._samples[-1], strict=True)
        )
        percent = min(100, round(100 * waited_s / passed_s))
        return {"cpu_wait_percent": percent, "cpu_wait_us": round(1e6 * waited_s / max(1, runs))}
