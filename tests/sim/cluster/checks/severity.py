"""Decides which violations block a release, by the rule in docs/contributing/releases.md.

A check blocks unless it is listed here. That covers lost or wrong data, a process that ends, a call that hangs, and
each new check whose author has not thought about it.
"""

from typing import Final

from tests.sim.cluster.checks.background_work import WORK_ENDS
from tests.sim.cluster.limits.backlog_workload import DRAINS
from tests.sim.cluster.limits.cache_workload import MAKES_ROOM
from tests.sim.cluster.plan import Plan
from tests.sim.cluster.queue_workload import QUEUES_AVAILABLE
from tests.sim.cluster.recovery.outages import WRITABLE
from tests.sim.cluster.routine.backups import SUCCEEDS
from tests.sim.cluster.timing.slow_nodes import FAST_WRITES
from tests.sim.cluster.timing.time_checks import AGREED
from tests.sim.cluster.transactions.workload import UNLOCKED
from tests.sim.violation import RECOVERY

CONNECTS: Final = "a client connects"
AVAILABLE: Final = "partitions are available"
STAYS_HEALTHY: Final = "the cluster stays healthy"
CATCH_UP: Final = "replicas catch up"
QUEUES_DRAIN: Final = "queues are drained"
DELIVERS: Final = "messages reach all subscribers"
JOINS: Final = "a new node can join"
CHANGES_END: Final = "drains and restarts end"
PLACED: Final = "rebalancing ends"

_OF_SERVICE: Final = (
    *(RECOVERY, STAYS_HEALTHY, CATCH_UP, CONNECTS, AVAILABLE, WRITABLE, UNLOCKED),
    *(QUEUES_AVAILABLE, QUEUES_DRAIN, DRAINS, DELIVERS, MAKES_ROOM, SUCCEEDS, CHANGES_END, WORK_ENDS),
)
"""If one of these fails, the data is right, but the cluster may not serve it."""

_OF_QUALITY: Final = (FAST_WRITES, JOINS, PLACED, AGREED)
"""If one of these fails, the cluster still serves."""


def is_liveness(check: str) -> bool:
    """Return whether a check asks only that the cluster makes progress."""
    return check in (*_OF_SERVICE, *_OF_QUALITY)


def blocks(check: str, plan: Plan) -> bool:
    """Return whether a violation of a check in the schedule of a plan blocks a release."""
    return not is_liveness(check) or ((plan.is_ordinary or plan.is_calm) and check in _OF_SERVICE)
