"""The simulator's own delay of a shutdown does not count against the cluster."""

import pytest

from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import Machine, Plan, address_of
from tests.sim.cluster.simulation import Simulation


@pytest.mark.slow
def test_the_time_for_a_recovery_begins_when_a_held_node_has_exited(monkeypatch: pytest.MonkeyPatch) -> None:
    names = "n1", "n2", "n3"
    machines = tuple(Machine(name, 0.0, expect=3, is_durable=True, zone="") for name in names)
    plan = Plan(1, (), machines, tuple(map(address_of, names)), NetworkConditions(), clients=1, batches=1)
    simulation = Simulation(plan, start_node)

    def terminate_and_hold() -> None:
        simulation.shutdowns.terminate(simulation.world.hosts[0])
        monkeypatch.setattr(simulation.budget, "may_crash", lambda host: False)

    simulation.world.plan(plan.heal_at - 1.0, terminate_and_hold)
    assert simulation.run()["shutdowns"] == 1
