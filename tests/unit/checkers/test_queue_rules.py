"""Each check of the ledgers for limits, schedules and retention accepts a right history, and detects a wrong one."""

from collections.abc import Iterable

import pytest
from hypothesis import given, strategies as st

from gimmal.testing import ConsistencyViolation
from tests.checkers.queue_rules import LimitLedger, RetentionLedger, ScheduleLedger


def rate_ledger(calls: Iterable[tuple[float, float]]) -> LimitLedger:
    ledger = LimitLedger(rate=20)
    for call in calls:
        ledger.delivered(*call)
    return ledger


def test_deliveries_at_the_rate_are_accepted_also_if_their_replies_arrive_together() -> None:
    rate_ledger((step / 20, step / 20) for step in range(1_000)).check().raise_if_wrong()
    rate_ledger([(0.0, 2.0)] * 42).check().raise_if_wrong()


@pytest.mark.parametrize("calls", [[(0.0, 2.0)] * 43, [(step / 20.1, step / 20.1) for step in range(1_000)]])
def test_a_burst_and_a_slightly_higher_rate_are_detected(calls: list[tuple[float, float]]) -> None:
    with pytest.raises(ConsistencyViolation, match="above the rate"):
        rate_ledger(calls).check().raise_if_wrong()


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 20)), max_size=15))
def test_the_rate_is_exceeded_exactly_if_a_period_has_too_many_calls(steps: list[tuple[int, int]]) -> None:
    calls = [(start, start + length) for start, length in steps]  # in hundredths of a second
    is_exceeded = any(
        5 * sum(start <= first and last <= end for first, last in calls) > end - start + 10
        for start, _ in calls
        for _, end in calls
        if start <= end
    )
    assert bool(rate_ledger((start / 100, end / 100) for start, end in calls).check().too_fast) is is_exceeded


def test_too_many_messages_in_flight_are_detected() -> None:
    ledger = LimitLedger(max_in_flight=2)
    for times in ((0, 2), (1, 3), (2, 4)):
        ledger.held(*times)
    ledger.check().raise_if_wrong()
    ledger.held(2.5, 2.6)
    assert (ledger.check().most_held, ledger.check().too_many) == (3, (2.5,))
    with pytest.raises(ConsistencyViolation, match="max_in_flight"):
        ledger.check().raise_if_wrong()


def schedule_ledger() -> ScheduleLedger:
    ledger = ScheduleLedger(every=0.5)
    for number, at in enumerate((10.0, 10.5, 12.0, 12.5)):
        ledger.fired(f"0-{number}", at)
    return ledger


def test_a_schedule_may_skip_times_during_faults_and_a_message_may_be_redelivered() -> None:
    ledger = schedule_ledger()
    ledger.fired("0-0", 10.0)
    ledger.available(9.6, 10.9)
    ledger.check().raise_if_wrong()
    assert (ledger.check().fired, ledger.check().skipped) == (4, 2)


@pytest.mark.parametrize(("at", "text"), [(10.5, "several messages: 1: 10.5"), (10.7, "not scheduled: 1: 10.7")])
def test_a_wrong_firing_is_detected(at: float, text: str) -> None:
    ledger = schedule_ledger()
    ledger.fired("0-9", at)
    with pytest.raises(ConsistencyViolation, match=text):
        ledger.check().raise_if_wrong()


def test_a_missing_time_is_detected() -> None:
    ledger = schedule_ledger()
    ledger.available(11.1, 12.6)
    with pytest.raises(ConsistencyViolation, match=r"was available: 1: 11\.5"):
        ledger.check().raise_if_wrong()


def messages(letters: str) -> list[tuple[str, str]]:
    return [(letter, f"0-{ord(letter.lower())}") for letter in letters]


@pytest.mark.parametrize(
    ("replay", "retained", "text"),
    [
        ("bcde", "def", ""),
        ("abcdef", "def", ""),
        ("cde", "def", "missing in a replay: 1: 'b'"),
        ("bce", "def", "missing in a replay: 1: 'd'"),
        ("bcd", "def", "missing in a replay: 1: 'e'"),
        ("bccde", "def", "out of order: 1: 'c'"),
        ("bdce", "def", "out of order: 1: 'c'"),
        ("bCde", "def", "id of another message: 1: 'C'"),
        ("bcde", "ef", "not retained: 1: 'd'"),
        ("bcde", "cdef", "beyond retention_length: 1: 'c'"),
    ],
)
def test_a_wrong_replay_or_retention_is_detected(replay: str, retained: str, text: str) -> None:
    ledger = RetentionLedger(retention_length=3)
    for message in messages("abcde"):  # the outcome of "f" is unknown
        ledger.produced(*message)
    (_, first_id), (_, last_id) = messages("be")
    ledger.replayed(messages(replay), first_id, last_id)
    result = ledger.check(messages(retained))
    if text:
        with pytest.raises(ConsistencyViolation, match=text):
            result.raise_if_wrong()
    else:
        result.raise_if_wrong()
