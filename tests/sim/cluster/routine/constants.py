"""The constants of the product that a plan replaces.

A schedule has only kilobytes of data. With the product's sizes, each state would fit into one chunk, and no log would
be rewritten. A lower feature level stands for a cluster whose upgrade is not finished.

None of these constants is `Final`, so the compiled modules see the replacement too.
"""

from contextlib import AbstractContextManager
from typing import Final

from gimmal import version
from gimmal.node.data import scans
from gimmal.replication import disk_stream, snapshot_transfer
from tests.changes import changed
from tests.sim.cluster.plan import Plan

_SNAPSHOT_BYTES_PER_S: Final = 200_000
"""Each chunk of a snapshot takes the time of a sync. Below this rate, no recovery could meet its time limit."""


def constants_of(plan: Plan) -> AbstractContextManager[None]:
    """Return a context manager within which the product has the constants of a plan."""
    snapshot_bytes = plan.chunk_bytes and max(plan.chunk_bytes, int(plan.sync_s * _SNAPSHOT_BYTES_PER_S))
    values = (
        (snapshot_transfer, "CHUNK_BYTES", snapshot_bytes),
        (disk_stream, "_CHUNK_BYTES", snapshot_bytes),
        (scans, "CHUNK_BYTES", plan.chunk_bytes),
        (disk_stream, "REWRITE_BYTES", plan.rewrite_bytes),
        (version, "FEATURE_LEVEL", plan.feature_level),
    )
    return changed(tuple((module, name, lambda _, new=new: new) for module, name, new in values if new is not None))
