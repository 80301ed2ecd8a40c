"""What the soak test measures over time, and when that counts as growth.

The first quarter of a run is left out, because buffers and caches fill. The *first* value of a curve is that of the
second quarter, and the *last* value that of the last quarter. Each is a quantile, so that no single sample decides.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

_TENTHS = 10
SLOWER_MAX = 2.0


@dataclass
class Curve:
    """Samples at equal distances. `allowance` is the growth that means no leak, such as that of fragmentation."""

    name: str
    unit: str
    allowance: float = 0.0
    quantile: float = 0.5
    samples: list[float] = field(default_factory=list)

    def _value(self, part: int, parts: int) -> float:
        count = len(self.samples)
        start = part * count // parts
        samples = sorted(self.samples[start : max(start + 1, (part + 1) * count // parts)])
        return samples[min(int(self.quantile * len(samples)), len(samples) - 1)]

    @property
    def first(self) -> float:
        return self._value(1, 4)

    @property
    def last(self) -> float:
        return self._value(3, 4)

    def has_grown(self) -> bool:
        return self.last > self.first + self.allowance

    def is_slower(self, reference: "Curve") -> bool:
        """Return whether a latency has grown, and not only because the machine has become slower.

        `reference` is the latency of a node without load, measured at the same times.
        """
        slowdown_of_machine = max(1.0, reference.last / reference.first)
        return self.last > SLOWER_MAX * slowdown_of_machine * self.first

    def text(self) -> str:
        tenths = " ".join(f"{self._value(part, _TENTHS):.1f}" for part in range(_TENTHS))
        return f"{self.name:<28}{self.unit:<5}{self.first:>8.1f}{self.last:>8.1f}   {tenths}"


def table_of(curves: Sequence[Curve]) -> str:
    heading = f"{'curve':<33}{'first':>8}{'last':>8}   each tenth of the run"
    return "\n".join([heading, *(curve.text() for curve in curves)])
