"""One node has a slow disk, little CPU time or slow links, or its links fail again and again.

Among other faults, only safety is checked. A last phase slows one node of a healthy cluster, and times the writes.
"""

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Final

from tests.sim.cluster import plan as kinds
from tests.sim.cluster.checks.history import DONE, Operation
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.faults import Faults, both_ways
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.node_subject import PARTITIONS
from tests.sim.cluster.workload import Workload
from tests.sim.cluster.world import World
from tests.sim.violation import Violation

FAST_WRITES: Final = "a slow node does not delay writes"
DISK, CPU, LINKS, FLAPS = "disk", "cpu", "links", "flaps"

_SYNC_DELAYS_S: Final = (0.05, 0.2, 0.5)
_CPU_PERIOD_S, _CPU_PAUSE_S = 0.1, 0.09
_FAST_SYNC_S: Final = 0.0005
_REACTS_IN_S: Final = 10.0
_TIMED_FOR_S: Final = 4.0
_WRITE_EVERY_S: Final = 0.1
_SLOWDOWN_MAX: Final = 3


class SlowNodeFaults:
    """The slow nodes of one schedule."""

    def __init__(self, world: World, plan: kinds.Plan, faults: Faults, workload: Workload) -> None:
        self._world = world
        self._plan = plan
        self._faults = faults
        self._workload = workload
        self._rng = Random(f"slow nodes {plan.seed}")

    def begin(self) -> None:
        """Slow one node from some time until the healing, if the plan says so."""
        if kinds.SLOW_NODE in self._plan.kinds:
            host, kind = self._rng.choice(self._world.hosts), self._rng.choice((DISK, CPU, LINKS, FLAPS))
            at = self._rng.uniform(0.0, self._plan.heal_at / 2)
            self._world.plan(at, lambda: self.slow(host, kind, self._plan.heal_at - at))

    def slow(self, host: Host, kind: str, lasts_s: float) -> None:
        """Give a machine a fault for some seconds."""
        world = self._world
        world.counts["slow_nodes"] += 1
        world.note(f"{host.name} is slow for {lasts_s:.0f} s: {kind}")
        if kind == DISK:
            host.sync_delay_s = self._rng.choice(_SYNC_DELAYS_S)
            world.plan_in(lasts_s, lambda: setattr(host, "sync_delay_s", 0.0))
        elif kind == CPU:
            self._repeat(lambda: world.pause(host, _CPU_PAUSE_S), _CPU_PERIOD_S, lasts_s)
        elif kind == LINKS:
            self._slow_links(host, world.now + lasts_s)
        else:
            self.flap(host, self._rng.choice((0.6, 1.5, 3.0)), 3.0, lasts_s)

    def flap(self, host: Host, down_s: float, up_s: float, lasts_s: float) -> None:
        """Cut a machine off from the other nodes, again and again."""
        pairs = [(host, other) for other in self._world.hosts if other is not host]
        self._repeat(lambda: self._faults.cut(both_ways(pairs), down_s), down_s + up_s, lasts_s)

    def _repeat(self, step: Callable[[], None], period_s: float, lasts_s: float) -> None:
        for number in range(int(lasts_s / period_s)):
            self._world.plan_in(number * period_s, step)

    def _slow_links(self, host: Host, until: float) -> None:
        network = self._world.network
        for other in self._world.hosts:
            network.link(host, other.address).slow_until = network.link(other, host.address).slow_until = until

    def wait_s(self) -> float:
        """Return how long the nodes that count as slow now have to be well before they return."""
        known = [host.core.control.meta.slow_nodes for host in members(self._world) if host.core is not None]
        return max((record.wait_ms / 1000 for one in known for record in one.records if record.is_slow), default=0.0)

    # -- the latency of writes --------------------------------------------------------------------------------

    def check_any_node(self) -> None:
        """Check the latency with some node and fault, if the cluster can do without a node."""
        table, hosts = self._world.checks.tables.newest(HOME), members(self._world)
        assert table is not None
        if any(len(row.in_sync) < 3 for row in table.partitions):
            return
        holders = [host for host in hosts if any(host.name in row.replicas for row in table.partitions)]
        in_memory = [host for host in holders if host.stored_log is None]
        host = self._rng.choice(holders if len(holders) - len(in_memory) >= 3 else in_memory)  # it needs two peers
        self._world.sync_s = _FAST_SYNC_S  # beside slow disks, these faults would rightly be tolerated
        self.check_latency(host, self._rng.choice((CPU, LINKS) if host in in_memory else (DISK, CPU, LINKS)))

    def check_latency(self, host: Host, kind: str, partitions: Sequence[int] = range(PARTITIONS)) -> None:
        """Slow a node, and check that after `_REACTS_IN_S` nine of ten writes are nearly as fast as before."""
        self._world.counts["timed_slow_nodes"] += 1
        before_s = _percentile_90(self.write(_TIMED_FOR_S, partitions))
        self.slow(host, kind, _REACTS_IN_S + _TIMED_FOR_S + 1.0)
        self.write(_REACTS_IN_S, partitions)
        after_s = _percentile_90(self.write(_TIMED_FOR_S, partitions))
        if after_s > _SLOWDOWN_MAX * before_s:
            raise Violation(FAST_WRITES, f"{host.name}, {kind}: {1000 * after_s:.0f} ms, before {1000 * before_s:.0f}")

    def write(self, seconds: float, partitions: Sequence[int] = range(PARTITIONS)) -> list[float]:
        """Write to the partitions in turn. Return the seconds of each write; infinity if it has not succeeded yet."""
        world, ends_at, writes = self._world, self._world.now + seconds, list[Operation]()
        while world.now < ends_at:
            write, _read = self._workload.probe([partitions[len(writes) % len(partitions)]])
            writes.append(write)
            world.run(world.now + _WRITE_EVERY_S * self._rng.uniform(0.5, 1.5))
        return [write.ended - write.began if write.outcome == DONE else inf for write in writes]


def _percentile_90(times_s: list[float]) -> float:
    return sorted(times_s)[len(times_s) * 9 // 10]
