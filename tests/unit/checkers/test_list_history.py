"""The checker of lists accepts what is allowed, and detects each kind of violation."""

import pytest

from tests.checkers.list_history import ListHistory, Span


@pytest.fixture
def history() -> ListHistory:
    """A list to which "a" and then "b" were pushed."""
    found = ListHistory()
    found.pushed("k", "a", Span(0, 1))
    found.pushed("k", "b", Span(2, 3))
    return found


def test_concurrent_calls_and_unknown_outcomes_are_no_violation(history: ListHistory) -> None:
    history.pushed("k", "applied", None)
    history.pushed("k", "not applied", None)
    history.popped("k", ["b"], Span(4, 6))
    history.moved("k", "other", "a", Span(5, 7))
    history.popped("other", [], Span(6, 8))
    assert history.violations({"k": ["applied"], "other": ["a"]}) == []


@pytest.mark.parametrize(
    ("popped", "left", "text"),
    [
        (["a"], ["a", "b"], "item 'a' was taken 2 times"),
        (["a"], [], "1 items are lost, such as 'b'"),
        (["a"], ["b", "c"], "item 'c' was never pushed"),
        (["b"], ["a"], "item 'b' was taken in list 'k' by 5.000, while the older item 'a' was there"),
        ([], ["a", "b"], "no item was found in list 'k'"),
    ],
)
def test_a_violation_is_detected(history: ListHistory, popped: list[str], left: list[str], text: str) -> None:
    history.popped("k", popped, Span(4, 5))
    assert text in history.violations({"k": left})[0]


def test_the_order_of_the_remaining_items_is_checked(history: ListHistory) -> None:
    assert history.violations({"k": ["b", "a"]})


def test_an_item_that_is_moved_twice_is_detected(history: ListHistory) -> None:
    for _ in range(2):
        history.moved("k", "other", "a", Span(4, 5))
    assert history.violations({"k": ["b"], "other": ["a"]}) == ["item 'a' was taken 2 times"]


def test_only_a_report_of_the_client_excuses_overtaking_and_loss(history: ListHistory) -> None:
    history.put_back(["a"])
    assert history.violations({"k": ["b", "a"]}) == []
    history.excuse(1)
    assert (history.violations({"k": ["b"]}), len(history.violations({"k": []}))) == ([], 1)
