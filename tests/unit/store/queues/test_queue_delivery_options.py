"""Messages that are cancelled, that expire, or that have a priority."""

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import QUEUE_STATS
from gimmal.wire import limits
from tests.unit.store.queues.queue_partition import BOB, DEFAULT, DONE, QUEUE, QueuePartition


@pytest.fixture
def queue() -> QueuePartition:
    return QueuePartition()


# -- cancelled ----------------------------------------------------------------------------------------------------


def test_a_waiting_message_can_be_cancelled_in_every_state(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c", b"d")
    queue.produce(b"k1", b"k2", b"k3", key=b"k")
    queue.produce(b"later", delay=10)
    assert queue.grant(2) == [1, 2]
    token = queue.seq
    queue.nack(2, token=token)
    queue.produce(b"urgent", priority=3)
    for number in (2, 4, 6, 8, 9):
        assert queue.cancel(number), number
        assert not queue.cancel(number), number
    assert not queue.cancel(1), "a consumer has it"
    assert not queue.cancel(99)
    queue.now_ms += 1_000_000
    assert queue.stats() | {"pending": 3, "in_progress": 1, "delayed": 0, "completed": 0} == queue.stats()
    assert queue.grant(9) == [3, 5]
    queue.ack(3, 5)
    assert queue.grant(9) == [7], "the next one of its group key"
    queue.ack(7)
    assert queue.ack(1, token=token) == [DONE]
    assert queue.used_bytes == 0


def test_a_message_group_continues_when_its_first_message_is_cancelled(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", key=b"k")
    assert queue.cancel(1)
    assert queue.grant(9) == [2]


def test_a_message_is_cancelled_in_all_groups_or_in_none(queue: QueuePartition) -> None:
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"audit")
    queue.produce(b"a", b"b", b"c")
    assert queue.grant(2, group=b"audit") == [1, 2]
    assert not queue.cancel(1)
    queue.ack(2, token=queue.seq - 1, group=b"audit")
    assert queue.cancel(2), "it waits in the other group"
    assert queue.cancel(3)
    assert queue.grant(9) == [1]
    assert queue.grant(9, group=b"audit") == []


def test_the_dedup_id_of_a_cancelled_message_can_be_used_again(queue: QueuePartition) -> None:
    queue.produce(b"at noon", delay=9, dedup_id=b"reminder")
    assert queue.cancel(1)
    assert queue.used_bytes == 0
    assert queue.produce(b"at one", delay=99, dedup_id=b"reminder") == [2]
    assert queue.produce(b"at one", delay=99, dedup_id=b"reminder") == [2]


def test_a_lost_consumer_can_still_acknowledge_a_cancelled_message(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    token = queue.seq
    queue.lease_end(1)
    assert queue.cancel(1)
    assert queue.ack(1, token=token) == [DONE]
    assert queue.stats()["completed"] == 0


# -- expired ------------------------------------------------------------------------------------------------------


def test_a_message_that_is_not_consumed_in_time_is_dropped(queue: QueuePartition) -> None:
    queue.produce(b"a", expires=10)
    queue.produce(b"b")
    queue.produce(b"c", expires=20, delay=15)
    queue.produce(b"d", b"e", expires=10, key=b"k")
    queue.produce(b"f", key=b"k")
    queue.now_ms += 9
    assert queue.expire() == 0
    queue.now_ms += 1
    assert queue.grant(9) == [2, 6], "also when the timer of the leader fires later"
    queue.now_ms += 10
    assert queue.expire() == 1
    assert queue.stats()["expired"] == 4
    queue.ack(2, 6, token=queue.seq - 1)
    assert queue.used_bytes == 0


def test_a_message_in_flight_expires_only_after_it_is_requeued(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c", b"d", expires=10)
    queue.grant(4)
    token = queue.seq
    queue.now_ms += 99
    assert queue.expire() == 0
    assert queue.ack(1, token=token) == [DONE]
    queue.nack(2, token=token)
    queue.release(3, token=token)
    queue.nack(4, token=token, requeue=False)
    assert queue.grant(9) == []
    assert queue.stats() | {"expired": 2, "completed": 1, "dead_letter": 1, "pending": 0, "delayed": 0} == queue.stats()


def test_a_message_that_was_redriven_does_not_expire(queue: QueuePartition) -> None:
    queue.produce(b"a", expires=10)
    queue.grant()
    queue.nack(1, requeue=False)
    queue.now_ms += 99
    assert queue.redrive() == 1
    assert queue.grant() == [1]
    queue.release(1)
    assert queue.grant() == [1]


def test_a_message_expires_in_each_group_separately(queue: QueuePartition) -> None:
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"audit")
    queue.produce(b"a", expires=10)
    queue.grant(group=b"audit")
    queue.now_ms += 10
    assert queue.expire() == 1
    assert queue.ack(1, token=queue.seq - 1, group=b"audit") == [DONE]
    assert (queue.stats()["expired"], queue.stats(b"audit")["expired"]) == (1, 0)
    assert queue.used_bytes == 0


def test_no_expired_message_is_delivered_when_many_expire_at_once(
    queue: QueuePartition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DELIVERIES_MAX", 10)
    queue.produce(*[b"a"] * 25, expires=10)
    queue.produce(b"b")
    queue.now_ms += 10
    assert [queue.grant() for _ in range(3)] == [[], [], [26]]


# -- priorities ---------------------------------------------------------------------------------------------------


def test_higher_priorities_are_delivered_first_and_keep_their_order(queue: QueuePartition) -> None:
    for priority in (0, 5, 9, 0, 5):
        queue.produce(b"a", priority=priority)
    assert queue.grant(1) == [3]
    queue.release(3)
    assert queue.grant(9) == [3, 2, 5, 1, 4]


def test_a_delayed_message_has_its_priority_when_it_is_due(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b")
    queue.produce(b"c", priority=1, delay=10)
    assert queue.grant(1) == [1]
    queue.nack(1, delay=10)
    queue.now_ms += 10
    assert queue.grant(9, BOB) == [3, 1, 2]


def test_a_group_key_keeps_its_order_with_any_priorities(queue: QueuePartition) -> None:
    queue.produce(b"a", key=b"k")
    queue.produce(b"b", key=b"k", priority=9)
    queue.produce(b"c", priority=1)
    assert queue.grant(9) == [3, 1]
    queue.ack(1)
    queue.produce(b"d", priority=8)
    assert queue.grant(9) == [2, 4]


def test_the_oldest_age_includes_messages_of_lower_priority(queue: QueuePartition) -> None:
    for priority in (3, 5, 9):
        queue.produce(b"a", priority=priority)
        queue.now_ms += 10
    assert queue.stats()["oldest_age"] == 30
    assert queue.read(QUEUE_STATS, DEFAULT)[0] == 3
