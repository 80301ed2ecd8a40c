"""Rewrites of the log on a node's disk, for each of the reasons that a real node has.

The plan lowers the size from which a log is rewritten. This module adds what the server tells the core: the size of the
log once a second, and sometimes that the scrubber has found damage, which also restarts a rewrite in progress.
"""

from functools import partial
from random import Random
from typing import Final

from gimmal.node.core import NodeCore
from gimmal.types import Instant
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.disk import SegmentDisk
from tests.sim.cluster.world import World

_REPORT_EVERY_S: Final = 1.0
_REPAIR_SHARE: Final = 0.1


class Rewrites:
    """The reports about the logs in one schedule."""

    def __init__(self, world: World, plan: kinds.Plan) -> None:
        self._world = world
        self._plan = plan
        self._rng = Random(f"repairs {plan.seed}")

    def begin(self) -> None:
        """Schedule the first reports; they schedule the next ones."""
        if kinds.REWRITES in self._plan.kinds or kinds.FULL_DISKS in self._plan.kinds:
            self._world.plan_in(_REPORT_EVERY_S, self._report_all)

    def _report_all(self) -> None:
        for host in self._world.hosts:
            if host.is_up and host.stored_log is not None:
                self._world.call_in_turn(host, partial(self._report, host.stored_log.segments))
        self._world.plan_in(_REPORT_EVERY_S, self._report_all)

    def _report(self, segments: SegmentDisk, core: NodeCore, now: Instant) -> None:
        if self._world.now < self._plan.heal_at and self._rng.random() < _REPAIR_SHARE:
            self._world.counts["log_repairs"] += 1
            core.on_log_damaged()
        core.data.on_disk_space(*segments.space(), segments.size_bytes(), now)
