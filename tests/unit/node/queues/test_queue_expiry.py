"""Message expiry: the leader drops expired messages without a consumer."""

import pytest

from tests.harness.cluster.replicated_queue import ANNA, BEN, NOTHING, ReplicatedQueue


def test_the_leader_drops_expired_messages() -> None:
    queue = ReplicatedQueue()
    queue.produce(b"a", expires_ms=2_000)
    queue.produce(b"b")
    queue.wait(1.9)
    assert queue.stats() | {"pending": 2, "expired": 0} == queue.stats()
    queue.wait(0.3)
    assert queue.stats() | {"pending": 1, "expired": 1} == queue.stats()


def test_a_new_leader_continues_to_drop_expired_messages() -> None:
    queue = ReplicatedQueue()
    queue.produce(b"a", expires_ms=3_000)
    queue.fail_over()
    queue.wait(3.5)
    assert queue.stats()["expired"] == 1


def test_a_message_that_is_requeued_after_its_expiry_is_dropped() -> None:
    queue = ReplicatedQueue(backoff_ms=100)
    queue.produce(b"a", expires_ms=1_000)
    given = queue.consume()
    assert queue.got(given) == [b"a"]
    waiting = queue.consume(BEN, wait_ms=9_000)
    queue.wait(6.0, BEN)  # client ANNA sends no keepalives
    assert queue.got(waiting) == NOTHING
    queue.wait(4.0, BEN)
    assert queue.got(waiting) == []
    assert queue.stats() | {"pending": 0, "in_progress": 0, "expired": 1} == queue.stats()


@pytest.mark.slow
def test_many_messages_expire_in_steps_and_delay_no_other_operation() -> None:
    queue = ReplicatedQueue("n1")
    for _ in range(5):
        queue.produce(*[b"a"] * 1_000, expires_ms=1_000)
    waiting = queue.consume(wait_ms=9_000)
    assert queue.got(waiting) == [b"a"]
    queue.wait(1.5, ANNA)
    again = queue.consume(wait_ms=9_000)
    queue.produce(b"b")
    queue.wait(0.5, ANNA)
    assert queue.got(again) == [b"b"]
    assert queue.stats()["expired"] == 4_999
