"""The constants of the product that a plan replaces.

A schedule has only kilobytes of data. With the product's sizes, each state would fit into one chunk, no log would be
rewritten, and background work would never fill a step and rest.

None of these constants is `Final`, so the compiled modules see the replacement too.
"""

from contextlib import AbstractContextManager

from gimmal.node.data import scans
from gimmal.replication import log_frames, log_rewrite, snapshot_transfer
from gimmal.timing import pace
from tests.changes import changed
from tests.sim.cluster.plan import Plan


def constants_of(plan: Plan) -> AbstractContextManager[None]:
    """Return a context manager within which the product has the constants of a plan."""
    is_small = plan.chunk_bytes is not None
    values = (
        (snapshot_transfer, "CHUNK_BYTES", plan.chunk_bytes),
        (log_frames, "CHUNK_BYTES", plan.chunk_bytes),
        (scans, "CHUNK_BYTES", plan.chunk_bytes),
        (log_rewrite, "REWRITE_BYTES", plan.rewrite_bytes),
        (pace, "STEP_ITEMS", 4 if is_small else None),
        (pace, "ITEMS_PER_S_MIN", 400.0 if is_small else None),
    )
    return changed(tuple((module, name, lambda _, new=new: new) for module, name, new in values if new is not None))
