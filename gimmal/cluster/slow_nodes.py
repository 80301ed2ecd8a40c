"""Finds the nodes that are much slower than their peers. It runs on the leader of the meta group.

A write waits for all in-sync replicas, so one slow node delays the whole cluster. No leader of a partition can find
that node alone: if it is slow itself, all its followers seem to be. So each node sends a `LatencyReport` once a second,
and gets `SlowNodes` in return. The leaders of the partitions act on that, and keep the minimum of in-sync replicas.

- **The latency of a node** is how long most leaders wait for it, or how long its disk needs if that is longer.
- **It is slow** if in most of the last seconds its latency was above what its settings tolerate, and `RATIO` times that
  of its peers. Only nodes that store writes are compared, because an idle disk is always fast.
- **It flaps** if it drops out of the in-sync sets again and again, `RATIO` times as often as its peers. It then counts
  as slow too, because writes stall each time.
- **A busy node does not count as slow.** If a node is catching up, or its load explains its latency, the detector looks
  only at the latency of its disk. Moving its partitions would not help, because the next node would be as busy.
- **A follower is not blamed for slow leaders.** A slow leader measures long round trips to all nodes. So the waits for
  a follower count only if one of the waiting leaders has a round trip with another node that is `RATIO` times shorter.
  Otherwise the detector again looks only at the follower's disk.
- **A slow node returns** to the in-sync sets when it has been healthy for `FIRST_WAIT_S`. That time doubles whenever it
  becomes slow again, up to `WAIT_S_MAX`, and a restart resets it. The node also counts as healthy while too few peers
  are left for a comparison, because they are idle, or have failed and were given weight 0.

Nothing here is stored, and safety depends on none of it. Reasons: `docs/internals/decisions-cluster.md#slow-nodes`.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from heapq import nsmallest
from math import inf
from statistics import median_high, median_low
from typing import Final, NamedTuple

from gimmal.cluster.table import ALIVE, NodeRow, Table
from gimmal.wire.peer_messages import BLANK, LatencyReport, SlowNodes

RATIO: Final = 4
FIRST_WAIT_S: Final = 10.0
WAIT_S_MAX: Final = 320.0
FORGIVEN_AFTER_S: Final = 900.0

_PEERS_MIN: Final = 2  # of two nodes, nobody can say which one is slow
_ROUND_S: Final = 1.0
_REPORT_LASTS_S: Final = 1.6
_ROUNDS_KEPT: Final = 7
_SLOW_ROUNDS: Final = 4  # more than one pause can cause, because a node that is silent for 2 s is fenced
_DROPOUTS_MIN: Final = 3
_DROPOUTS_KEPT_S: Final = 120.0
_PROBE_FOR_S: Final = 10.0
_BUSY_CPU_PERCENT: Final = 15
_BUSY_RATIO: Final = 1.25
_FAIR_CPU_RATIO: Final = 0.85
_BACKLOG_US: Final = 10_000  # of CPU time
_BACKLOG_TURNS: Final = 10  # for which a message may wait, while a timer waits for one


class Record(NamedTuple):
    """A node that is slow, or was so recently: a row of `SlowNodes`.

    It has been well for `well_ms`, and returns when that reaches `wait_ms`. `reason` has the figures, for operators.
    """

    name: str
    incarnation: int
    wait_ms: int
    well_ms: int
    reason: str

    @property
    def is_slow(self) -> bool:
        """Whether the node has to stay out of the in-sync sets."""
        return self.well_ms < self.wait_ms


def compares_nodes(table: Table) -> bool:
    """Return whether a cluster has enough nodes to find slow ones."""
    return len(table.nodes) > _PEERS_MIN


@dataclass(slots=True)
class _Node:
    """What is known about one incarnation of a node."""

    row: NodeRow
    report: LatencyReport | None = None
    reported_at: float = -inf
    latency_us: int = 0  # in the last round; 0 if it was not measured
    previous_latency_us: int = 0
    others_wait_us: int = 0  # the shortest wait between its waiting leaders and other nodes; 0 if there is none
    was_slow: deque[bool] = field(default_factory=lambda: deque(maxlen=_ROUNDS_KEPT))  # in the last measured rounds
    is_busy: bool = False
    has_slow_peers: bool = False
    in_sync_partitions: set[int] = field(default_factory=set)  # when it was last in sync; empty after a dropout
    dropouts_at: list[float] = field(default_factory=list)
    wait_s: float = 0.0  # 0 without a record
    well_since: float = -inf
    reason: str = ""
    exceeded_us: float = 0.0  # the limit by which it was found slow; infinite if it flaps, 0 for an inherited record

    @property
    def may_lag(self) -> bool:
        """Whether a healthy node in its place might miss the timeout of a leader too."""
        is_catching_up = self.report is not None and self.report.is_catching_up
        return self.row.status == ALIVE and (self.is_busy or self.has_slow_peers or is_catching_up)

    @property
    def is_writing_or_missing(self) -> bool:
        """Whether it stores writes, or has failed and was not given up."""
        if self.row.status != ALIVE:
            return self.row.effective_weight > 0
        return self.report is not None and self.report.is_writing

    def is_slow(self, now: float) -> bool:
        return now < self.well_since + self.wait_s

    def mark_slow(self, reason: str, exceeded_us: float, now: float) -> None:
        if not self.is_slow(now):
            self.wait_s = min(max(FIRST_WAIT_S, 2 * self.wait_s), WAIT_S_MAX)
        self.well_since, self.reason, self.exceeded_us = now, reason, exceeded_us

    def record(self, now: float) -> Record:
        wait_ms, well_ms = int(1000 * self.wait_s), int(1000 * (now - self.well_since))
        return Record(self.row.name, self.row.incarnation, wait_ms, well_ms, self.reason)


class SlowNodeDetector:
    """The detector of one leader of the meta group. It continues with the `records` that it got at `received_at`."""

    def __init__(self, records: Iterable[Record] = (), received_at: float = 0.0) -> None:
        self._inherited = {(record.name, record.incarnation): record for record in records}
        self._inherited_at = received_at
        self._nodes: dict[str, _Node] = {}
        self._table_version = 0
        self._round_at = -inf
        self._probe_until = -inf

    def slow_names(self, now: float) -> list[str]:
        """Return the nodes that should lead nothing."""
        return [name for name, node in self._nodes.items() if node.is_slow(now)]

    def well_names(self, now: float) -> list[str]:
        """Return the live nodes that are not slow, and whose reports show that they have finished their start."""
        reporting = [node for node in self._nodes.values() if node.report is not None and node.row.status == ALIVE]
        return [node.row.name for node in reporting if not node.is_slow(now)]

    def on_report(self, report: LatencyReport, now: float) -> None:
        """Keep the report of a registered node for the next round."""
        node = self._nodes.get(report.sender)
        if node is None or node.row.incarnation != report.source:
            return
        before, node.report, node.reported_at = node.report, report, now
        if before is not None and _has_waited(before) and _has_waited(report):
            self._probe_until = now + _PROBE_FOR_S  # either side may be slow, so idle leaders have to measure too

    def tick(self, table: Table, now: float) -> list[tuple[str, SlowNodes]]:
        """Return the (peer address, message) pairs to send now. Call it several times a second."""
        if not compares_nodes(table):
            self._nodes = {}
            return []
        if table.version != self._table_version:
            self._table_version = table.version
            self._nodes = {row.name: self._node_of(row) for row in table.nodes}
            self._count_dropouts(table, now)
        if now < self._round_at:
            return []
        self._round_at = now + _ROUND_S
        reports = self._measure(now)
        for node in self._nodes.values():
            if node.row.status != ALIVE and node.is_slow(now):
                node.well_since = now
            elif now >= node.well_since + FORGIVEN_AFTER_S:
                node.wait_s = 0.0
            self._compare(node, reports, now)
        return self._messages(now)

    def _node_of(self, row: NodeRow) -> _Node:
        node = self._nodes.get(row.name)
        if node is None or node.row.incarnation != row.incarnation:
            node = _Node(row)
        node.row = row
        if record := self._inherited.pop((row.name, row.incarnation), None):
            node.wait_s, node.reason = record.wait_ms / 1000, record.reason
            node.well_since = self._inherited_at - record.well_ms / 1000
        return node

    def _messages(self, now: float) -> list[tuple[str, SlowNodes]]:
        records = tuple(tuple(node.record(now)) for node in self._nodes.values() if node.wait_s)
        wants_probes, outbox = now < self._probe_until, []
        for node in self._nodes.values():
            if node.row.status == ALIVE and (records or wants_probes or node.latency_us):
                message = SlowNodes(*BLANK, node.latency_us, wants_probes, records)
                message.destination = node.row.incarnation
                outbox.append((node.row.peer, message))
        return outbox

    # -- latency --------------------------------------------------------------------------------------------------

    def _measure(self, now: float) -> dict[str, LatencyReport]:
        """Set the latency of each node. Return the last reports of the nodes that have one, by name."""
        waits_us: dict[str, dict[str, int]] = {}  # by follower, then by leader
        disks_us: dict[str, int] = {}
        for name, node in self._nodes.items():
            if node.report is not None and now - node.reported_at <= _REPORT_LASTS_S:
                disks_us[name] = node.report.disk_us
                for follower, wait_us in node.report.waits_us:
                    waits_us.setdefault(follower, {})[name] = wait_us
        reports, others_us = {}, _waits_of_others(waits_us)
        for name, node in self._nodes.items():
            node.previous_latency_us, node.latency_us = node.latency_us, 0
            node.others_wait_us = others_us.get(name, 0)
            if node.row.status == ALIVE and node.report is not None and node.report.is_writing:
                # Of two leaders the shorter wait counts, because the other leader may be the slow node.
                wait_us = median_low(waits_us[name].values()) if name in waits_us else 0
                node.latency_us = max(wait_us, disks_us.get(name, 0))
                if node.latency_us:
                    reports[name] = node.report
        return reports

    def _compare(self, node: _Node, reports: Mapping[str, LatencyReport], now: float) -> None:
        """Compare the latency of a node in this round with that of its peers."""
        report = reports.get(node.row.name)
        if node.row.status != ALIVE:
            node.was_slow.clear()
        if report is None:
            return
        others = [other for other in self._nodes.values() if other is not node]
        # A disk is slower than memory, and its replica is the last one that should leave.
        comparable = [other for other in others if other.row.stores_replicas or not node.row.stores_replicas]
        peers = [other for other in comparable if other.row.name in reports]
        if len(peers) < _PEERS_MIN:
            # The failure of a peer does not make it well. But it must not wait for a comparison that may never come.
            expects_peers = sum(other.is_writing_or_missing for other in comparable) >= _PEERS_MIN
            # The latency of the last peer is no measure, because it may be only how long this node waits for it.
            if expects_peers and node.is_slow(now) and node.latency_us > max(report.tolerated_us, node.exceeded_us):
                node.well_since = now
            return
        # Nodes report at different times, so what slows them all may show in two different rounds.
        peers_us = median_high(max(peer.latency_us, peer.previous_latency_us) for peer in peers)
        limit_us = max(report.tolerated_us, RATIO * peers_us)
        peers_cpu_percent = median_low(reports[peer.row.name].cpu_percent for peer in peers)
        node.is_busy = _is_busy(report, node.latency_us, peers_cpu_percent)
        node.has_slow_peers = peers_us > report.tolerated_us
        # A node that is kept out cannot finish catching up, so that is no excuse for it.
        if report.is_catching_up and not node.is_slow(now):
            is_slow = report.disk_us > RATIO * limit_us  # all its writes may be large
        elif node.is_busy or node.latency_us <= RATIO * node.others_wait_us:
            is_slow = report.disk_us > limit_us
        else:
            is_slow = node.latency_us > limit_us
        node.was_slow.append(is_slow)
        if is_slow and sum(node.was_slow) >= _SLOW_ROUNDS:
            disk = f" (its disk {_shown(report.disk_us)})" if report.disk_us else ""
            reason = f"it needs {_shown(node.latency_us)} for a write{disk}, the others {_shown(peers_us)}"
            node.mark_slow(reason, limit_us, now)

    # -- flapping -------------------------------------------------------------------------------------------------

    def _count_dropouts(self, table: Table, now: float) -> None:
        in_sync, partitions, dropped = _in_sync_nodes(table), _in_sync_partitions(table), []
        for name, node in self._nodes.items():
            node.dropouts_at = [at for at in node.dropouts_at if now - at < _DROPOUTS_KEPT_S]
            # The return of a leader that did not have the node in sync is no dropout. It has to leave a set.
            has_left = bool(node.in_sync_partitions - partitions[name])
            if name in in_sync:
                node.in_sync_partitions = partitions[name]
            elif node.is_slow(now):
                node.in_sync_partitions = set()
            elif has_left and not node.may_lag:  # one that may lag still counts if it is fenced next
                node.in_sync_partitions = set()
                node.dropouts_at.append(now)
                dropped.append(node)
        for node in dropped:
            count = len(node.dropouts_at)
            peers_count = median_high(len(peer.dropouts_at) for peer in self._nodes.values() if peer is not node)
            if (count >= _DROPOUTS_MIN or node.wait_s) and count > RATIO * peers_count:
                figures = f"{count} in {_DROPOUTS_KEPT_S:.0f} s, the others {peers_count}"
                node.mark_slow(f"it keeps dropping out of the in-sync sets (dropouts: {figures})", inf, now)
                self._round_at = now  # the leaders have to know before it is back


def _waits_of_others(waits_us: Mapping[str, Mapping[str, int]]) -> dict[str, int]:
    """Return for each follower the shortest wait between one of its leaders and another node, in either direction.

    Only the leaders count that wait for the follower as long as most do, because its latency comes from their reports.
    """
    links: dict[str, list[tuple[int, str]]] = {}
    for follower, by_leader in waits_us.items():
        for leader, wait_us in by_leader.items():
            links.setdefault(leader, []).append((wait_us, follower))
            links.setdefault(follower, []).append((wait_us, leader))
    fastest = {name: nsmallest(3, waits) for name, waits in links.items()}  # at most two are with the same node
    found = {}
    for follower, by_leader in waits_us.items():
        median_us = median_low(by_leader.values())
        waiting = [leader for leader, wait_us in by_leader.items() if wait_us >= median_us]
        found[follower] = min((us for name in waiting for us, other in fastest[name] if other != follower), default=0)
    return found


def _is_busy(report: LatencyReport, latency_us: int, peers_cpu_percent: int) -> bool:
    """Return whether the load of a node explains its latency.

    It may work much more than its peers. But when clients saturate the cluster, their requests pile up at any one of
    several equal nodes. That node has its share of the CPU, works while writes wait, and is late with its timers too.
    """
    if report.cpu_percent >= max(_BUSY_CPU_PERCENT, _BUSY_RATIO * peers_cpu_percent):
        return True
    return (
        report.cpu_percent >= _FAIR_CPU_RATIO * peers_cpu_percent
        and latency_us * report.cpu_percent / 100 >= _BACKLOG_US
        and report.late_us * _BACKLOG_TURNS >= latency_us
    )


def _has_waited(report: LatencyReport) -> bool:
    """Return whether a node has waited for a follower or for the CPU. It sees no long round trip while it stands."""
    longest_us = max([report.late_us, *(wait_us for _, wait_us in report.waits_us)])
    return report.is_writing and longest_us > report.tolerated_us


def _in_sync_partitions(table: Table) -> defaultdict[str, set[int]]:
    """Return for each node the partitions whose in-sync set has it."""
    partitions = defaultdict(set)
    for number, row in enumerate(table.partitions):
        for member in row.in_sync:
            partitions[member.name].add(number)
    return partitions


def _in_sync_nodes(table: Table) -> set[str]:
    """Return the live nodes that at least half of their leaders have in sync. One leader may itself be at fault."""
    leaders: dict[str, dict[str, bool]] = {row.name: {} for row in table.nodes if row.status == ALIVE}
    for row in table.partitions:
        in_sync = [member.name for member in row.in_sync]
        for name in row.replicas:
            if row.leader is not None and name != row.leader and name in leaders:
                leaders[name][row.leader] = name in in_sync or leaders[name].get(row.leader, False)
    return {name for name, has_it in leaders.items() if 2 * sum(has_it.values()) >= len(has_it)}


def _shown(duration_us: int) -> str:
    return f"{duration_us / 1000:.{0 if duration_us >= 10_000 else 1}f} ms"
