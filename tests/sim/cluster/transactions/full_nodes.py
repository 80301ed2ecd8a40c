"""Fills the memory of nodes for some seconds at a time, until the faults are healed.

Data that fills a real limit would make each snapshot large. So the limit of a node is set to about what it uses
instead. That can be above the limit of the plan, which the node then exceeds when the fault ends.
"""

from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Final

from tests.sim.cluster import plan as kinds

if TYPE_CHECKING:
    from tests.sim.cluster.world import World

_FIRST_AT_S: Final = 6.0
_CHANGE_EVERY_S: Final = 3.0
_FILLED: Final = (0.8, 1.0, 1.0, 1.05)  # the limit, as a part of the memory in use; 0.8 leaves no headroom either


class FullNodes:
    """The memory limits of one schedule."""

    def __init__(self, world: "World", plan: kinds.Plan) -> None:
        self._world = world
        self._plan = plan
        self._rng = Random(f"full nodes {plan.seed}")

    def begin(self) -> None:
        """Schedule the first change; each one schedules the next."""
        if kinds.FULL_NODES in self._plan.kinds:
            self._world.plan_in(_FIRST_AT_S, self._change)

    def _change(self) -> None:
        world, rng, left_s = self._world, self._rng, self._plan.heal_at - self._world.now
        full_share = rng.choice((0.0, 0.5, 1.0)) if left_s > 0 else 0.0
        for host in world.hosts:
            if host.core is not None:
                serving, limit_bytes = host.core.data.serving, self._plan.limits.max_memory_bytes
                if rng.random() < full_share:
                    limit_bytes = 1 + int(serving.replica_manager.memory.footprint.size_bytes * rng.choice(_FILLED))
                    world.note(f"{host.name} has a memory limit of {limit_bytes} bytes")
                serving.components.memory.limits = replace(self._plan.limits, max_memory_bytes=limit_bytes)
                host.core.data.wake_all()  # a real node never gets other limits while it runs
        if left_s > 0:
            world.plan_in(min(left_s + 0.001, rng.expovariate(1 / _CHANGE_EVERY_S)), self._change)
