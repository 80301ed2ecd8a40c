"""Writes to the log that end after their turn, as in the thread of `gimmal.node.storage.flusher`.

The node keeps running while its disk syncs. Later writes wait in its memory, and share the next sync. A crash loses
those, and may lose any part of the writes that are being synced. While the disk is full, the writes are repeated.
"""

from functools import partial
from random import Random
from typing import Final

from gimmal.node.core import NodeCore
from gimmal.node.storage.files import DiskFull
from gimmal.replication.disk_stream import DiskWrite
from gimmal.timing.backoff import SLOW_RETRY_S
from gimmal.types import Instant
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.host import Host
from tests.sim.cluster.world import World

_STALL_SHARE: Final = 0.02
_STALLS_S: Final = (0.05, 0.05, 0.3, 1.5)


class LateWrites:
    """The log threads of all nodes in one schedule."""

    def __init__(self, world: World, plan: kinds.Plan) -> None:
        self._world = world
        self._plan = plan
        self._rng = Random(f"syncs {plan.seed}")
        self._late_share = self._rng.choice((0.3, 1.0))  # a node changes between its event loop and its thread
        if kinds.FULL_DISKS in plan.kinds:
            self._late_share = 1.0  # any write may have to wait for space
        elif kinds.LATE_WRITES not in plan.kinds:
            self._late_share = 0.0  # only a slow disk uses the thread
        self._waiting: dict[Host, list[DiskWrite]] = {}  # has the machines whose disk is syncing

    def begin(self) -> None:
        """Let the threads take writes from now on."""
        self._world.defer_write = self._defer

    def on_crash(self, host: Host) -> None:
        """Drop the writes that wait in the memory of a process."""
        self._world.counts["late_writes_dropped"] += len(self._waiting.pop(host, ()))

    def _defer(self, host: Host, write: DiskWrite) -> bool:
        if host in self._waiting:
            self._waiting[host].append(write)
        elif host.sync_delay_s or self._rng.random() < self._late_share:
            self._begin_sync(host, [write])
        return host in self._waiting

    def _begin_sync(self, host: Host, writes: list[DiskWrite]) -> None:
        world, core, takes_s = self._world, host.core, self._draw_sync_s() + host.sync_delay_s
        assert core is not None
        assert host.stored_log is not None
        self._waiting.setdefault(host, [])
        try:
            for write in writes:
                host.stored_log.write(core.control.cluster, write)
        except DiskFull:
            world.counts["writes_without_space"] += 1
            world.plan_in(SLOW_RETRY_S, lambda: self._begin_sync(host, writes) if host.core is core else None)
            return
        world.counts["late_writes"] += len(writes)
        end_sync = partial(self._end_sync, host, takes_s)
        world.plan_in(takes_s, lambda: world.call_in_turn(host, end_sync) if host.core is core else None)

    def _draw_sync_s(self) -> float:
        """Return the time of a sync. A stall is a fault, so it ends before the healing."""
        stall_s = self._rng.choice(_STALLS_S)
        if self._rng.random() < _STALL_SHARE and self._world.now + stall_s < self._plan.heal_at:
            self._world.counts["disk_stalls"] += 1
            return stall_s
        return self._world.sync_s * self._rng.uniform(0.5, 1.5)

    def _end_sync(self, host: Host, took_s: float, core: NodeCore, now: Instant) -> None:
        assert host.stored_log is not None
        stored = host.stored_log.confirm()
        if waiting := self._waiting.pop(host):
            self._begin_sync(host, waiting)
        core.on_disk_time(took_s, now)
        core.data.on_written(stored, now)
