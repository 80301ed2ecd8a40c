"""Restarts of the first node of a cluster while it is alone, and while the first others join it.

A lone node does not wait for the lease of its earlier process. So the next process often serves, and admits other
nodes, while that lease would still be valid.
"""

from random import Random
from typing import TYPE_CHECKING, Final

from gimmal.cluster.lease import LEASE_S
from tests.sim.cluster.host import HOME
from tests.sim.cluster.plan import JOINS_LONE_NODE_S, LONE_RESTARTS, Plan

if TYPE_CHECKING:
    from tests.sim.cluster.budget import Budget
    from tests.sim.cluster.faults import Faults
    from tests.sim.cluster.world import World

_RESTARTS: Final = 5


def plan_lone_restarts(world: "World", plan: Plan, budget: "Budget", faults: "Faults") -> None:
    """Schedule the restarts, if the plan has them."""
    if LONE_RESTARTS not in plan.kinds:
        return
    rng = Random(f"lone restarts {plan.seed}")
    (name,) = (machine.name for machine in plan.machines if machine.expect)
    host = next(host for host in world.hosts if host.name == name)

    def restart() -> None:
        if host.group == HOME and budget.may_crash(host):
            incarnation = host.identity.incarnation
            world.kill(host)
            world.plan_in(rng.choice((0.001, 0.05, 0.3)), lambda: faults.restart(host))
            world.plan_in(LEASE_S, lambda: count(incarnation))

    def count(earlier: int) -> None:
        world.counts["lone_restarts_within_lease"] += 0 < earlier < host.identity.incarnation

    for _ in range(_RESTARTS):
        world.plan(rng.uniform(0.5, JOINS_LONE_NODE_S[1]), restart)
