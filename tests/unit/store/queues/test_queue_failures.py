"""When a message becomes a dead letter: failures and lost consumers have a limit each."""

import pytest

from gimmal.store.queues import commands as queue_commands
from tests.unit.store.queues.queue_partition import ADA, BOB, DEFAULT, DONE, QUEUE, STALE, QueuePartition


def fail(queue: QueuePartition, cause: str) -> None:
    """Deliver the first message, and let its handler fail."""
    queue.now_ms += 400_000
    assert queue.grant() == [1]
    if cause == "nack":
        assert queue.nack(1) == [DONE]
    elif cause == "lease":
        assert queue.lease_end(1) == 1
    else:
        assert queue.vanish(ADA, is_counted=True) == 1


@pytest.mark.parametrize("last", ["nack", "lease"])
def test_lost_consumers_use_up_no_retries(last: str) -> None:
    queue = QueuePartition()
    queue.produce(b"a")
    for cause in ("vanished", "nack", "vanished", "vanished", "lease", "vanished"):
        fail(queue, cause)
    assert queue.letters() == ()
    fail(queue, last)
    ((_, _, _, attempts, retries, failures),) = queue.letters()
    assert (attempts, retries) == (7, 3)
    assert [cause for _, cause, _, _ in failures][-2:] == ["vanished", last]


def test_a_message_that_repeatedly_loses_its_consumers_becomes_a_dead_letter() -> None:
    queue = QueuePartition()
    queue.produce(b"poison")
    fail(queue, "nack")
    for _ in range(9):
        fail(queue, "vanished")
    assert queue.letters() == ()
    fail(queue, "vanished")
    assert len(queue.letters()) == 1


@pytest.mark.parametrize(("retries", "lost", "cause"), [(0, 5, "nack"), (5, 0, "vanished"), (1, 9, "lease")])
def test_both_limits_are_settings(retries: int, lost: int, cause: str) -> None:
    queue = QueuePartition(retries, None, None, None, None, None, None, lost)
    queue.produce(b"a")
    fail(queue, cause)
    assert len(queue.letters()) == 1


def test_a_redriven_message_starts_with_both_limits_again() -> None:
    queue = QueuePartition(2, None, None, None, None, None, None, 2)
    queue.produce(b"a")
    for _ in range(2):
        fail(queue, "vanished")
        fail(queue, "nack")
        fail(queue, "vanished")
        assert queue.redrive() == 1
    assert queue.letters() == ()


def with_lost_consumer() -> QueuePartition:
    """Return a queue with five ready messages, of which the second and third have lost a consumer."""
    queue = QueuePartition()
    queue.produce(b"a", b"b", b"c", b"d", b"e")
    queue.grant(who=BOB)
    queue.grant(2)
    queue.vanish(ADA, is_counted=True)
    queue.vanish(BOB, is_counted=False)
    queue.now_ms += 400_000
    return queue


def test_a_message_that_has_lost_a_consumer_is_granted_alone() -> None:
    queue = with_lost_consumer()
    assert [queue.grant(9) for _ in range(4)] == [[1], [2], [3], [4, 5]]


def test_a_trickle_of_urgent_messages_does_not_hold_up_one_that_has_to_be_alone() -> None:
    queue = with_lost_consumer()
    assert queue.grant(9) == [1]
    queue.produce(b"urgent", priority=9)
    assert [queue.grant(9) for _ in range(3)] == [[2], [3], [6, 4, 5]]


def test_a_grant_together_delivers_no_message_alone() -> None:
    assert len(with_lost_consumer().apply(queue_commands.GRANT_TOGETHER, QUEUE, DEFAULT, ADA, 99, (9, 0))) == 5


def test_a_release_for_later_is_an_attempt_but_no_failure() -> None:
    queue = QueuePartition()
    queue.produce(b"a")
    for _ in range(10):
        assert queue.grant() == [1]
        assert queue.apply(queue_commands.RELEASE_LATER, QUEUE, DEFAULT, *queue.held((1,), None), 0) == (DONE,)
    assert (queue.stats()["dead_letter"], queue.stats()["redelivered"]) == (0, 9)


def test_the_release_of_an_unstarted_message_counts_as_no_attempt() -> None:
    queue = QueuePartition()
    queue.produce(b"a")
    queue.grant()
    held = queue.held((1,), None)
    assert [queue.apply(queue_commands.RELEASE_UNSTARTED, QUEUE, DEFAULT, *held) for _ in range(2)] == [
        (DONE,),
        (STALE,),
    ]
    queue.grant()
    queue.nack(1, requeue=False)
    ((_, _, _, attempts, _, _),) = queue.letters()
    assert (attempts, queue.stats()["redelivered"]) == (1, 0)
