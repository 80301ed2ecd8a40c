"""Schedules of the lease simulator."""

from collections.abc import Callable

import pytest

from tests.sim.cluster.leases.read_checks import CHECK
from tests.sim.cluster.leases.runner import SCHEDULES
from tests.sim.mutants.registry import MUTANTS
from tests.slow import slow_after

FEW, MANY = 20, 100
MUST_HAPPEN = ("reads", "replies under a lease", "direct replies", "leaders")


@pytest.mark.parametrize("seed", slow_after(5, range(1, FEW + 1)))
def test_a_schedule_holds(seed: int) -> None:
    outcome = SCHEDULES.run_one(seed)
    assert not outcome.check, SCHEDULES.report(outcome)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_many_schedules_hold_and_cover_all_events(report: Callable[[str], None]) -> None:
    totals = SCHEDULES.check(range(FEW + 1, MANY + 1))
    report(f"\n{totals.text()}")
    for name in MUST_HAPPEN:
        assert totals.counts[name] > totals.seeds, f"{name} is rare in {totals.seeds} schedules: {totals.text()}"


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_for_any_hash_seed() -> None:
    assert len({SCHEDULES.digest_elsewhere(9, hash_seed) for hash_seed in ("1", "2")}) == 1
    assert SCHEDULES.replay(9)[1].digest != SCHEDULES.replay(10)[1].digest


@pytest.mark.slow
def test_schedules_detect_a_stale_read() -> None:
    changes = MUTANTS["fencing without waiting for the lease"].changes
    assert any(SCHEDULES.run_one(seed, changes).check == CHECK for seed in range(1, MANY + 1))
