"""Schedules of whole clusters. Each one is determined by its seed."""

import re

import pytest

from gimmal.node.core import NodeCore
from gimmal.node.data.memory import MemoryLimits
from tests.sim.cluster import world
from tests.sim.cluster.events import RARE_FAULTS, cover_calm_events, cover_common_events, cover_rare_fault
from tests.sim.cluster.node_subject import start_node
from tests.sim.cluster.plan import draw_plan, short_plan
from tests.sim.cluster.runner import SCHEDULES
from tests.sim.cluster.simulation import Simulation


def test_a_short_schedule_holds() -> None:
    """This shows that the simulator still fits the product. `.ci/run` runs new schedules for each commit."""
    assert Simulation(short_plan(1), start_node).run()["operations_done"]


def test_half_of_the_plans_have_three_nodes_with_disks_and_no_limits() -> None:
    ordinary = [plan for plan in map(draw_plan, range(100)) if plan.is_ordinary]
    assert len(ordinary) == 50
    for plan in ordinary:
        assert [machine.stores_replicas for machine in plan.machines] == [True] * 3
        assert plan.limits == MemoryLimits()


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_few_schedules_hold_and_produce_all_common_events() -> None:
    for seed, counts in cover_common_events().items():
        lacks_cluster = counts["schedules_with_disasters"] or counts["refused_bootstraps"]
        assert counts["batches"] >= 300 or lacks_cluster, f"the clients of seed {seed} stop early"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", RARE_FAULTS)
def test_a_rare_fault_produces_its_events(kind: str) -> None:
    cover_rare_fault(kind)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_calm_schedules_hold_and_produce_their_events() -> None:
    cover_calm_events()


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_for_any_hash_seed() -> None:
    assert SCHEDULES.digest_elsewhere(1, "1") == SCHEDULES.digest_elsewhere(1, "2")


@pytest.mark.source_only
def test_an_exception_in_a_node_is_a_violation() -> None:
    outcome = SCHEDULES.run_one(1, ((NodeCore, "tick", lambda _: lambda *_: 1 / 0),))
    assert outcome.check == "no error in a node"
    assert re.search(r" at [0-9.]+: ZeroDivisionError", outcome.violation)


@pytest.mark.source_only
def test_a_node_that_requests_ticks_in_a_loop_is_detected() -> None:
    changes = ((world, "TURNS_MAX", lambda _: 1000), (NodeCore, "next_deadline", lambda _: lambda _: 0.0))
    assert SCHEDULES.run_one(1, changes).check == "bounded work"
