"""A backlog drains from nodes whose limit was lowered below their data."""

from dataclasses import replace

import pytest

from tests.sim.cluster import plan as kinds
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import Machine, Plan, with_limits
from tests.sim.cluster.simulation import Simulation
from tests.sim.cluster.transactions.full_nodes import FullNodes


@pytest.mark.slow
def test_a_node_above_its_limit_drains(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ("n1", "n2", "n3")
    machines = tuple(Machine(name, 0.1, len(names), is_durable=True, zone="") for name in names)
    plan = Plan(1, (kinds.FULL_NODES,), machines, tuple(map(kinds.address_of, names)), NetworkConditions(), batches=10)
    plan = with_limits(plan, [kinds.BACKLOG])
    monkeypatch.setattr(FullNodes, "begin", lambda _: None)
    simulation = Simulation(plan, start_node)

    def set_limits(factor: float) -> None:
        assert plan.limits.max_memory_bytes
        limits = replace(plan.limits, max_memory_bytes=int(factor * plan.limits.max_memory_bytes))
        for host in simulation.world.hosts:
            assert host.core is not None
            host.core.data.serving.components.memory.limits = limits
            host.core.data.wake_all()

    simulation.world.plan(3.0, lambda: set_limits(1.15))
    simulation.world.plan(0.45 * plan.heal_at, lambda: set_limits(1.0))
    counts = simulation.run()
    assert counts["full_backlogs_drained"]
