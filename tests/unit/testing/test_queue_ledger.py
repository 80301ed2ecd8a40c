"""The queue checker: each fault is found in a history written for it."""

import pytest

from gimmal import Message
from gimmal.testing import ConsistencyViolation, QueueLedger, QueueResult


def ledger_of(*elements: str, group_key: str | None = None) -> QueueLedger:
    """Return a ledger of messages that were only produced; the id of `a` is `0-a`."""
    ledger = QueueLedger()
    for element in elements:
        ledger.produced(element, f"0-{element}", group_key)
    return ledger


def deliver(ledger: QueueLedger, element: str, token: int, consumer: str = "w1") -> None:
    ledger.delivered(element, f"0-{element}", token, consumer)


def settle(ledger: QueueLedger, element: str, token: int, consumer: str = "w1") -> None:
    deliver(ledger, element, token, consumer)
    ledger.acknowledged(element, token)


def faults_of(result: QueueResult) -> dict[str, object]:
    """Return the names of the faults that were found."""
    counts = ("produced", "delivered", "acknowledged", "redelivered", "cancelled", "expired", "unexplained")
    found = {name: value for name, value in vars(result).items() if name not in counts and value}
    if found:
        with pytest.raises(ConsistencyViolation):
            result.raise_if_wrong()
    else:
        result.raise_if_wrong()
    return found


def test_a_correct_queue_has_no_faults() -> None:
    ledger = ledger_of("a", "b", "c", "d", "e")
    settle(ledger, "a", 3)
    deliver(ledger, "b", 3)
    settle(ledger, "b", 7, "w2")
    result = ledger.check(left=["c", "e"], dead=["d"])
    assert faults_of(result) == {}
    assert (result.produced, result.delivered, result.acknowledged, result.redelivered) == (5, 3, 2, 1)


def test_an_empty_history_has_no_faults() -> None:
    assert faults_of(QueueLedger().check()) == {}


# --- lost


def test_a_message_without_a_delivery_is_lost() -> None:
    ledger = ledger_of("a", "b")
    settle(ledger, "b", 3)
    result = ledger.check()
    assert faults_of(result) == {"lost": ("a",)}
    with pytest.raises(ConsistencyViolation) as caught:
        result.raise_if_wrong()
    assert str(caught.value).splitlines() == [
        "2 messages were produced, 1 deliveries made, 1 settled",
        "  produced and lost: 1: 'a'",
    ]


def test_a_message_that_was_delivered_and_not_settled_is_lost() -> None:
    ledger = ledger_of("a")
    deliver(ledger, "a", 3)
    assert faults_of(ledger.check()) == {"lost": ("a",)}


def test_a_message_that_may_have_been_produced_is_not_lost() -> None:
    ledger = QueueLedger()
    ledger.leave_open("a")
    assert faults_of(ledger.check()) == {}


def test_a_delivered_message_was_produced_whatever_the_reply_said_and_can_be_lost() -> None:
    ledger = QueueLedger()
    ledger.leave_open("a")
    deliver(ledger, "a", 3)
    assert faults_of(ledger.check()) == {"lost": ("a",)}


def test_a_message_that_may_have_been_acknowledged_is_not_lost() -> None:
    ledger = ledger_of("a")
    deliver(ledger, "a", 3)
    ledger.leave_ack_open("a")
    assert faults_of(ledger.check()) == {}


# --- not produced


def test_a_delivered_message_that_was_not_produced_is_a_phantom() -> None:
    ledger = QueueLedger()
    settle(ledger, "a", 3)
    assert faults_of(ledger.check(left=["b"], dead=["c"])) == {"phantoms": ("a", "b", "c")}


def test_a_refused_message_that_is_delivered_is_a_fault() -> None:
    ledger = QueueLedger()
    for element in ("a", "b"):
        ledger.refuse(element)
    settle(ledger, "a", 3)
    assert faults_of(ledger.check(dead=["b"])) == {"undead": ("a", "b")}


def test_the_best_reply_to_a_producer_counts() -> None:
    ledger = ledger_of("a")
    ledger.refuse("a")
    ledger.leave_open("b")
    ledger.refuse("b")
    ledger.refuse("c")
    settle(ledger, "a", 3)
    settle(ledger, "b", 4)
    assert faults_of(ledger.check()) == {}


def test_a_message_with_two_ids_was_produced_twice() -> None:
    ledger = ledger_of("a", "b")
    settle(ledger, "a", 3)
    ledger.delivered("a", "0-99", 4, "w1")
    ledger.produced("b", "1-5")
    settle(ledger, "b", 5)
    assert faults_of(ledger.check())["twice"] == ("a", "b")


def test_a_repeated_reply_with_one_id_is_correct() -> None:
    ledger = ledger_of("a", "a", group_key="message group")
    settle(ledger, "a", 3)
    assert faults_of(ledger.check()) == {}


# --- settled and still there


def test_a_delivery_after_the_acknowledgement_is_detected() -> None:
    ledger = ledger_of("a")
    settle(ledger, "a", 3)
    deliver(ledger, "a", 5, "w2")
    assert faults_of(ledger.check()) == {"after_ack": ("a",)}


@pytest.mark.parametrize("where", ["left", "dead"])
def test_a_message_that_remains_after_its_acknowledgement_is_detected(where: str) -> None:
    ledger = ledger_of("a")
    settle(ledger, "a", 3)
    assert faults_of(ledger.check(**{where: ["a"]})) == {"after_ack": ("a",)}


def test_an_acknowledgement_without_a_reply_forbids_no_delivery() -> None:
    ledger = ledger_of("a")
    deliver(ledger, "a", 3)
    ledger.leave_ack_open("a")
    settle(ledger, "a", 5, "w2")
    assert faults_of(ledger.check()) == {}


def test_a_delivery_reported_after_an_acknowledgement_may_have_been_earlier() -> None:
    ledger = ledger_of("a")
    settle(ledger, "a", 5, "w2")
    deliver(ledger, "a", 3)
    assert faults_of(ledger.check()) == {}


def test_one_delivery_to_two_consumers_is_detected() -> None:
    ledger = ledger_of("a")
    settle(ledger, "a", 3)
    deliver(ledger, "a", 3, "w2")
    result = ledger.check()
    assert faults_of(result) == {"shared": ("a",)}
    assert (result.delivered, result.redelivered) == (1, 0)


def test_one_delivery_that_is_recorded_twice_counts_once() -> None:
    ledger = ledger_of("a")
    settle(ledger, "a", 3)
    settle(ledger, "a", 3)
    result = ledger.check()
    assert faults_of(result) == {}
    assert result.delivered == 1


def test_two_successful_acknowledgements_are_detected() -> None:
    ledger = ledger_of("a")
    settle(ledger, "a", 3)
    settle(ledger, "a", 5, "w2")
    assert faults_of(ledger.check()) == {"after_ack": ("a",), "acked_twice": ("a",)}


def test_a_successful_acknowledgement_of_a_message_with_another_consumer_is_detected() -> None:
    ledger = ledger_of("a")
    deliver(ledger, "a", 3)
    settle(ledger, "a", 5, "w2")
    ledger.acknowledged("a", 3)
    assert faults_of(ledger.check()) == {"after_ack": ("a",), "acked_twice": ("a",)}


# --- cancelled and expired


def test_a_cancelled_message_and_one_that_may_be_cancelled_are_not_lost() -> None:
    ledger = ledger_of("a", "b", "c")
    ledger.cancelled("a")
    ledger.leave_cancel_open("b")
    result = ledger.check()
    assert faults_of(result) == {"lost": ("c",)}
    assert result.cancelled == 1


def test_a_message_that_a_consumer_had_when_it_was_cancelled_is_detected() -> None:
    ledger = ledger_of("a")
    ledger.cancelled("a")
    settle(ledger, "a", 3)
    assert faults_of(ledger.check()) == {"after_cancel": ("a",)}


@pytest.mark.parametrize("where", ["left", "dead"])
def test_a_message_that_is_there_after_its_cancellation_is_detected(where: str) -> None:
    ledger = ledger_of("a")
    ledger.cancelled("a")
    assert faults_of(ledger.check(**{where: ["a"]})) == {"after_cancel": ("a",)}


def test_a_message_can_be_cancelled_after_a_delivery_has_failed() -> None:
    ledger = ledger_of("a")
    deliver(ledger, "a", 3)
    ledger.came_back("a", 3)
    ledger.cancelled("a")
    ledger.acknowledged("a", 3)  # too late, but allowed: no other consumer has received it
    assert faults_of(ledger.check()) == {}


def test_a_message_with_an_expiry_time_is_settled_or_expired() -> None:
    ledger = ledger_of("a", "b", "c", "d")
    for element in "abc":
        ledger.expires(element)
    settle(ledger, "b", 3)
    result = ledger.check(dead=["c"])
    assert faults_of(result) == {"lost": ("d",)}
    assert result.expired == 1


# --- order


def test_messages_of_a_group_key_are_delivered_one_after_the_other() -> None:
    ledger = ledger_of("a", "b", "c", group_key="message group")
    deliver(ledger, "a", 3)
    for token, element in enumerate("abc", 5):
        settle(ledger, element, token)
    assert faults_of(ledger.check()) == {}


def test_a_message_that_overtakes_another_one_of_its_group_key_is_detected() -> None:
    ledger = ledger_of("a", "b", group_key="message group")
    deliver(ledger, "a", 3)
    settle(ledger, "b", 4)
    settle(ledger, "a", 5)
    assert faults_of(ledger.check()) == {"out_of_order": (("a", "b"),)}


def test_two_messages_of_a_group_key_in_one_delivery_are_detected() -> None:
    ledger = ledger_of("a", "b", group_key="message group")
    settle(ledger, "a", 3)
    settle(ledger, "b", 3)
    assert faults_of(ledger.check()) == {"out_of_order": (("a", "b"),)}


def test_messages_without_a_common_group_key_may_overtake_each_other() -> None:
    ledger = ledger_of("a", group_key="message group")
    ledger.produced("b", "0-b", "other message group")
    ledger.produced("c", "0-c")
    for token, element in enumerate("cba", 3):
        settle(ledger, element, token)
    assert faults_of(ledger.check()) == {}


def test_a_redriven_dead_letter_has_no_order() -> None:
    ledger = ledger_of("a", "b", group_key="message group")
    deliver(ledger, "a", 3)
    settle(ledger, "b", 4)
    ledger.redriven("a")
    settle(ledger, "a", 5)
    assert faults_of(ledger.check()) == {}


def test_a_dead_letter_does_not_block_the_next_message_of_its_group_key() -> None:
    ledger = ledger_of("a", "b", group_key="message group")
    deliver(ledger, "a", 3)
    settle(ledger, "b", 4)
    assert faults_of(ledger.check(dead=["a"])) == {}


# --- redeliveries


def test_an_unexplained_redelivery_is_reported_and_is_no_fault() -> None:
    ledger = ledger_of("a")
    deliver(ledger, "a", 3)
    settle(ledger, "a", 5)
    result = ledger.check()
    assert faults_of(result) == {}
    assert (result.redelivered, result.unexplained) == (1, ("a",))


def test_each_delivery_but_the_last_needs_a_reason() -> None:
    ledger = ledger_of("a", "b")
    for element in "ab":
        deliver(ledger, element, 3)
        deliver(ledger, element, 5)
        settle(ledger, element, 7)
        ledger.came_back(element, 3)
    ledger.came_back("a", 5)
    result = ledger.check()
    assert faults_of(result) == {}
    assert (result.redelivered, result.unexplained) == (4, ("b",))


# --- messages


def test_a_message_that_was_never_consumed_has_no_token() -> None:
    assert Message("0-1", "payload", 0.0, 1, 0).token == 0
