"""The checkers of counters and sets."""

import pytest

from gimmal.errors import InvalidArgument
from gimmal.testing import ConsistencyViolation, CounterLedger, SetLedger


def ledger_of(*totals: int, open_count: int = 0, start: int = 0) -> CounterLedger:
    """Return a ledger of sequential increments by 1 with these totals."""
    ledger = CounterLedger(start)
    for time, total in enumerate(totals):
        ledger.acknowledge(total, time, time + 0.5)
    for _ in range(open_count):
        ledger.leave_open()
    return ledger


@pytest.mark.parametrize("final", [3, 4, 5])
def test_a_counter_may_contain_increments_with_an_unknown_result(final: int) -> None:
    result = ledger_of(1, 2, 3, open_count=2).check(final)
    result.raise_if_wrong()
    assert (result.least, result.most) == (3, 5)


def test_a_counter_can_start_at_any_value_and_steps_can_differ() -> None:
    ledger = CounterLedger(start=100)
    ledger.acknowledge(110, 0, 1, amount=10)
    ledger.leave_open(amount=5)
    ledger.acknowledge(117, 2, 3, amount=2)
    ledger.check(117).raise_if_wrong()


def test_lost_increments_are_reported() -> None:
    result = ledger_of(1, 2, 3).check(1)
    assert result.lost == 2
    with pytest.raises(ConsistencyViolation, match=r"the counter is 1; .* allow 3 to 3\n  lost increments: 2"):
        result.raise_if_wrong()


def test_unrequested_increments_are_reported() -> None:
    assert ledger_of(1, 2, open_count=1).check(5).phantoms == 2


def test_a_total_returned_twice_is_reported() -> None:
    result = ledger_of(1, 2, 2).check(3)
    assert (result.lost, result.phantoms, result.duplicates) == (0, 0, (2,))
    with pytest.raises(ConsistencyViolation, match="include the same increment twice: 1: 2"):
        result.raise_if_wrong()


def test_overlapping_steps_are_reported() -> None:
    ledger = CounterLedger()
    ledger.acknowledge(5, 0, 9, amount=5)
    ledger.acknowledge(7, 0, 9, amount=3)
    assert ledger.check(8).duplicates == (7,)


@pytest.mark.parametrize("total", [0, 9])
def test_an_impossible_total_is_reported(total: int) -> None:
    assert ledger_of(total, open_count=3).check(2).impossible == (total,)


def test_totals_that_decrease_are_reported() -> None:
    result = ledger_of(2, 1).check(2)
    assert result.backwards == ((2, 1),)
    with pytest.raises(ConsistencyViolation, match=r"returned no higher total: 1: \(2, 1\)"):
        result.raise_if_wrong()


def test_totals_of_concurrent_increments_can_have_any_order() -> None:
    ledger = CounterLedger()
    ledger.acknowledge(2, 0, 5)
    ledger.acknowledge(1, 5, 6)
    ledger.check(2).raise_if_wrong()


def test_a_counter_ledger_accepts_increments_only() -> None:
    with pytest.raises(InvalidArgument):
        CounterLedger().acknowledge(1, 0, 1, amount=0)
    with pytest.raises(InvalidArgument):
        CounterLedger().leave_open(amount=-1)


def test_a_correct_set_has_no_faults() -> None:
    ledger = SetLedger()
    ledger.acknowledge("a")
    ledger.leave_open("b")
    ledger.leave_open("c")
    ledger.refuse("d")
    ledger.check(["a", "b"]).raise_if_wrong()


def test_every_fault_of_a_set_is_reported() -> None:
    ledger = SetLedger()
    for element in "ab":
        ledger.acknowledge(element)
    ledger.refuse("c")
    result = ledger.check(["b", "b", "c", "d"])
    assert result.lost == ("a",)
    assert result.phantoms == ("d",)
    assert result.undead == ("c",)
    assert result.duplicates == ("b",)
    with pytest.raises(ConsistencyViolation) as caught:
        result.raise_if_wrong()
    assert str(caught.value).splitlines() == [
        "the set has 4 elements",
        "  confirmed but missing: 1: 'a'",
        "  present but never written: 1: 'd'",
        "  present although refused: 1: 'c'",
        "  present more than once: 1: 'b'",
    ]


def test_the_best_reply_of_an_operation_counts() -> None:
    ledger = SetLedger()
    ledger.refuse("a")
    ledger.leave_open("b")
    ledger.refuse("b")
    ledger.acknowledge("a")
    ledger.check(["a", "b"]).raise_if_wrong()


def test_a_long_list_of_faults_is_shortened() -> None:
    ledger = SetLedger()
    for number in range(100):
        ledger.acknowledge(number)
    with pytest.raises(ConsistencyViolation, match=r"missing: 100: 0, 1, 2, 3, 4, 5, 6, 7, and 92 more"):
        ledger.check([]).raise_if_wrong()
