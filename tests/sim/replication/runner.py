"""Schedules of the replication simulator."""

from collections import Counter
from typing import Final

from gimmal.replication import append_pipeline, log_frames, log_rewrite, replica, replica_manager, snapshot_transfer
from tests.changes import Change, changed
from tests.sim.replication.plan import Plan, draw_plan
from tests.sim.replication.recovery import recover
from tests.sim.replication.trace import Trace
from tests.sim.replication.world import World
from tests.sim.schedules import Schedules


def _sizes(plan: Plan) -> tuple[Change, ...]:
    """Return changes that set the message sizes of a plan."""
    sizes = (
        (snapshot_transfer, "CHUNK_BYTES", plan.chunk_bytes),
        (append_pipeline, "BATCH_BYTES", plan.batch_bytes),
        (append_pipeline, "LARGE_BYTES", plan.large_bytes),
        (snapshot_transfer, "LARGE_CHUNK_BYTES", plan.large_bytes),
        (append_pipeline, "CREDIT_BYTES", plan.credit_bytes),
        (log_frames, "CHUNK_BYTES", plan.chunk_bytes),
        (log_rewrite, "REWRITE_BYTES", plan.rewrite_bytes),
        (replica, "FREE_FROM_BYTES", plan.free_from_bytes),
        (replica_manager, "DELETE_AFTER_S", plan.delete_after_s),
    )
    return tuple((module, name, lambda _, size=size: size) for module, name, size in sizes)


def run_schedule(seed: int, trace: Trace | None = None, without: tuple[Change, ...] = ()) -> Counter[str]:
    """Run the schedule of a seed, without some rules.

    Raises:
        Violation: a check failed.
    """
    plan = draw_plan(seed)
    with changed((*_sizes(plan), *without)):
        world = World(plan, trace)
        world.run()
        recover(world)
    return world.counts


SCHEDULES: Final = Schedules("tests.sim.replication", run_schedule, Trace)
