"""A restart of all nodes in an order of messages that random schedules rarely draw."""

from typing import Any

import pytest

from gimmal.wire.peer_messages import AppendEntries, MetaReply
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.host import Host
from tests.sim.cluster.network import NetworkConditions
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import Machine, Plan
from tests.sim.cluster.simulation import Simulation

pytestmark = pytest.mark.slow


def test_a_node_keeps_its_replicas_if_it_is_registered_before_it_has_the_table() -> None:
    """The journal begins with the table of a cluster of one, in which the other nodes have no replicas."""
    machines = tuple(
        Machine(name, 0.1, expect=int(name == "n1"), is_durable=True, zone="", stores_replicas=True)
        for name in ("n1", "n2", "n3")
    )
    plan = Plan(1, (), machines, (kinds.address_of("n1"),), NetworkConditions(), batches=10, heal_at=9.0)
    simulation = Simulation(plan, start_node)
    world, send = simulation.world, simulation.world.network.send
    first_tables: dict[str, int] = {}

    def send_without_news(source: Host, address: str, message: Any, at: float) -> None:
        """Hide each newer table from the follower of the meta group, also after its registration."""
        (target,) = (host for host in world.hosts if host.address == address)
        if world.now < 8.0 and target is not source:
            message.table_version = 0
            if type(message) is AppendEntries:
                message.commit = 0
            if type(message) is MetaReply and target.table is not None:
                first_tables[target.name] = target.table.version
        send(source, address, message, at)

    def restart_two() -> None:
        for host in world.hosts:
            world.kill(host)
        world.network.send = send_without_news  # type: ignore[method-assign]
        for host in world.hosts[1:]:
            world.start(host)

    world.plan(5.0, restart_two)
    simulation.run_faults()
    assert 1 in first_tables.values()
    assert simulation.world.counts["operations_done"]
