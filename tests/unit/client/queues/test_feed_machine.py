"""When a feed requests, starts, returns and settles messages."""

import math
from itertools import count

import pytest
from hypothesis import given, strategies as st

from gimmal.client.deliveries import Message, Receipt
from gimmal.client.queues.feed import ACK, POISON_WAIT_S, PREFETCH, RELEASE, SLOT_WAIT_S, UNSTARTED, Feed, Wanted
from gimmal.client.queues.settle import Settlement


class Stage:
    """A feed, its time, and a leader that numbers its messages."""

    def __init__(self, slots: int = 1, prefetch: int = PREFETCH) -> None:
        self.feed = Feed(slots, prefetch)
        self.now = 0.0
        self._numbers = count(1)

    def messages(self, kinds: str) -> list[Message]:
        """Return a message for each letter; "s" is a poison message."""
        receipts = [Receipt(b"q", b"g", 0, next(self._numbers), 7, bytes(16)) for _ in kinds]
        return [
            Message(receipt.message_id, kind, 0.0, 1, 0, _receipt=receipt, _is_poison=kind == "s")
            for receipt, kind in zip(receipts, kinds, strict=True)
        ]

    def request(self, kinds: str | None = None) -> Wanted:
        """Answer a request with some messages, or with all that it asks for."""
        wanted = self.feed.start_request()
        assert wanted is not None
        self.feed.end_request(self.messages("m" * sum(wanted) if kinds is None else kinds), self.now)
        return wanted

    def take(self) -> Message:
        message = self.feed.take(self.now)
        assert message is not None
        return message

    def handle(self, seconds: float, most: int = 10_000) -> None:
        """Handle messages one after the other, until none is left."""
        while most and (message := self.feed.take(self.now)) is not None:
            self.now += seconds
            self.feed.end(message, ACK, self.now)
            most -= 1

    def settle(self) -> dict[Settlement, int]:
        """Answer a batch, after an empty reply to the request that goes first. Return its size by settlement."""
        wanted = self.feed.start_request()
        batch = self.feed.start_settling(self.now)
        if batch:
            self.feed.end_settling({}, 0.0, self.now)
        if wanted is not None:
            self.feed.end_request([], self.now)
        return {settlement: len(receipts) for settlement, receipts in batch.items()}

    def warm_up(self, seconds: float = 1e-5) -> list[int]:
        credits_asked = []
        for _ in range(11):
            credits_asked.append(self.request().credit)
            self.handle(seconds)
            self.settle()
        return credits_asked


def test_the_credit_starts_at_zero_and_doubles_up_to_its_limit() -> None:
    assert Stage().warm_up() == [0, 1, 3, 7, 15, 31, 63, 127, 255, 256, 256]


@pytest.mark.parametrize(
    ("prefetch", "seconds", "credit"), [(256, 0.0015, 13), (256, 0.021, 0), (5, 0.0, 5), (0, 0.0, 0)]
)
def test_the_credit_is_what_the_handlers_start_within_20_ms(prefetch: int, seconds: float, credit: int) -> None:
    assert Stage(1, prefetch).warm_up(seconds)[-1] == credit


@pytest.mark.parametrize(("kinds", "wanted"), [(None, Wanted(0, 129)), ("m" * 256, None)])
def test_half_a_credit_is_refilled_only_with_a_backlog(kinds: str | None, wanted: Wanted | None) -> None:
    stage = Stage()
    stage.warm_up()
    stage.request(kinds)
    stage.handle(1e-5, 128)
    assert stage.feed.wanted() is None
    stage.handle(1e-5, 1)
    assert stage.feed.wanted() == wanted


def test_messages_behind_a_long_handler_are_returned_and_the_credit_starts_again() -> None:
    stage = Stage()
    stage.warm_up()
    stage.request("mmm")
    long = stage.take()
    assert (stage.feed.next_deadline(), stage.settle()) == (stage.now + SLOT_WAIT_S, {})
    stage.now += SLOT_WAIT_S
    assert (stage.settle(), stage.feed.wanted()) == ({UNSTARTED: 2}, None)
    stage.feed.end(long, ACK, stage.now + 10.0)
    assert stage.feed.wanted() == Wanted(1, 0)


@pytest.mark.parametrize(("slots", "has_one_shard", "waits"), [(1, True, True), (1, False, False), (2, True, False)])
def test_only_a_feed_with_an_order_waits_until_returned_messages_are_back(
    *, slots: int, has_one_shard: bool, waits: bool
) -> None:
    stage = Stage(slots)
    feed = stage.feed
    feed.has_one_shard = has_one_shard
    stage.warm_up()
    stage.request("mmmm")
    stage.handle(2 * SLOT_WAIT_S)
    assert (feed.start_request() is None) is waits
    batch = feed.start_settling(stage.now)
    assert feed.wanted() is None
    feed.end_settling(batch, stage.now, stage.now)
    assert feed.wanted() is None, "the return has failed"
    assert UNSTARTED in stage.settle()
    assert (feed.wanted() is not None) is waits


def test_an_open_request_does_not_overtake_returned_messages() -> None:
    stage = Stage()
    feed = stage.feed
    stage.warm_up()
    stage.request()
    stage.handle(1e-5, 200)
    assert feed.start_request() is not None
    stage.handle(2 * SLOT_WAIT_S)
    assert UNSTARTED in stage.settle()
    feed.end_request(stage.messages("mm"), stage.now)
    assert (feed.take(stage.now), stage.settle()) == (None, {UNSTARTED: 2})
    stage.request()
    assert feed.take(stage.now) is not None


def test_a_feed_without_slots_prefetches_nothing() -> None:
    stage = Stage()
    stage.warm_up()
    stage.request()
    stage.handle(1e-5)
    stage.feed.set_slots(0, stage.now)
    assert stage.feed.wanted() is None


def test_overdue_messages_do_not_start_after_a_pause_of_the_process() -> None:
    stage = Stage()
    stage.warm_up()
    stage.request("mmm")
    stage.handle(60.0)
    assert stage.settle() == {ACK: 1, UNSTARTED: 2}


def test_an_ack_is_due_at_once_and_later_ones_leave_together() -> None:
    stage = Stage()
    feed = stage.feed
    stage.warm_up()
    stage.request("mmmm")
    stage.handle(1e-5, 1)
    assert len(feed.start_settling(stage.now)[ACK]) == 1
    stage.handle(1e-5, 2)
    assert (feed.next_deadline(), feed.start_settling(stage.now)) == (math.inf, {})
    feed.end_settling({}, 0.0, stage.now)
    assert len(feed.start_settling(stage.now)[ACK]) == 2


@pytest.mark.parametrize("settlement", [ACK, RELEASE])
def test_a_request_goes_first_and_takes_only_acks_along(settlement: Settlement) -> None:
    stage = Stage()
    stage.request()
    stage.feed.end(stage.take(), settlement, 0.0)
    assert stage.feed.start_settling(0.0) == {}
    stage.feed.start_request()
    assert bool(stage.feed.start_settling(0.0, only_acks=True)) is (settlement is ACK)


def test_a_failed_batch_waits_for_its_retry_and_limits_the_requests() -> None:
    stage = Stage(1, 0)
    feed = stage.feed
    for _ in range(2):
        stage.request()
        stage.handle(0.0)
    assert feed.wanted() is None, "it holds twice its slots"
    batch = feed.start_settling(0.0)
    feed.end_settling(batch, 5.0, stage.now)
    assert (feed.start_settling(4.9), feed.start_settling(5.0)) == ({}, batch)
    feed.end_settling({}, 0.0, stage.now)
    assert feed.wanted() == Wanted(1, 0)


def test_a_failed_settlement_does_not_delay_later_ones() -> None:
    stage = Stage(2, 0)
    feed = stage.feed
    stage.request()
    first, second = stage.take(), stage.take()
    feed.end(first, ACK, 0.0)
    feed.start_request()
    failed = feed.start_settling(0.0)
    feed.end_settling(failed, 5.0, stage.now)
    feed.end(second, RELEASE, 0.0)
    assert (stage.settle(), feed.is_retrying, feed.next_deadline()) == ({RELEASE: 1}, False, 5.0)
    assert (feed.start_settling(5.0), feed.is_retrying) == (failed, True)


def test_a_poison_message_starts_when_nothing_else_can_be_lost_with_it() -> None:
    stage = Stage()
    feed = stage.feed
    stage.warm_up()
    stage.request("smm")  # as several shards may reply
    assert feed.take(stage.now) is None
    assert stage.settle() == {UNSTARTED: 2}
    assert stage.take().payload == "s"


def test_a_poison_message_that_has_waited_too_long_for_a_settlement_is_returned() -> None:
    stage = Stage()
    stage.warm_up()
    stage.request("smm")
    stage.now += POISON_WAIT_S
    stage.feed.start_settling(stage.now)
    stage.feed.end_settling({}, 0.0, stage.now)
    assert stage.feed.take(stage.now) is None
    stage.feed.start_request()
    assert stage.settle() == {UNSTARTED: 1}


def test_no_credit_is_requested_beside_a_poison_message() -> None:
    stage = Stage(2)
    stage.warm_up()
    stage.request("s")
    suspect = stage.take()
    assert stage.feed.wanted() == Wanted(1, 0)
    stage.feed.end(suspect, ACK, stage.now)
    assert stage.feed.wanted() == Wanted(2, PREFETCH)


def test_a_stopped_feed_returns_what_was_not_taken_and_ends_with_its_last_settlement() -> None:
    stage = Stage(3)
    feed = stage.feed
    stage.request("mm")
    running = stage.take()
    feed.start_request()
    feed.stop()
    feed.end_request(stage.messages("m"), 0.0)
    assert (feed.take(0.0), stage.settle(), feed.is_over) == (None, {UNSTARTED: 2}, False)
    feed.end(running, ACK, 0.0)
    assert (feed.is_over, stage.settle(), feed.is_over) == (False, {ACK: 1}, True)


@given(
    st.integers(1, 3),
    st.integers(0, 4),
    st.lists(
        st.sampled_from(["request", "reply", "poison message", "take", "end", "send", "answer", "fail", "wait"]),
        max_size=120,
    ),
)
def test_each_message_is_settled_once_and_few_are_held(slots: int, prefetch: int, steps: list[str]) -> None:
    stage, wanted = Stage(slots, prefetch), None
    feed, running, held = stage.feed, list[Message](), set[str]()
    for step in [*steps, "stop", "reply", *["end"] * slots, *["answer", "wait", "send"] * 2]:
        if step == "request":
            wanted = feed.start_request() or wanted
        elif step in ("reply", "poison message") and wanted is not None:
            messages, wanted = stage.messages("m" * (sum(wanted) - 1) + "ms"[step == "poison message"]), None
            held.update(message.id for message in messages)
            feed.end_request(messages, stage.now)
        elif step == "take" and (message := feed.take(stage.now)) is not None:
            running.append(message)
            assert message.payload != "s" or len(held) <= slots
        elif step == "end" and running:
            feed.end(running.pop(0), ACK, stage.now)
        elif step == "send":
            feed.start_settling(stage.now)
        elif step == "answer" and feed.sending:
            for receipt in [receipt for receipts in feed.sending.values() for receipt in receipts]:
                held.remove(receipt.message_id)
            feed.end_settling({}, 0.0, stage.now)
        elif step == "fail" and feed.sending:
            feed.end_settling(feed.sending, stage.now + SLOT_WAIT_S, stage.now)
        elif step == "wait":
            stage.now += SLOT_WAIT_S
        elif step == "stop":
            feed.stop()
        assert len(running) <= slots
        assert len(held) <= 2 * (slots + prefetch)
    assert (held, feed.is_over) == (set(), True)
