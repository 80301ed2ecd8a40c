"""The ledger of channels detects each kind of error."""

from itertools import count

import pytest
from hypothesis import given, strategies as st

from gimmal.testing import ConsistencyViolation
from tests.checkers.channel_ledger import ChannelLedger, ChannelResult

GAP = None
"""A gap of unknown size; a number is one of that size, and text is a message."""


def ledger_of(*elements: str, publisher: str = "p") -> ChannelLedger:
    """Return a ledger of messages that were published while `s` was subscribed."""
    ledger = ChannelLedger()
    ledger.subscribed("s")
    publish(ledger, *elements, publisher=publisher)
    return ledger


def publish(ledger: ChannelLedger, *elements: str, publisher: str = "p") -> None:
    for element in elements:
        ledger.begin(element, publisher)
        ledger.acknowledge(element)


def give(ledger: ChannelLedger, *events: str | int | None, subscriber: str = "s") -> ChannelResult:
    for event in events:
        if isinstance(event, str):
            ledger.received(subscriber, event)
        else:
            ledger.missed(subscriber, event)
    return ledger.check()


def faults_of(result: ChannelResult) -> dict[str, object]:
    """Return the errors found, by kind."""
    counts = ("published", "received", "missed", "unknown")
    found = {name: value for name, value in vars(result).items() if name not in counts and value}
    if found:
        with pytest.raises(ConsistencyViolation):
            result.raise_if_wrong()
    else:
        result.raise_if_wrong()
    return found


def test_a_complete_channel_has_no_faults() -> None:
    result = give(ledger_of(*"abcdefg"), "a", 2, "d", GAP, "g")
    assert faults_of(result) == {}
    assert (result.published, result.received, result.missed, result.unknown) == (7, 3, 2, 1)


def test_an_empty_ledger_has_no_faults() -> None:
    assert faults_of(ChannelLedger().check()) == {}


# -- lost


def test_a_missing_message_outside_a_gap_is_lost() -> None:
    result = give(ledger_of(*"abc"), "a", "c")
    assert faults_of(result) == {"lost": (("s", "b"),)}
    with pytest.raises(ConsistencyViolation) as caught:
        result.raise_if_wrong()
    assert str(caught.value).splitlines() == [
        "3 messages were published, 2 received, 0 reported as missed, and 0 gaps have no number",
        "  published, but neither received nor in a gap: 1: ('s', 'b')",
    ]


def test_the_last_message_can_be_lost_too() -> None:
    assert faults_of(give(ledger_of(*"ab"), "a")) == {"lost": (("s", "b"),)}
    assert faults_of(give(ledger_of(*"ab"), "a", 1)) == {}


def test_a_gap_covers_the_missing_messages_at_its_place_only() -> None:
    assert faults_of(give(ledger_of(*"abcd"), GAP, "a", "c", "d", GAP)) == {"lost": (("s", "b"),)}


def test_a_gap_covers_its_number_of_messages() -> None:
    assert faults_of(give(ledger_of(*"abcd"), "a", 1, "d")) == {"lost": (("s", "c"),)}


def test_each_subscription_is_checked_separately() -> None:
    ledger = ledger_of(*"ab")
    ledger.subscribed("t")
    publish(ledger, "c")
    give(ledger, "a", "b", "c")
    assert faults_of(ledger.check()) == {"lost": (("t", "c"),)}
    assert faults_of(give(ledger, "c", subscriber="t")) == {}


def test_messages_in_flight_at_the_subscription_may_be_missing_or_in_a_gap() -> None:
    ledger = ChannelLedger()
    publish(ledger, "a", "b")
    ledger.begin("c")
    ledger.subscribed("s")
    ledger.acknowledge("c")
    publish(ledger, "d")
    assert faults_of(ledger.check()) == {"lost": (("s", "d"),)}
    assert faults_of(give(ledger, 2, "d")) == {}


# -- unknown results


def test_a_message_without_a_reply_may_be_delivered_missing_or_in_a_gap() -> None:
    for events in (("a", "b", "c"), ("a", "c"), ("a", 1, "c"), ("a", GAP, "c")):
        ledger = ledger_of("a")
        ledger.begin("b", "p")
        publish(ledger, "c")
        assert faults_of(give(ledger, *events)) == {}


def test_a_refused_message_may_neither_be_delivered_nor_be_in_a_gap() -> None:
    ledger = ledger_of("a")
    ledger.begin("b", "p")
    ledger.refuse("b")
    assert faults_of(ledger.check()) == {"lost": (("s", "a"),)}
    assert faults_of(give(ledger, "a", 1)) == {"overstated": (("s", 1),)}
    assert faults_of(give(ledger, "b")) == {"overstated": (("s", 1),), "undead": (("s", "b"),)}


# -- wrong gaps


def test_a_gap_larger_than_the_missing_messages_is_overstated() -> None:
    assert faults_of(give(ledger_of(*"abc"), "a", 3, "c")) == {"overstated": (("s", 2),)}


def test_a_gap_at_the_wrong_place_is_overstated_and_a_loss() -> None:
    assert faults_of(give(ledger_of(*"abc"), 1, "a", "c")) == {"lost": (("s", "b"),), "overstated": (("s", 1),)}


def test_a_gap_may_cover_messages_of_any_publisher() -> None:
    ledger = ledger_of(*"abc", publisher="p")
    publish(ledger, *"xyz", publisher="q")
    assert faults_of(give(ledger, "a", 1, "x", "c", 1, "z")) == {}, "b is in the first one, so y is in the second"


# -- deliveries


def test_a_message_that_was_not_published_is_a_phantom() -> None:
    assert faults_of(give(ledger_of("a"), "a", "b")) == {"phantoms": (("s", "b"),)}


def test_a_message_must_not_be_delivered_twice() -> None:
    assert faults_of(give(ledger_of("a"), "a", "a")) == {"twice": (("s", "a"),)}


def test_messages_of_one_publisher_are_delivered_in_order() -> None:
    ledger = ledger_of(*"abc", publisher="p")
    publish(ledger, "x", publisher="q")
    assert faults_of(give(ledger, "x", "b", "a", "c")) == {"out_of_order": (("s", "b"),)}


# -- random channels


@st.composite
def channels(draw: st.DrawFn) -> tuple[list[tuple[str, str]], list[str | int | None]]:
    """Return (publisher, element) pairs in the order of a channel, and the events of one subscription."""
    published: list[tuple[str, str]] = []
    events: list[str | int | None] = []
    number = count()
    for publishers, is_received in draw(
        st.lists(st.tuples(st.lists(st.sampled_from("pqr"), min_size=1), st.booleans()))
    ):
        elements = [(publisher, str(next(number))) for publisher in publishers]
        published += elements
        if is_received:
            events += [element for _, element in elements]
        else:
            events.append(draw(st.sampled_from([GAP, len(elements)])))
    return published, events


@pytest.mark.slow
@given(channels(), st.data())
def test_random_channels_have_no_faults_unless_a_gap_is_removed(
    channel: tuple[list[tuple[str, str]], list[str | int | None]], data: st.DataObject
) -> None:
    published, events = channel

    def judge(events: list[str | int | None]) -> dict[str, object]:
        ledger = ChannelLedger()
        ledger.subscribed("s")
        for publisher, element in published:
            publish(ledger, element, publisher=publisher)
        return faults_of(give(ledger, *events))

    assert judge(events) == {}
    exact = [index for index, event in enumerate(events) if isinstance(event, int)]
    if exact and GAP not in events:
        index = data.draw(st.sampled_from(exact))
        assert "lost" in judge(events[:index] + events[index + 1 :])
        assert "overstated" in judge([*events[:index], int(events[index] or 0) + 1, *events[index + 1 :]])
