"""Schedules of the replication simulator, and ablations that they must detect."""

from collections import Counter
from collections.abc import Callable

import pytest

from tests.sim.mutants.page import page
from tests.sim.mutants.registry import RULES
from tests.sim.mutants.search import Found, Search, search_schedules
from tests.sim.replication.runner import FOUND_SEEDS, SCHEDULES, first_detection
from tests.sim.schedules import Outcome, read_seeds
from tests.slow import slow_after

FEW, MANY = 100, 500
MUST_HAPPEN = (
    *("Append", "AppendAck", "Histories", "SnapshotAck", "SnapshotChunk", "VerifyLeader", "LeaderVerified"),
    *("commits", "replies", "undecided", "reads", "reads refused"),
    *("cuts", "crashes", "fences", "elections", "in-sync changes", "in-sync requests"),
    *("reassignments", "reassignments completed", "epochs for returning replicas"),
    *("leadership transfers", "replicas deleted"),
)
QUICK = {
    "commit below minISR": 60,
    "restarted replica kept in the ELR": 60,
    "restarted replica kept in the ISR": 60,
    "ELR never emptied": 60,
    "no epoch fence on append": 60,
    "deduplication only at receipt": 60,
    "reassignment completed without a quorum": 100,
    "reassignment completed with fewer in-sync replicas": 100,
    "reassignment removes the leader": 60,
    "replica deleted before it is replaced": 60,
    "snapshot without session replies": 100,
    "logs aligned below the last common entry": 100,
    "pending ISR dropped after any refusal": 200,
    "read before the no-op has committed": 300,
    "read without a lease not confirmed": 1_000,
    "deduplication only in the leader's memory": 1_100,
    "floor not enforced": 600,
    "mixed snapshot chunks": 600,
    "replica returns in the same epoch": 600,
    "pending ISR members not counted": 300,
    "ISR joined before the epoch start offset": 1_000,
    "log base without its epoch": 200,
}


@pytest.mark.parametrize("seed", [*read_seeds(FOUND_SEEDS), *slow_after(30, range(1, FEW + 1))])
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


@pytest.mark.parametrize("rule", slow_after(11, QUICK))
@pytest.mark.source_only
def test_a_missing_rule_is_detected(rule: str) -> None:
    assert first_detection(RULES[rule].changes, range(1, QUICK[rule] + 1)) is not None


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_for_any_hash_seed() -> None:
    assert len({SCHEDULES.digest_elsewhere(9, hash_seed) for hash_seed in ("1", "2")}) == 1
    assert SCHEDULES.replay(9)[1].digest != SCHEDULES.replay(10)[1].digest


@pytest.mark.source_only
def test_the_page_says_of_each_rule_how_it_is_noticed() -> None:
    caught, stuck = (
        search_schedules(Search("Sessions", "deduplication only at receipt", 1, 60.0)),
        Found("no deduplication of ISR requests", 9, 1.0, 3, 3, "a|b", True),
    )
    text = page([caught, stuck, Found("pending ISR members not counted", 1_000)], 1, 60.0)
    assert f"| deduplication only at receipt | {caught.text} | `replication_retry` | {caught.place} |" in text
    assert "| no deduplication of ISR requests | no progress: a/b | `replication_request_again` | 3 |" in text
    assert "| pending ISR members not counted | not detected | `replication_max_isr` | 1,000 |" in text
    assert caught.line().split()[-1] in caught.text
    assert "## Snapshots" not in text


@pytest.mark.source_only
def test_a_report_has_the_command_that_replays_the_schedule() -> None:
    rule = "deduplication only at receipt"
    changes = RULES[rule].changes
    detected = first_detection(changes, range(1, QUICK[rule] + 1))
    assert detected is not None
    text = SCHEDULES.report(detected, changes, rule)
    assert detected.violation in text
    assert f"python -m tests.sim.replication --seed {detected.seed} --without {rule!r}" in text


def test_a_report_says_that_a_violation_is_not_deterministic() -> None:
    outcome = Outcome(9, Counter(), 0.0, "recovery", "recovery: another violation")
    assert "NOT DETERMINISTIC" in SCHEDULES.report(outcome)
