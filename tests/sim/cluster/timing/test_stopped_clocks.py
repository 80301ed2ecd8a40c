"""A simulated clock that stops or changes its rate does not go back. If it did, a lease could come back."""

import pytest

from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import Machine, Plan, address_of
from tests.sim.cluster.simulation import Simulation


@pytest.mark.parametrize(
    ("stops", "lost_s"),
    [
        pytest.param([(10.0, 13.0), (15.0, 25.0)], 13.0, id="apart"),
        pytest.param([(10.0, 13.0), (11.0, 25.0)], 15.0, id="overlapping"),
        pytest.param([(11.0, 13.0), (10.0, 25.0)], 15.0, id="nested"),
    ],
)
def test_stops_lose_their_common_time_once(stops: list[tuple[float, float]], lost_s: float) -> None:
    clock = HostClock(100.0, 0, 1.0)
    assert sum(clock.stand_still(start, end) for start, end in stops) == lost_s
    assert clock.seconds(25.0) == 125.0 - lost_s


def test_a_change_of_the_rate_during_a_stop_counts_from_its_end() -> None:
    clock = HostClock(100.0, 0, 0.98)
    stopped_at_s = clock.seconds(10.0)
    clock.set_rate(24.0, 1.02)
    clock.stand_still(10.0, 25.0)
    assert clock.seconds(26.0) == pytest.approx(stopped_at_s + 1.02)


def test_a_change_of_the_rate_during_a_slow_write_keeps_the_reading_at_its_end() -> None:
    clock = HostClock(100.0, 0, 1.02)
    at_end = clock.instant(10.5, 0.0)
    clock.set_rate(10.0, 0.98)
    assert clock.instant(10.5, 0.0) == at_end


def test_a_change_of_the_rate_does_not_give_a_node_with_an_overdue_timer_a_turn_in_the_past() -> None:
    """A node may name any earlier time to ask for a turn at once."""
    machine = Machine("n1", 0.1, 1, is_durable=False, zone="")
    plan = Plan(1, (), (machine,), (address_of("n1"),), NetworkConditions(), batches=0, heal_at=5.0)
    world = Simulation(plan, start_node).world
    world.run(2.0)
    (host,) = world.hosts
    assert host.core is not None
    host.deadline_s = host.clock.seconds(1.0)
    world.rearm(host)
    world.run(2.0)
    assert host.core._now.seconds == host.clock.seconds(2.0)
