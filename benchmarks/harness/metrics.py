"""The raw result of a round, and the figures that are calculated from rounds."""

from collections.abc import Callable, Sequence
from statistics import median
from typing import NamedTuple


class Round(NamedTuple):
    """One timed run of a load on one system. CPU time includes all threads, and the kernel's work for them."""

    operations: int
    elapsed_s: float
    client_cpu_s: float
    server_cpu_s: Sequence[float]
    latencies_us: Sequence[int] = ()
    gauge: float = 0.0


class Metric(NamedTuple):
    """A figure of some rounds, and its format. It is reported only if the rounds have `samples_min` latencies."""

    name: str
    template: str
    of: Callable[[Sequence[Round]], float]
    more_is_better: bool = False
    samples_min: int = 0


def median_of(figure: Callable[[Round], float]) -> Callable[[Sequence[Round]], float]:
    """Return a function for the median of a figure of each round."""
    return lambda rounds: median(map(figure, rounds))


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the measured value that is nearest to a percentile."""
    return sorted(values)[round(percent / 100 * (len(values) - 1))]


def latency(percent: float, samples_min: int = 0) -> Metric:
    """Return the metric for a percentile of the latencies of all rounds together."""

    def of(rounds: Sequence[Round]) -> float:
        return percentile([us for each in rounds for us in each.latencies_us], percent) / 1000

    return Metric(f"p{percent:g}", "{:.2f} ms", of, samples_min=samples_min)


RATE = Metric("speed", "{:,.0f}/s", median_of(lambda each: each.operations / each.elapsed_s), more_is_better=True)
TIME = Metric("time", "{:,.0f} us", median_of(lambda each: 1e6 * each.elapsed_s / each.operations))
LATENCY = (latency(50), latency(99), latency(99.9, samples_min=10_000))
CLIENT_CPU = Metric("client CPU", "{:,.1f}", median_of(lambda each: 1e6 * each.client_cpu_s / each.operations))
SERVER_CPU = Metric("server CPU", "{:,.1f}", median_of(lambda each: 1e6 * sum(each.server_cpu_s) / each.operations))
TOTAL_CPU = Metric("CPU", "{:,.1f}", lambda rounds: CLIENT_CPU.of(rounds) + SERVER_CPU.of(rounds))
