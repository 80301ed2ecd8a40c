"""The check of times to live detects a key that expires early."""

from contextlib import nullcontext

import pytest

from gimmal.node.cluster_clock import HybridClock
from gimmal.types import Instant
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import Machine, Plan, with_clock_faults
from tests.sim.cluster.simulation import Simulation
from tests.sim.cluster.timing.time_checks import NOT_EARLY
from tests.sim.violation import Violation

pytestmark = pytest.mark.slow


def test_a_stopped_clock_does_not_excuse_keys_that_were_written_at_other_times() -> None:
    """The keys expire early because the monotonic clocks jump forward, a limit that docs/explanation/time.md names."""
    names = ("n1", "n2", "n3")
    machines = tuple(Machine(name, 0.1, len(names), is_durable=True, zone="") for name in names)
    plan = Plan(1, (), machines, tuple(map(kinds.address_of, names)), NetworkConditions(), batches=10, heal_at=25.0)
    simulation = Simulation(with_clock_faults(plan, [kinds.STOPPED_CLOCK]), start_node)
    world = simulation.world

    def jump() -> None:
        for host in world.hosts:
            host.clock.lose(-8.0)
            world.poke(host)

    simulation.clock_faults.begin = lambda: None  # type: ignore[method-assign]
    world.plan(1.0, lambda: simulation.times.on_stopped_clock(15.0))
    world.plan(12.0, jump)
    with pytest.raises(Violation, match=NOT_EARLY):
        simulation.run_faults()


@pytest.mark.source_only
@pytest.mark.parametrize("is_set_forward", [True, False], ids=["wall clocks", "node"])
def test_a_jump_at_a_restart_is_judged_by_the_wall_clocks_of_that_moment(
    monkeypatch: pytest.MonkeyPatch, is_set_forward: bool
) -> None:
    """The time jumps between two observations. Only wall clocks that have jumped too can excuse that."""
    machines = (Machine("n1", 0.1, 1, is_durable=True, zone="", stores_replicas=True),)
    plan = Plan(1, (), machines, (kinds.address_of("n1"),), NetworkConditions(), batches=10, heal_at=25.0)
    simulation = Simulation(with_clock_faults(plan, [kinds.STOPPED_CLOCK]), start_node)
    world = simulation.world
    (host,) = world.hosts
    set_time = HybridClock.set

    def set_too_late(clock: HybridClock, now: Instant, unix_ms: int) -> None:
        host.clock.shift_wall(30_000 if is_set_forward else 0)
        set_time(clock, now, unix_ms + 30_000)

    def restart() -> None:
        world.kill(host)
        monkeypatch.setattr(HybridClock, "set", set_too_late)
        world.start(host)

    monkeypatch.setattr(simulation.clock_faults, "begin", lambda: None)
    world.plan(12.03, restart)
    with nullcontext() if is_set_forward else pytest.raises(Violation, match=NOT_EARLY):
        simulation.run_faults()
