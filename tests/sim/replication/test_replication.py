"""Schedules of the replication simulator."""

from collections import Counter
from collections.abc import Callable

import pytest

from gimmal.replication.replica_manager import ReplicaManager
from tests.sim.replication.runner import SCHEDULES
from tests.sim.schedules import Outcome
from tests.slow import slow_after

FEW, MANY = 100, 500
MUST_HAPPEN = (
    *("Append", "AppendAck", "Histories", "SnapshotAck", "SnapshotChunk", "VerifyLeader", "LeaderVerified"),
    *("LogsCompared", "commits", "replies", "undecided", "reads", "reads refused"),
    *("cuts", "crashes", "crashes of all nodes", "fences", "elections", "in-sync changes", "in-sync requests"),
    *("reassignments", "reassignments completed", "epochs for returning replicas"),
    *("leadership transfers", "replicas deleted"),
)


@pytest.mark.parametrize("seed", slow_after(30, range(1, FEW + 1)))
def test_a_schedule_holds(seed: int) -> None:
    outcome = SCHEDULES.run_one(seed)
    assert not outcome.check, SCHEDULES.report(outcome)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_many_schedules_hold_and_cover_all_events(report: Callable[[str], None]) -> None:
    totals = SCHEDULES.check(range(FEW + 1, MANY + 1))
    report(f"\n{totals.text()}")
    for name in MUST_HAPPEN:
        assert totals.counts[name], f"{name} never occurred in {totals.seeds} schedules"


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_for_any_hash_seed() -> None:
    assert len({SCHEDULES.digest_elsewhere(9, hash_seed) for hash_seed in ("1", "2")}) == 1
    assert SCHEDULES.replay(9)[1].digest != SCHEDULES.replay(10)[1].digest


@pytest.mark.source_only
def test_a_report_has_the_command_that_replays_the_schedule() -> None:
    changes = ((ReplicaManager, "drain", lambda _: lambda *_: 1 / 0),)
    text = SCHEDULES.report(SCHEDULES.run_one(1, changes), changes, "a rule")
    assert "seed 1 violates no error in a node" in text
    assert "python -m tests.sim.replication --seed 1 --without 'a rule'" in text


def test_a_report_says_that_a_violation_is_not_deterministic() -> None:
    outcome = Outcome(9, Counter(), 0.0, "recovery", "recovery: another violation")
    assert "NOT DETERMINISTIC" in SCHEDULES.report(outcome)
