"""Controlled shutdowns: a node gets SIGTERM, transfers its leaderships, closes its files, and restarts later.

The process exits when that of a real node would. It loses its memory as in a crash, so the crash budget has to allow
both the signal and the exit. The exit may have to wait, for example if a voter was fenced in between.
"""

from functools import partial
from random import Random
from typing import Final

from gimmal.node.core import NodeCore
from gimmal.node.server import _LEAVES_WITHIN_S, _REDIRECTS_FOR_S
from gimmal.types import Instant
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.budget import Budget
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.faults import Faults
from tests.sim.cluster.host import Host
from tests.sim.cluster.world import World

_SIGNAL_EVERY_S: Final = 6.0
_ALL_NODES_SHARE: Final = 0.15
EXITS_AFTER_HEALING_S: Final = 30.0
_POLL_EVERY_S: Final = 0.02


class Shutdowns:
    """The controlled shutdowns of one schedule."""

    def __init__(self, world: World, plan: kinds.Plan, budget: Budget, faults: Faults) -> None:
        self._world = world
        self._plan = plan
        self._budget = budget
        self._faults = faults
        self._rng = Random(f"shutdowns {plan.seed}")

    def begin(self) -> None:
        """Schedule the first signal; each one schedules the next."""
        if kinds.SIGTERM in self._plan.kinds:
            self._world.plan(self._plan.faults_after_s + self._rng.uniform(0.0, _SIGNAL_EVERY_S), self._step)

    def unfinished(self) -> list[str]:
        """Return the nodes that have got the signal, and still run."""
        return [f"{host.name} is shutting down" for host in self._world.hosts if host.is_exiting]

    def _step(self) -> None:
        if self._faults.is_over:
            return
        hosts = members(self._world)
        self._rng.shuffle(hosts)
        for host in hosts if self._rng.random() < _ALL_NODES_SHARE else hosts[:1]:
            self.terminate(host)
        self._world.plan_in(self._rng.expovariate(1 / _SIGNAL_EVERY_S), self._step)

    def terminate(self, host: Host) -> None:
        """Send SIGTERM to the process of a machine, if it may exit."""
        if not self._faults.is_over and not host.is_exiting and self._budget.may_crash(host):
            self.stop(host)

    def stop(self, host: Host) -> None:
        """Send SIGTERM. In a calm schedule, the operator decides instead of the budget, and starts the node again."""
        host.is_exiting = True
        self._world.note(f"{host.name} gets SIGTERM")
        self._world.call_in_turn(host, partial(self._leave, host))

    def _leave(self, host: Host, core: NodeCore, now: Instant) -> None:
        core.leave(now)
        self._world.plan_in(0.0, partial(self._poll, host, core, self._world.now + _LEAVES_WITHIN_S))

    def _poll(self, host: Host, core: NodeCore, exits_at: float) -> None:
        world = self._world
        if host.core is not core:
            return
        if core.has_left:
            exits_at = min(exits_at, world.now + (_REDIRECTS_FOR_S if core.had_to_leave else 0.0))
        # The budget may wait for a recovery that needs this node to return. A real process would have exited long ago.
        is_overdue = world.now > self._plan.heal_at + EXITS_AFTER_HEALING_S
        is_early = world.now < max(exits_at, host.stopped_until)
        if is_early or not (self._plan.is_calm or is_overdue or self._budget.may_crash(host)):
            world.plan_in(_POLL_EVERY_S, partial(self._poll, host, core, exits_at))
            return
        world.counts["shutdowns" if core.has_left else "shutdowns_timed_out"] += 1
        world.exit(host)
        if self._plan.is_calm:
            return
        if self._faults.is_over:
            self._faults.restart(host)
        else:
            self._faults.restart_later(host)
