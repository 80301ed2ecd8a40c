"""Schedules of the lease simulator, and ablations that they must detect."""

from collections.abc import Callable

import pytest

from tests.sim.cluster.leases.read_checks import CHECK
from tests.sim.cluster.leases.runner import SCHEDULES
from tests.sim.mutants.leases import BY_TITLE
from tests.slow import slow_after

FEW, MANY = 20, 200
MUST_HAPPEN = ("reads", "replies under a lease", "leaders")
QUICK = {
    "fencing without waiting for the lease": 1,
    "grant to a fenced node": 1,
    "new meta leader ignores granted leases": 10,
    "leader moved without waiting for the lease": 40,
    "node reads its clock before the socket": 25,
    "voter reads its clock before the socket": 45,
    "lease granted without a table version": 1,
    "lease counted from the receipt of the grant": 40,
    "lease confirmed by an earlier quorum round": 30,
    "lease granted without a quorum round": 12,
    "voters accept a lower term": 67,
    "no drift allowance": 74,
    "clock that stops while suspended": 36,
    "no margin": 79,
    "reads served during a leadership transfer": 8,
    "leader resumes after a transfer timeout": 3,
}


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


@pytest.mark.parametrize("rule", slow_after(8, QUICK))
def test_a_missing_rule_is_detected(rule: str) -> None:
    seed = QUICK[rule]
    assert SCHEDULES.run_one(seed, BY_TITLE[rule].changes).check == CHECK, f"not detected by seed {seed}: search again"


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_for_any_hash_seed() -> None:
    assert len({SCHEDULES.digest_elsewhere(9, hash_seed) for hash_seed in ("1", "2")}) == 1
    assert SCHEDULES.replay(9)[1].digest != SCHEDULES.replay(10)[1].digest


@pytest.mark.slow
def test_a_report_has_the_command_that_replays_the_schedule() -> None:
    rule = "fencing without waiting for the lease"
    changes = BY_TITLE[rule].changes
    text = SCHEDULES.report(SCHEDULES.run_one(QUICK[rule], changes), changes, rule)
    assert CHECK in text
    assert f"python -m tests.sim.cluster.leases --seed {QUICK[rule]} --without {rule!r}" in text
    assert "python -m tests.sim.cluster.leases --seed 9" in SCHEDULES.report(SCHEDULES.run_one(9))
