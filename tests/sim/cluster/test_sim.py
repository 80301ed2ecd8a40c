"""Schedules of whole clusters. Each one is determined by its seed."""

import re
from collections.abc import Callable

import pytest

from gimmal.node.core import NodeCore
from tests.sim.cluster import world
from tests.sim.cluster.events import COVERING_SEEDS, STORE_COMMAND, cover_events
from tests.sim.cluster.runner import FOUND_SEEDS, SCHEDULES
from tests.sim.schedules import read_seeds
from tests.slow import slow_after

SAMPLE = (82, 265, 1571)
"""Short schedules. `.ci/run` runs new ones for each commit."""


@pytest.mark.parametrize("seed", slow_after(len(SAMPLE), dict.fromkeys((*SAMPLE, *read_seeds(FOUND_SEEDS)))))
def test_a_schedule_holds(seed: int) -> None:
    outcome = SCHEDULES.run_one(seed)
    assert not outcome.check, SCHEDULES.report(outcome)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_few_schedules_hold_and_produce_all_events(report: Callable[[str], None]) -> None:
    stored = read_seeds(COVERING_SEEDS)
    counts_by_seed = cover_events(stored)
    if len(counts_by_seed) > len(stored):
        report(f"the seeds of {COVERING_SEEDS.name} no longer produce all events; store new ones: {STORE_COMMAND}")
    for seed, counts in counts_by_seed.items():
        assert counts["batches"] >= 300 or counts["schedules_with_disasters"], f"the clients of seed {seed} stop early"


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_for_any_hash_seed() -> None:
    assert SCHEDULES.digest_elsewhere(265, "1") == SCHEDULES.digest_elsewhere(265, "2")


@pytest.mark.source_only
def test_an_exception_in_a_node_is_a_violation() -> None:
    outcome = SCHEDULES.run_one(1, ((NodeCore, "tick", lambda _: lambda *_: 1 / 0),))
    assert outcome.check == "no error in a node"
    assert re.search(r" at [0-9.]+: ZeroDivisionError", outcome.violation)


@pytest.mark.source_only
def test_a_node_that_requests_ticks_in_a_loop_is_detected() -> None:
    changes = ((world, "TURNS_MAX", lambda _: 1000), (NodeCore, "next_deadline", lambda _: lambda _: 0.0))
    assert SCHEDULES.run_one(1, changes).check == "bounded work"
