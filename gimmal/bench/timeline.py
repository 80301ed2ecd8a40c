"""Relates each second of `gimmal bench` to the state of the cluster, and keeps the sums for the summary. No I/O."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from gimmal.bench.samples import Histogram, Sample
from gimmal.bench.verdict import VIOLATIONS, Finding
from gimmal.client.cluster_info import Cluster, NodeInfo

_SATURATED: Final = 0.9
_QUIET_S: Final = 3.0
"""Replicas move in batches, so only a pause of this length counts as the end."""


class Phase(NamedTuple):
    """Which working nodes had replicas, and whether the cluster was changing, which would distort a comparison."""

    names: tuple[str, ...]
    is_changing: bool

    @property
    def nodes(self) -> int:
        """How many nodes these are."""
        return len(self.names)


@dataclass
class Period:
    """The calls of some seconds."""

    seconds: float = 0.0
    calls: int = 0
    errors: int = 0
    latencies: Histogram = field(default_factory=Histogram)
    longest_call_s: float = 0.0
    calls_by_node: Counter[str] = field(default_factory=Counter)

    @property
    def rate(self) -> float:
        """Successful calls per second."""
        return self.calls / self.seconds if self.seconds else 0.0

    def merge(self, other: "Period") -> None:
        self.seconds += other.seconds
        self.calls += other.calls
        self.errors += other.errors
        self.latencies.merge(other.latencies)
        self.longest_call_s = max(self.longest_call_s, other.longest_call_s)
        self.calls_by_node.update(other.calls_by_node)


class Second(NamedTuple):
    """One line of the output, with the events before it."""

    number: int
    phase: Phase
    period: Period
    events: list[str]


class Timeline:
    """Takes a sample each second. It keeps one sum for each phase, and no single seconds.

    `has_seen_failure` says whether a call has failed, or a node has failed, restarted or been out of reach.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.phases = defaultdict[Phase, Period](Period)
        self.total = Period()
        self.calls = Sample()
        self.saturated_s = 0.0
        self.has_seen_failure = False
        self._cluster, self._is_silent = cluster, False
        self._phase = Phase(_serving(cluster), is_changing=False)
        self._moved_at_s: float | None = None

    def add(self, sample: Sample, at_s: float, cluster: Cluster | None) -> Second:
        """Add the calls up to `at_s` after the start. `cluster` is the latest state, or None if no node replies."""
        before, seconds = self._cluster, at_s - self.total.seconds
        events = list(self._follow(cluster, at_s))
        is_changing = self._is_silent or self._moved_at_s is not None or before.partitions != self._cluster.partitions
        self._phase = Phase(_serving(self._cluster), is_changing or bool(events))
        for finding in (*VIOLATIONS, Finding.VANISHED):
            if sample.findings[finding] > 0:
                events.append(f"FOUND: {sample.findings[finding]:,} {finding}")
        period = Period(seconds, sample.served.total(), sample.errors.total(), sample.latencies, sample.longest_call_s)
        for number, (old, new) in enumerate(zip(before.partitions, self._cluster.partitions, strict=False)):
            if (leader := new.leader or old.leader) and sample.served[number]:
                period.calls_by_node[leader] += sample.served[number]
        if sample.busy >= _SATURATED:
            self.saturated_s += seconds
        self._count(sample, period)
        return Second(round(at_s), self._phase, period, events)

    def end(self, sample: Sample) -> None:
        """Add the calls that were in progress at the end. They count for the latencies and errors, not for the rate."""
        self._count(sample, Period(0.0, 0, sample.errors.total(), sample.latencies, sample.longest_call_s))

    def _count(self, sample: Sample, period: Period) -> None:
        self.has_seen_failure |= bool(period.errors)
        self.calls.merge(sample)
        self.total.merge(period)
        self.phases[self._phase].merge(period)

    def _follow(self, cluster: Cluster | None, at_s: float) -> Iterator[str]:
        """Take over the new state of the cluster, and yield what has happened."""
        if self._is_silent != (cluster is None):
            self._is_silent = cluster is None
            yield "no node replies" if self._is_silent else "the cluster replies again"
        if cluster is None:
            self.has_seen_failure = True
            return
        before, self._cluster = self._cluster, cluster
        if cluster.id != before.id:
            yield "a new cluster has replaced the old one"
        old_nodes, new_nodes = ({node.name: node for node in each.nodes} for each in (before, cluster))
        for name in old_nodes | new_nodes:
            if change := _change_of(old_nodes.get(name), new_nodes.get(name)):
                yield f"{name} {change}"
                self.has_seen_failure |= _has_failed(old_nodes.get(name), new_nodes.get(name))
        pairs = zip(before.partitions, cluster.partitions, strict=False)
        if any(new.adding or set(new.replicas) != set(old.replicas) for old, new in pairs):
            if self._moved_at_s is None:
                yield "replicas are moving"
            self._moved_at_s = at_s
        elif self._moved_at_s is not None and round(at_s - self._moved_at_s) >= _QUIET_S:
            self._moved_at_s = None
            yield "replicas have stopped moving"


def _serving(cluster: Cluster) -> tuple[str, ...]:
    return tuple(sorted(node.name for node in cluster.nodes if node.state != "fenced" and node.partitions_held))


def _has_failed(old: NodeInfo | None, new: NodeInfo | None) -> bool:
    """Return whether a node that had replicas has stopped serving them. One that was drained may stop."""
    if old is None or new is None or not old.partitions_held:
        return False
    return new.state != "alive" or new.incarnation != old.incarnation


def _change_of(old: NodeInfo | None, new: NodeInfo | None) -> str:
    if old is None or new is None:
        return "has joined" if old is None else "has left"
    if new.state != old.state:
        return {"fenced": "has failed or stopped", "alive": "is back"}.get(new.state, "cannot be reached from here")
    if new.incarnation != old.incarnation:
        return "has restarted"
    if not new.weight and old.partitions_held and not new.partitions_held:
        return "is drained"
    return "is being drained" if old.weight and not new.weight else ""
