"""Unit tests of the checks of cancelled, expiring and prioritised messages, and of recreated queues."""

import subprocess
from pathlib import Path
from typing import Any, cast

import pytest

import gimmal
from gimmal.errors import GimmalError, OperationTimeout, StaleLease
from gimmal.testing import QueueLedger
from tests.integration.faults.queue_admin import Recreator
from tests.integration.faults.queue_analysis import QueueAnalysis
from tests.integration.faults.queue_journal import Event, Journal, ReceivedMessage, read_journal
from tests.integration.faults.queue_worker import ELEMENTS_EACH, HANDLER, ONE, PRIORITY, PRODUCERS, priority_of
from tests.integration.faults.worker_processes import WorkerProcess

_EXPIRY_CASES = [(ONE, 101.0, False), (ONE, 110.0, True), (HANDLER, 110.0, False)]
PLAIN, URGENT = 1, PRODUCERS.index(PRIORITY) * ELEMENTS_EACH + 101


class Story:
    """A producer and a consumer whose journals a test writes."""

    def __init__(self, directory: Path) -> None:
        nobody = cast("subprocess.Popen[bytes]", None)
        self.workers = [WorkerProcess(name, ONE, directory / f"{name}.journal", nobody) for name in ("p0", "c0.1")]
        self.producer, self.consumer = (Journal(worker.journal) for worker in self.workers)

    def consume(self, requested_at: float, *messages: ReceivedMessage) -> None:
        """Receive messages and acknowledge them."""
        self.consumer.delivered(requested_at, requested_at + 0.1, messages)
        pairs = [f"{message.element}:{message.token}" for message in messages]
        self.consumer.write(Event.ACKING, *pairs)
        self.consumer.write(Event.ACKED, *pairs)

    def analysis(self) -> QueueAnalysis:
        return QueueAnalysis(self.workers, [], 12.0)


@pytest.fixture
def story(tmp_path: Path) -> Story:
    story = Story(tmp_path)
    story.producer.write(Event.PRODUCED, "-", f"{PLAIN}:0-1", f"{URGENT}:0-2")
    return story


def message(element: int, number: int, token: int = 5) -> ReceivedMessage:
    return ReceivedMessage(element, f"0-{number}", token, 1, 0)


# -- cancelled ----------------------------------------------------------------------------------------------------


def test_a_cancelled_message_is_not_lost(story: Story) -> None:
    story.producer.write(Event.CANCELLED, 100.0, PLAIN)
    story.consume(100.0, message(URGENT, 2))
    analysis = story.analysis()
    analysis.ledger.check().raise_if_wrong()
    assert analysis.settled_range() == (1, 1)


def test_a_delivery_after_a_cancel_is_detected(story: Story) -> None:
    story.producer.write(Event.CANCELLED, 100.0, PLAIN)
    story.consume(100.5, message(PLAIN, 1))
    story.consumer.write(Event.NACKING, f"{URGENT}:5")
    assert story.analysis().ledger.check().after_cancel == (PLAIN,)


@pytest.mark.parametrize(("killed_at", "found"), [(99.0, ()), (101.0, (PLAIN,))])
def test_a_message_is_cancelled_only_after_its_consumer_is_lost(
    story: Story, killed_at: float, found: tuple[int, ...]
) -> None:
    story.consumer.delivered(90.0, 90.1, [message(PLAIN, 1)])
    story.workers[1].killed_at = killed_at
    story.producer.write(Event.CANCELLED, 100.0, PLAIN)
    assert story.analysis().ledger.check().after_cancel == found


def test_messages_with_unknown_outcomes_may_be_settled(story: Story) -> None:
    story.producer.write(Event.CANCEL_OPEN, 100.0, PLAIN)
    story.producer.write(Event.OPEN, 7)
    story.producer.write(Event.EXPIRES, "inf", 7)
    assert story.analysis().settled_range() == (1, 3)


# -- expired ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("kind", "requested_at", "is_late"), _EXPIRY_CASES)
def test_a_delivery_long_after_the_expiry_time_is_detected(
    story: Story, kind: str, requested_at: float, is_late: bool
) -> None:
    story.producer.write(Event.EXPIRES, 100.0, PLAIN)
    story.workers[1].kind = kind
    story.consume(requested_at, message(PLAIN, 1))
    assert len(story.analysis().violations) == is_late


def test_an_expired_message_is_not_lost(story: Story) -> None:
    story.producer.write(Event.EXPIRES, 100.0, PLAIN)
    story.consume(100.0, message(URGENT, 2))
    result = story.analysis().ledger.check()
    result.raise_if_wrong()
    assert result.expired == 1


# -- priorities ---------------------------------------------------------------------------------------------------


def test_a_grant_in_another_order_than_that_of_priorities_is_detected(story: Story) -> None:
    assert (priority_of(PLAIN), priority_of(URGENT)) == (0, 2)
    story.consume(100.0, message(URGENT, 2), message(PLAIN, 1))
    analysis = story.analysis()
    assert (analysis.violations, analysis.options.mixed) == ([], 1)
    story.consume(100.0, message(PLAIN, 1), message(URGENT, 2))
    (violation,) = story.analysis().violations
    assert "higher rank" in violation


def test_two_grants_may_be_in_any_order(story: Story) -> None:
    story.consume(100.0, message(PLAIN, 1, token=5), message(URGENT, 2, token=6))
    analysis = story.analysis()
    assert (analysis.violations, analysis.options.mixed) == ([], 0)


def test_a_grant_in_another_order_than_that_of_producing_is_detected(story: Story) -> None:
    story.consume(100.0, message(PLAIN + 1, 4), message(PLAIN, 1))
    assert len(story.analysis().violations) == 1


# -- recreated queues ---------------------------------------------------------------------------------------------


class FakeQueue:
    """Delivers some messages once. Each ack has the next of `outcomes`."""

    name = "fake"

    def __init__(self, *payloads: int, outcomes: tuple[GimmalError | None, ...] = ()) -> None:
        self.messages = [gimmal.Message(f"0-{payload}", payload, 0.0, 1, 0) for payload in payloads]
        self.outcomes = list(outcomes)

    def queue(self, name: str, **settings: Any) -> "FakeQueue":
        return self

    def consume_many(self, *_: object, **options: object) -> list[gimmal.Message]:
        found, self.messages = self.messages, []
        return found

    def consume(self, *_: object, **options: object) -> gimmal.Message:
        return self.messages.pop()

    def stats(self, group: str) -> dict[str, int]:
        return {"pending": 0, "delayed": 0, "in_progress": 0}

    def ack_many(self, messages: object) -> None:
        pass

    def ack(self, message: object) -> None:
        outcome = self.outcomes.pop(0)
        if outcome is not None:
            raise outcome


def recreator_of(queue: FakeQueue, tmp_path: Path) -> Recreator:
    client = cast("gimmal.Client", queue)
    recreator = Recreator("a1", 1, (client, client), Journal(tmp_path / "journal"))
    recreator._ledgers = {"default": QueueLedger()}
    return recreator


def violations_of(tmp_path: Path) -> list[str]:
    return [items[0] for event, items in read_journal(tmp_path / "journal") if event is Event.VIOLATION]


def test_a_message_of_an_earlier_queue_is_detected(tmp_path: Path) -> None:
    recreator = recreator_of(FakeQueue(7), tmp_path)
    recreator._drain()
    (violation,) = violations_of(tmp_path)
    assert "present but never produced: 1: 7" in violation


def test_a_lost_message_of_a_recreated_queue_is_detected(tmp_path: Path) -> None:
    recreator = recreator_of(FakeQueue(), tmp_path)
    recreator._ledgers["default"].produced(7, "0-7")
    recreator._drain()
    (violation,) = violations_of(tmp_path)
    assert "produced and lost: 1: 7" in violation


def test_an_earlier_message_in_a_new_group_is_detected(tmp_path: Path) -> None:
    recreator = recreator_of(FakeQueue(8, 7), tmp_path)
    for _ in range(2):
        assert recreator._wait_for_messages(7) == "a new message"
    (violation,) = violations_of(tmp_path)
    assert "earlier message 7" in violation


@pytest.mark.parametrize(("last", "count"), [(None, 1), (StaleLease("deleted"), 0)])
def test_an_ack_of_a_deleted_message_must_be_refused(tmp_path: Path, last: GimmalError | None, count: int) -> None:
    queue = FakeQueue(7, outcomes=(OperationTimeout("late", maybe_applied=True), last))
    recreator_of(queue, tmp_path)._check_deleted(queue.messages[0])
    assert len(violations_of(tmp_path)) == count
