"""Reports a node's latencies for the detection of slow nodes (`gimmal.cluster.slow_nodes`), and keeps the verdict."""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from gimmal.cluster.slow_nodes import Record
from gimmal.node.event_log import EventLog
from gimmal.types import Incarnation, NodeStatus
from gimmal.wire.peer_messages import BLANK, LatencyReport, SlowNodes

_TIMERS_KEPT: Final = 8  # those of about a second
_LASTS_S: Final = 5.0
"""How long a `SlowNodes` counts. It outlasts an election, and without further messages no node stays excluded."""


class LatencyReporter:
    """Builds the reports of one node. `cpu_time_s` returns the CPU time of its process; the server sets it."""

    def __init__(self, tolerated_s: float, now: float) -> None:
        self.cpu_time_s: Callable[[], float] = float
        self._tolerated_us = int(1e6 * tolerated_s)
        self._disk_s = inf
        self._timers_late_s = deque[float](maxlen=_TIMERS_KEPT)
        self._reported_at = now
        self._reported_cpu_s = 0.0
        self._was_writing = False

    def on_disk_time(self, took_s: float) -> None:
        """Record a write. The fastest one shows the disk, because the others also depend on their size and the CPU."""
        self._disk_s = min(self._disk_s, took_s)

    def on_timer(self, late_s: float) -> None:
        """Record how long after its deadline a timer has run."""
        self._timers_late_s.append(late_s)

    def report(
        self, waits_s: dict[str, float], now: float, *, is_writing: bool, is_catching_up: bool
    ) -> LatencyReport | None:
        """Return the report about the time since the last call; None if the node is still idle."""
        cpu_s, has_news = self.cpu_time_s(), bool(waits_s) or is_writing or self._was_writing
        report = LatencyReport(
            *BLANK,
            waits_us=tuple((name, int(1e6 * wait_s)) for name, wait_s in waits_s.items()),
            disk_us=int(1e6 * self._disk_s) if self._disk_s < inf else 0,
            late_us=int(1e6 * sum(self._timers_late_s) / _TIMERS_KEPT),
            tolerated_us=self._tolerated_us,
            cpu_percent=int(100 * (cpu_s - self._reported_cpu_s) / max(now - self._reported_at, 1.0)),
            is_writing=is_writing,
            is_catching_up=is_catching_up,
        )
        self._disk_s, self._reported_at, self._reported_cpu_s, self._was_writing = inf, now, cpu_s, is_writing
        return report if has_news else None


class Verdict(NamedTuple):
    """What the replicas of this node have to know: the slow nodes, and whether to measure idle followers."""

    slow: tuple[Incarnation, ...] = ()
    wants_probes: bool = False


NO_VERDICT: Final = Verdict()


class KnownSlowNodes:
    """The last `SlowNodes` of the meta group. If this node is elected, it continues with the `records`."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.received_at = -inf
        self._verdict = NO_VERDICT
        self._latency_us = 0

    def receive(self, message: SlowNodes, event_log: EventLog, now: float) -> None:
        """Replace what is known, and log the changes."""
        self.records = [Record(*row) for row in message.records]
        self.received_at, self._latency_us = now, message.latency_us
        slow = []
        for record in self.records:
            member = Incarnation(record.name, record.incarnation)
            if record.is_slow:
                slow.append(member)
                if member not in self._verdict.slow:
                    event_log.log("warning", _described(record))
            elif member in self._verdict.slow:
                event_log.log("info", f"node {record.name} is no longer slow, and returns to the in-sync sets")
        self._verdict = Verdict(tuple(slow), message.wants_probes) if slow or message.wants_probes else NO_VERDICT

    def verdict(self, now: float) -> Verdict:
        """Return `NO_VERDICT` if all is well, and otherwise another object after each message."""
        return self._verdict if now < self.received_at + _LASTS_S else NO_VERDICT

    def status(self, name: str, now: float) -> NodeStatus:
        """Return the part of the status of node `name` that describes its speed. `slow` is empty unless it is slow."""
        if now >= self.received_at + _LASTS_S:
            return {"latency_us": 0, "slow": ""}
        texts = (_described(record) for record in self.records if record.is_slow and record.name == name)
        return {"latency_us": self._latency_us, "slow": next(texts, "")}


def _described(record: Record) -> str:
    return (
        f"node {record.name} is slow: {record.reason}. Where enough other replicas are in sync, writes do not wait for "
        f"it until it has been well for {record.wait_ms // 1000} s. Check its disk, CPU and network. If it is far "
        "away on purpose, start it with a tolerated_latency_s above its round trip"
    )
