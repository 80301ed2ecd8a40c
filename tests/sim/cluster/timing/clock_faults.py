"""Faults of clocks: one wrong wall clock, a step of most wall clocks, and a monotonic clock that stops.

A wall clock is set while the nodes run, or while all of them restart. It stays so until the schedule ends.

A monotonic clock stops only when the lease of its paused node has ended. No store that reads under leases survives an
earlier stop. The others cannot tell the paused node from a dead one, so they wait for the end of its lease, elect
another leader, and acknowledge writes. The node then resumes with clocks that show no pause, and the first message that
it gets may be a read. Nothing that it can observe differs from a run without the pause, so it returns the old value.
Only asking other replicas for each read prevents that, and a lease exists to avoid it. A stop that is short enough
to be safe is an error of the rate within `DRIFT_MAX`, which the kind `CLOCKS` draws.

Stops of one machine may overlap. Its clocks lose the common time once, because a monotonic clock never goes back.

No monotonic clock jumps forward. All nodes would follow it: docs/explanation/time.md names that limit.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from gimmal.cluster.lease import LEASE_S
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.host import HOME, Host

if TYPE_CHECKING:
    from tests.sim.cluster.budget import Budget
    from tests.sim.cluster.faults import Faults
    from tests.sim.cluster.plan import Plan
    from tests.sim.cluster.world import World

_STEPS_S: Final = (5, 3_600, 2 * 86_400, 365 * 86_400)
_STOPS_AFTER_S: Final = 1.1 * LEASE_S
_FIRST_AT_S: Final = 6.0
_RESTART_SHARE: Final = 0.6


class ClockFaults:
    """The faults of clocks in one schedule. `on_stopped` gets the seconds that a monotonic clock has lost."""

    def __init__(
        self, world: "World", plan: "Plan", budget: "Budget", faults: "Faults", on_stopped: Callable[[float], None]
    ) -> None:
        self._world = world
        self._plan = plan
        self._budget = budget
        self._faults = faults
        self._on_stopped = on_stopped
        self._rng = Random(f"clock faults {plan.seed}")
        self._wrong_place = self._rng.randrange(len(plan.machines))

    def begin(self) -> None:
        """Schedule each fault of the plan one to three times."""
        methods = {
            kinds.WRONG_CLOCK: self._set_one,
            kinds.STEPPED_CLOCKS: self._step_most,
            kinds.STOPPED_CLOCK: self._stop_one,
        }
        for kind, method in methods.items():
            for _ in range(self._rng.randint(1, 3) if kind in self._plan.kinds else 0):
                self._world.plan(self._rng.uniform(_FIRST_AT_S, self._plan.heal_at - 2), partial(self._inject, method))

    def _inject(self, method: Callable[[], None]) -> None:
        if not self._faults.is_over and members(self._world):
            method()

    def _set_one(self) -> None:
        """Set the wall clock of one machine, always the same."""
        self._shift([self._world.hosts[self._wrong_place]], "wrong_clocks")

    def _step_most(self) -> None:
        """Set the wall clocks of all machines, or of all but one."""
        hosts = [host for host in self._world.hosts if host.group == HOME]
        self._shift(self._rng.sample(hosts, len(hosts) - self._rng.choice((0, 0, 1))), "clock_steps")

    def _shift(self, hosts: list[Host], event: str) -> None:
        step_s = self._rng.choice((-1, 1)) * self._rng.choice(_STEPS_S)
        if self._rng.random() < _RESTART_SHARE and self._restart_all():
            event += "_at_restart"
        for host in hosts:
            host.clock.shift_wall(step_s * 1000)
        self._world.counts[event] += 1
        self._world.note(f"wall clocks of {','.join(host.name for host in hosts)} are set by {step_s:+} s")

    def _restart_all(self) -> bool:
        """Kill all nodes that the budget allows, and schedule their restart. Return whether none is left."""
        hosts = members(self._world)
        for host in hosts:
            if self._budget.may_crash(host):
                self._world.kill(host)
                self._world.plan_in(self._rng.choice((0.1, 0.5, 1.0, 8.0)), partial(self._faults.restart, host))
        return not any(host.is_up for host in hosts)

    def _stop_one(self) -> None:
        """Pause a machine as a hypervisor does. Its wall clock stops too, unless a time server corrects it at once."""
        world, host = self._world, self._rng.choice(members(self._world))
        lasts_s = self._rng.choice((0.5, 3.0, 15.0))
        lasts_s = min(lasts_s, self._plan.heal_at - world.now - _STOPS_AFTER_S - 0.1)
        stops_at = world.now + _STOPS_AFTER_S
        generation, until, is_corrected = host.generation, stops_at + lasts_s, self._rng.random() < 0.5

        def resume() -> None:
            if host.is_up and host.generation == generation and host.stopped_until > until:
                lost_s = host.clock.stand_still(stops_at, until)
                host.clock.shift_wall(int(lost_s * 1000) if is_corrected else 0)
                self._on_stopped(lost_s)
                world.poke(host)
                world.counts["stopped_clocks"] += 1
                world.note(f"clocks of {host.name} have stood still for {lost_s:.3f} s")

        world.pause(host, until - world.now + 0.001)
        world.plan(until, resume)
