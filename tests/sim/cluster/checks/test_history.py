"""The history checks detect each kind of inconsistent result."""

from collections import Counter
from typing import Any

import pytest

from tests.sim.cluster.checks.history import ADD, CLAIM, DELETE, DONE, READ, REFUSED, SET, UNKNOWN, History, Operation
from tests.sim.violation import Violation


class HistoryBuilder:
    """Builds a history. Operations are sequential, unless `begin` and `end` are called separately."""

    def __init__(self, key: str) -> None:
        self.counts: Counter[str] = Counter()
        self.history = History(self.counts)
        self.key = key
        self.now = 0.0

    def begin(self, kind: str, argument: Any = None) -> Operation:
        self.now += 1.0
        return self.history.begin("k1", kind, self.key, argument, self.now)

    def end(self, operation: Operation, result: Any = None, outcome: str = DONE) -> None:
        self.now += 1.0
        self.history.end(operation, outcome, result, self.now)

    def record(self, kind: str, argument: Any = None, result: Any = None, outcome: str = DONE) -> None:
        self.end(self.begin(kind, argument), result, outcome)

    def at_end(self, value: Any) -> None:
        self.history.key(self.key).at_end(value)


def test_a_call_ends_once() -> None:
    builder = HistoryBuilder("register:1")
    operation = builder.begin(SET, "a")
    builder.end(operation, True)
    with pytest.raises(Violation, match="a call ends once"):
        builder.end(operation, True)


# -- counters -------------------------------------------------------------------------------------------------


def test_a_repeated_counter_result_is_detected() -> None:
    builder = HistoryBuilder("counter:1")
    one, other = builder.begin(ADD, 1), builder.begin(ADD, 1)
    builder.end(one, 1)
    with pytest.raises(Violation, match="counter results are unique"):
        builder.end(other, 1)


def test_a_decreasing_counter_is_detected() -> None:
    builder = HistoryBuilder("counter:1")
    for result in (1, 2, 3):
        builder.record(ADD, 1, result)
    builder.history.key(builder.key).may_be_lost = True
    builder.record(ADD, 1, 2)
    builder.history.key(builder.key).may_be_lost = False
    with pytest.raises(Violation, match="counters are monotonic"):
        builder.record(ADD, 7, 8)


def test_an_increment_applied_twice_is_detected() -> None:
    builder = HistoryBuilder("counter:1")
    builder.record(ADD, 1, 1)
    builder.record(ADD, 1, outcome=REFUSED)
    with pytest.raises(Violation, match="increments are applied once"):
        builder.record(READ, result=2)


def test_the_final_value_of_a_counter_is_the_sum_of_its_increments() -> None:
    builder = HistoryBuilder("counter:1")
    builder.record(ADD, 5, 5)
    builder.record(ADD, 1, outcome=UNKNOWN)
    builder.record(ADD, 10, outcome=REFUSED)
    builder.at_end(5)
    builder.at_end(6)
    for value in (4, 7, None):
        with pytest.raises(Violation, match="acknowledged increments are applied"):
            builder.at_end(value)


# -- claims ---------------------------------------------------------------------------------------------------


def test_two_winners_of_a_claim_are_detected() -> None:
    builder = HistoryBuilder("claim:1")
    builder.record(CLAIM, "a", True)
    with pytest.raises(Violation, match="a claim has one winner"):
        builder.record(CLAIM, "b", True)


def test_a_failed_claim_without_a_winner_is_detected() -> None:
    builder = HistoryBuilder("claim:1")
    builder.record(CLAIM, "a", outcome=REFUSED)
    with pytest.raises(Violation, match="a claim fails only if another succeeds"):
        builder.record(CLAIM, "b", False)


def test_a_failed_claim_that_was_applied_is_detected() -> None:
    builder = HistoryBuilder("claim:1")
    builder.record(CLAIM, "a", outcome=UNKNOWN)
    builder.record(CLAIM, "b", False)
    with pytest.raises(Violation, match="values read were written"):
        builder.record(READ, result="b")


def test_a_lost_claim_is_detected() -> None:
    builder = HistoryBuilder("claim:1")
    builder.record(CLAIM, "a", True)
    builder.at_end("a")
    with pytest.raises(Violation, match="a claim has one winner"):
        builder.at_end(None)


# -- registers ------------------------------------------------------------------------------------------------


def test_a_value_that_was_never_written_is_detected() -> None:
    with pytest.raises(Violation, match="values read were written"):
        HistoryBuilder("register:1").record(READ, result="a")


def test_a_refused_write_that_was_applied_is_detected() -> None:
    builder = HistoryBuilder("register:1")
    builder.record(SET, "a", outcome=REFUSED)
    with pytest.raises(Violation, match="values read were written"):
        builder.record(READ, result="a")
    builder = HistoryBuilder("register:1")
    write = builder.begin(SET, "a")
    builder.record(READ, result="a")
    with pytest.raises(Violation, match="refused writes are not applied"):
        builder.end(write, outcome=REFUSED)


def test_a_replaced_value_is_stale() -> None:
    builder = HistoryBuilder("register:1")
    builder.record(SET, "a")
    builder.record(SET, "b")
    builder.record(READ, result="b")
    with pytest.raises(Violation, match="no stale reads"):
        builder.record(READ, result="a")


def test_concurrent_writes_are_not_stale() -> None:
    builder = HistoryBuilder("register:1")
    builder.record(SET, "a", outcome=UNKNOWN)
    one, other = builder.begin(SET, "b"), builder.begin(SET, "c")
    builder.end(one)
    read = builder.begin(READ)
    builder.end(other)
    builder.end(read, "b")
    for value in ("a", "b", "c"):
        builder.record(READ, result=value)


def test_an_absent_key_without_a_later_delete_is_stale() -> None:
    builder = HistoryBuilder("deleted:1")
    builder.record(SET, "a")
    builder.record(DELETE, outcome=UNKNOWN)
    builder.record(READ)
    builder = HistoryBuilder("deleted:1")
    builder.record(DELETE)
    builder.record(SET, "a")
    with pytest.raises(Violation, match="no stale reads"):
        builder.record(READ)


def test_a_version_identifies_one_value() -> None:
    builder = HistoryBuilder("register:1")
    for value in ("a", "b"):
        builder.begin(SET, value)
    one, other = builder.begin(READ), builder.begin(READ)
    one.version = other.version = 7
    builder.end(one, "a")
    with pytest.raises(Violation, match="one version, one value"):
        builder.end(other, "b")


def test_a_stale_final_value_is_detected() -> None:
    builder = HistoryBuilder("register:1")
    builder.record(SET, "a")
    builder.record(SET, "b")
    builder.at_end("b")
    for value in ("a", None):
        with pytest.raises(Violation, match="no stale reads: final read"):
            builder.at_end(value)


def test_an_expiring_key_may_be_absent_but_has_only_written_values() -> None:
    builder = HistoryBuilder("fleeting:1")
    builder.record(SET, "a")
    builder.record(SET, "b")
    builder.record(READ)
    builder.record(READ, result="a")
    builder.at_end(None)
    with pytest.raises(Violation, match="values read were written"):
        builder.record(READ, result="c")


def test_keys_of_a_lost_partition_may_lose_acknowledged_writes() -> None:
    builder = HistoryBuilder("counter:1")
    builder.record(ADD, 1, 1)
    builder.history.allow_loss(lambda key: True)
    builder.record(ADD, 1, 1)
    builder.at_end(None)
    assert builder.history.key("counter:2").may_be_lost
