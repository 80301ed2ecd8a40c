"""Schedules of the simulator."""

from collections import Counter
from typing import Final

from tests.changes import Change, changed
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import is_calm, is_ordinary
from tests.sim.cluster.simulation import run
from tests.sim.schedules import Schedules
from tests.sim.trace import Trace


def run_schedule(seed: int, trace: Trace | None = None, changes: tuple[Change, ...] = ()) -> Counter[str]:
    """Run the schedule of a seed, with some functions of the product replaced.

    Raises:
        Violation: a check failed.
    """
    with changed(changes):
        return run(seed, start_node, trace)


SCHEDULES: Final = Schedules("tests.sim", run_schedule, Trace, kinds={"calm": is_calm, "ordinary": is_ordinary})
