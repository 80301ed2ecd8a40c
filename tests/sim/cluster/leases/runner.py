"""Schedules of the lease simulator."""

from collections import Counter
from typing import Final

from tests.changes import Change, changed
from tests.sim.cluster.leases.plan import draw_plan
from tests.sim.cluster.leases.world import FAST_UNFENCING, World
from tests.sim.replication.trace import Trace
from tests.sim.schedules import Schedules


def run_schedule(seed: int, trace: Trace | None = None, without: tuple[Change, ...] = ()) -> Counter[str]:
    """Run the schedule of a seed, without some rules.

    Raises:
        Violation: a check failed.
    """
    with changed((FAST_UNFENCING, *without)):
        world = World(draw_plan(seed), trace)
        world.run()
    return world.read_checks.counts


SCHEDULES: Final = Schedules("tests.sim.cluster.leases", run_schedule, Trace)
