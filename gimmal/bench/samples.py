"""What `gimmal bench` measures, in a form that can be merged and does not grow with the number of calls. No I/O."""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from gimmal.bench.verdict import Finding

_BUCKET_RATIO: Final = 1.01
_BUCKETS_PER_LOG: Final = 1 / math.log(_BUCKET_RATIO)
_SHORTEST_S: Final = 1e-6
_OVERDUE_STEPS: Final = 100


class Histogram:
    """Counts durations in buckets that are 1 % wide, so 2,200 of them reach from a microsecond to an hour."""

    def __init__(self) -> None:
        self._counts = Counter[int]()

    def add(self, seconds: float, times: int = 1) -> None:
        self._counts[math.ceil(math.log(max(seconds, _SHORTEST_S)) * _BUCKETS_PER_LOG)] += times

    def merge(self, other: "Histogram") -> None:
        self._counts.update(other._counts)

    def percentile_ms(self, percent: float) -> float | None:
        """Return the duration that so many percent do not exceed, rounded up to its bucket. None if there are none."""
        left = self._counts.total() * percent / 100
        for bucket, count in sorted(self._counts.items()):
            left -= count
            if left <= 0:
                return round(1000 * _BUCKET_RATIO**bucket, 3)
        return None


@dataclass
class Sample:
    """The calls that have ended in some period.

    Attributes:
        served: the successful calls, by partition.
        errors: the failed calls, by the name of their error.
        latencies: of all calls, from their planned start. Without the failed ones, a stall that ends in timeouts would
            be hidden.
        longest_call_s: the longest time from the real start of a call to its end.
        outage_s: the longest time from the start of a call until its partition served that call or a later one.
        skipped: calls of a fixed rate that were still overdue when the load stopped.
        direct_reads: the reads that a read port has answered.
        busy: the share of the period in which the busiest process did not wait for anything.
        findings: what the checkers have counted in the period.
    """

    served: Counter[int] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    latencies: Histogram = field(default_factory=Histogram)
    longest_call_s: float = 0.0
    outage_s: float = 0.0
    skipped: int = 0
    direct_reads: int = 0
    busy: float = 0.0
    findings: Counter[Finding] = field(default_factory=Counter)

    def merge(self, other: "Sample") -> None:
        """Add the calls of another process or period."""
        self.served.update(other.served)
        self.errors.update(other.errors)
        self.latencies.merge(other.latencies)
        self.longest_call_s = max(self.longest_call_s, other.longest_call_s)
        self.outage_s = max(self.outage_s, other.outage_s)
        self.skipped += other.skipped
        self.direct_reads += other.direct_reads
        self.busy = max(self.busy, other.busy)
        self.findings.update(other.findings)


class Meter:
    """Records the calls of one process in samples. Each sample also takes the `findings` so far out of that counter."""

    def __init__(self, findings: Counter[Finding]) -> None:
        self.sample = Sample()
        self._findings = findings
        self._failing_since: dict[int, float] = {}

    def record(self, partition: int, planned_at: float, started_at: float, now: float, error: str = "") -> None:
        """Record a call that has ended, with the name of its error if it has failed."""
        sample = self.sample
        sample.latencies.add(now - planned_at)
        sample.longest_call_s = max(sample.longest_call_s, now - started_at)
        if error:
            sample.errors[error] += 1
            waiting_since = self._failing_since.setdefault(partition, started_at)
        else:
            sample.served[partition] += 1
            waiting_since = min(started_at, self._failing_since.pop(partition, started_at))
        if now - waiting_since > sample.outage_s:
            sample.outage_s = now - waiting_since

    def record_overdue(self, late_s: float, period_s: float) -> None:
        """Record the wait of the calls that a late caller will never make, or a stall at the end would be hidden."""
        calls = max(0, int(late_s / period_s))
        self.sample.skipped += calls
        step = 1 + calls // _OVERDUE_STEPS  # an impossible rate leaves billions
        for first in range(0, calls, step):
            self.sample.latencies.add(late_s - first * period_s, min(step, calls - first))

    def take(self, busy: float) -> Sample:
        """Return the current sample, and begin the next."""
        sample, self.sample = self.sample, Sample()
        sample.busy, sample.findings = busy, self._findings.copy()
        self._findings.clear()
        return sample
