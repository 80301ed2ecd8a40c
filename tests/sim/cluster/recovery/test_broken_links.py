"""The check of broken links tells a late first reaction from a table that does not come to rest."""

from dataclasses import replace
from itertools import cycle
from random import Random

import pytest

from gimmal.cluster.meta.commands import set_weight_command
from tests.sim.cluster.node_subject import PARTITIONS, start_node
from tests.sim.cluster.plan import short_plan
from tests.sim.cluster.recovery import broken_links
from tests.sim.cluster.simulation import Simulation
from tests.sim.violation import Violation

pytestmark = pytest.mark.slow


def check_with_changes(*, wakes_partitions: bool, lasting_s: int) -> None:
    """Change the table twice a second, from the start of the probe in which it should be at rest."""
    simulation = Simulation(replace(short_plan(1), kinds=(), weights={}), start_node)
    simulation.run()
    world, weights = simulation.world, cycle((100, 101))
    for host in world.hosts:
        simulation.operator._set_weight(host.name, 100)
    world.run(world.now + 40.0)  # until the keys of the workload have expired
    settled_s = broken_links._SETTLING_PROBES * broken_links._PROBE_S

    def write_to_all() -> None:
        simulation.workload.probe(range(PARTITIONS))

    if wakes_partitions:
        world.plan_in(settled_s + 1.0, write_to_all)
    for step in range(2 * lasting_s):
        world.plan_in(settled_s + step / 2, lambda: simulation.operator._send(set_weight_command("n1", next(weights))))
    broken_links.check_broken_links(world, simulation.faults, simulation.workload, Random(1), lambda: 0.0)


def test_the_table_may_change_when_idle_partitions_get_their_first_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broken_links, "_TABLE_CHANGES_MAX", 0)
    check_with_changes(wakes_partitions=True, lasting_s=0)


@pytest.mark.parametrize("wakes_partitions", [False, True])
def test_other_changes_are_a_violation(wakes_partitions: bool) -> None:
    with pytest.raises(Violation, match="comes to rest"):
        check_with_changes(wakes_partitions=wakes_partitions, lasting_s=4)
