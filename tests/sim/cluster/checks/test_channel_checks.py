"""The checks of subscriptions detect their violations, and accept correct sequences."""

import pytest

from tests.sim.cluster.checks.channel_checks import (
    PENDING,
    PUBLISHED,
    REFUSED,
    UNKNOWN,
    Sent,
    SubscriptionChecks,
    end_call,
)
from tests.sim.violation import Violation

NEWS, SPORTS = b"news", b"sports"


def checks_of(*outcomes: str) -> SubscriptionChecks:
    """Return the checks of a subscription that was confirmed before messages with these outcomes were published."""
    checks = SubscriptionChecks("k1", {NEWS: [Sent(1.0, outcome) for outcome in outcomes]})
    checks.confirmed_at = 0.5
    return checks


def test_messages_in_order_pass() -> None:
    checks = checks_of(PUBLISHED, PUBLISHED, PENDING)
    for number in range(3):
        checks.on_message(NEWS, number)
    assert checks.has(NEWS, 2)
    assert checks.unreported(()) == []


def test_a_missing_message_without_a_gap_is_detected() -> None:
    checks = checks_of(PUBLISHED, PUBLISHED, PUBLISHED)
    checks.on_message(NEWS, 0)
    with pytest.raises(Violation, match=r"reported as a gap.*\[1\] are missing"):
        checks.on_message(NEWS, 2)


@pytest.mark.parametrize("missed", [1, None])
def test_a_gap_covers_missing_messages(missed: int | None) -> None:
    checks = checks_of(PUBLISHED, PUBLISHED, PUBLISHED)
    checks.on_message(NEWS, 0)
    checks.on_gap(missed)
    checks.on_message(NEWS, 2)


@pytest.mark.parametrize("missed", [1, 3])
def test_a_gap_of_the_wrong_size_is_detected(missed: int) -> None:
    checks = checks_of(*[PUBLISHED] * 4)
    checks.on_message(NEWS, 0)
    checks.on_gap(missed)
    with pytest.raises(Violation, match="gaps are exact"):
        checks.on_message(NEWS, 3)


@pytest.mark.parametrize("missed", [1, 2])
def test_a_message_with_an_unknown_outcome_may_be_missing(missed: int) -> None:
    checks = checks_of(PUBLISHED, UNKNOWN, PUBLISHED, PUBLISHED)
    checks.on_message(NEWS, 0)
    checks.on_gap(missed)
    checks.on_message(NEWS, 3)


def test_a_message_with_an_unknown_outcome_may_arrive_late_but_only_once() -> None:
    checks = checks_of(UNKNOWN, PUBLISHED)
    checks.on_message(NEWS, 1)
    checks.on_message(NEWS, 0)
    with pytest.raises(Violation, match="no duplicate messages"):
        checks.on_message(NEWS, 0)


def test_an_acknowledged_message_must_not_arrive_late() -> None:
    checks = checks_of(PUBLISHED, PUBLISHED)
    checks.on_gap(None)
    checks.on_message(NEWS, 1)
    with pytest.raises(Violation, match="in order"):
        checks.on_message(NEWS, 0)


def test_an_unreported_loss_of_the_last_message_is_detected() -> None:
    checks = checks_of(PUBLISHED, PUBLISHED)
    checks.on_message(NEWS, 0)
    assert checks.unreported(()) == [f"k1 has no gap for the missing [1] of {NEWS!r}"]
    assert checks.unreported((NEWS,)) == []
    checks.on_gap(1)
    assert checks.unreported(()) == []


def test_messages_before_the_confirmation_are_not_required() -> None:
    checks = checks_of(PUBLISHED, PUBLISHED, PUBLISHED)
    checks.confirmed_at = 2.0
    checks.on_message(NEWS, 1)
    assert checks.unreported(()) == []


def test_a_gap_of_a_pattern_may_be_in_any_of_its_channels() -> None:
    channels = {name: [Sent(1.0, PUBLISHED) for _ in range(3)] for name in (NEWS, SPORTS)}
    checks = SubscriptionChecks("k1", channels)
    checks.confirmed_at = 0.5
    for name in (NEWS, SPORTS):
        checks.on_message(name, 0)
    checks.on_gap(1)
    checks.on_message(NEWS, 1)
    checks.on_message(SPORTS, 2)
    with pytest.raises(Violation, match="only subscribed channels"):
        checks.on_message(b"weather", 0)


def test_delivery_of_a_refused_message_is_detected() -> None:
    with pytest.raises(Violation, match="refused messages"):
        checks_of(REFUSED).on_message(NEWS, 0)
    sent = [Sent(1.0, PENDING)]
    checks = SubscriptionChecks("k1", {NEWS: sent})
    checks.on_message(NEWS, 0)
    with pytest.raises(Violation, match="refused messages"):
        end_call(NEWS, sent, REFUSED)
