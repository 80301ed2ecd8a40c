"""One consumer group by example: order, failures, expired leases, message groups and late acknowledgements."""

import pytest

from gimmal.store.queues import commands as queue_commands, group as group_module
from gimmal.store.queues.group import backoff_ms
from gimmal.wire import limits
from tests.unit.store.queues.queue_partition import ADA, BOB, DEFAULT, DONE, QUEUE, STALE, QueuePartition


@pytest.fixture
def queue() -> QueuePartition:
    return QueuePartition()


# -- order ---------------------------------------------------------


def test_messages_are_delivered_in_the_order_of_their_production(queue: QueuePartition) -> None:
    assert queue.produce(b"a", b"b", b"c") == [1, 2, 3]
    assert queue.grant(2) == [1, 2]
    assert queue.grant(2, BOB) == [3]
    assert queue.grant(2, BOB) == []


def test_a_requeued_message_is_delivered_before_newer_ones(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c")
    assert queue.grant(2) == [1, 2]
    queue.release(2, 1)
    assert queue.grant(3) == [1, 2, 3]


def test_a_repeated_consume_gets_the_same_messages(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c")
    assert queue.grant(2) == [1, 2]
    token = queue.seq
    queue.request -= 1
    assert queue.grant(2) == [1, 2]
    assert queue.granted == ((2, token), (3, token)), "with the token of the first delivery"
    assert queue.stats()["in_progress"] == 2
    assert queue.ack(1, 2, token=token) == [DONE, DONE]


def test_requests_of_two_clients_can_have_the_same_number(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b")
    assert queue.grant(1, ADA) == [1]
    queue.request -= 1
    assert queue.grant(1, BOB) == [2]


def test_a_grant_is_limited_by_bytes(queue: QueuePartition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "GRANT_BYTES_MAX", 10)
    queue.produce(bytes(6), bytes(6), bytes(6))
    assert queue.grant(3) == [1, 2]
    assert queue.grant(3) == [3]


# -- delays ---------------------------------------------------------


def test_a_delayed_message_is_ready_at_its_millisecond(queue: QueuePartition) -> None:
    queue.produce(b"a", delay=50)
    queue.now_ms += 49
    assert queue.grant() == []
    assert queue.stats()["delayed"] == 1
    queue.now_ms += 1
    assert queue.stats() | {"pending": 1, "delayed": 0} == queue.stats(), "also before the next consume"
    assert queue.grant() == [1]


def test_a_grant_releases_no_more_due_messages_than_it_asks_for(queue: QueuePartition) -> None:
    """The time for an entry depends on its own size, however many messages are due."""
    queue.produce(*[b"a"] * 500, delay=50)
    queue.now_ms += 50
    assert queue.grant(3) == [1, 2, 3]
    assert len(queue.group.delayed) == 497
    assert queue.stats()["pending"] == len(queue.group.ready) + queue.group.due_count(queue.now_ms) == 497


# -- failures ---------------------------------------------------------


def test_three_failures_make_a_dead_letter(queue: QueuePartition) -> None:
    queue.produce(b"a")
    for attempt in (1, 2, 3):
        assert queue.stats()["dead_letter"] == 0
        queue.now_ms += 400_000
        assert queue.grant() == [1], attempt
        assert queue.nack(1) == [DONE]
    queue.now_ms += 400_000
    assert queue.grant() == []
    assert queue.stats() | {"pending": 0, "dead_letter": 1, "redelivered": 2, "completed": 0} == queue.stats()


@pytest.mark.parametrize("max_attempts", [0, 1])
def test_without_retries_the_first_failure_is_the_last(max_attempts: int) -> None:
    queue = QueuePartition(max_attempts)
    queue.produce(b"a")
    queue.grant()
    queue.nack(1)
    assert queue.stats()["dead_letter"] == 1


def test_a_nack_without_requeue_is_the_last_failure(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    assert queue.nack(1, requeue=False) == [DONE]
    ((number, payload, created_ms, attempts, retries, failures),) = queue.letters()
    assert (number, payload, created_ms, attempts, retries) == (2, b"a", 1_000, 1, 1)
    assert failures == ((b"Ada", "rejected", b"no", 1_000),)


def test_a_nack_can_set_the_delay(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    queue.nack(1, delay=7)
    assert queue.group.delayed.next_ms == queue.now_ms + 7
    queue.now_ms += 7
    assert queue.grant() == [1]
    queue.nack(1, delay=0)
    assert queue.grant() == [1], "0: at once"


def test_a_failure_delays_a_message_by_its_backoff(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    queue.lease_end(1)
    assert queue.group.delayed.next_ms == queue.now_ms + backoff_ms(500, 300_000, 1, 2)
    assert queue.stats()["delayed"] == 1


def test_a_backoff_doubles_up_to_a_maximum() -> None:
    for retries in range(1, 8):
        full = 500 * 2 ** (retries - 1)
        assert full // 2 <= backoff_ms(500, 300_000, retries, 7) <= full
    assert 150_000 <= backoff_ms(500, 300_000, 30, 7) <= 300_000
    assert 150_000 <= backoff_ms(500, 300_000, 1_000_000, 7) <= 300_000
    assert backoff_ms(0, 300_000, 5, 7) == backoff_ms(500, 0, 5, 7) == 0


def test_the_jitter_depends_on_the_message_and_is_equal_on_all_replicas() -> None:
    pauses = [backoff_ms(10_000, 300_000, 1, number) for number in range(200)]
    assert len(set(pauses)) > 150
    for first in range(0, 200, 10):
        some = pauses[first : first + 10]
        assert max(some) - min(some) > 2_000, "neighbours that fail together are not redelivered together"
    assert pauses[:3] == [9_716, 9_355, 6_226], "nothing that differs between processes is used"
    assert backoff_ms(10_000, 10_000, 1, 5) != backoff_ms(10_000, 10_000, 2, 5)


def test_the_first_and_the_latest_failure_are_kept() -> None:
    queue = QueuePartition(100, None, 0)
    queue.produce(b"a")
    for _ in range(limits.FAILURES_MAX + 3):
        queue.now_ms += 1
        queue.grant()
        queue.nack(1)
    failures = queue.delivery_of(2).failures
    assert [failure.at_ms for failure in failures] == [1_001, *range(1_005, 1_012)]
    assert queue.delivery_of(2).retries == limits.FAILURES_MAX + 3


# -- without a failure or a delay ----------------------------------------------------------


def test_a_released_message_has_no_failure_and_no_delay(queue: QueuePartition) -> None:
    queue.produce(b"a")
    for _ in range(10):
        assert queue.grant() == [1]
        assert queue.release(1) == [DONE]
    assert queue.delivery_of(2).retries == 0
    assert queue.delivery_of(2).attempts == 10
    assert queue.stats()["redelivered"] == 9


def test_a_lost_consumer_causes_no_failure_and_no_delay(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c")
    queue.grant(2, ADA)
    queue.grant(1, BOB)
    assert queue.vanish(ADA, is_counted=False) == 2
    assert queue.grant(5, BOB) == [1, 2]
    assert [queue.delivery_of(number).retries for number in (2, 3, 4)] == [0, 0, 0]


def test_a_lost_client_affects_only_its_own_deliveries(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b")
    queue.grant(1, ADA)
    queue.grant(1, BOB)
    assert queue.vanish(BOB, is_counted=True) == 1
    assert queue.vanish(BOB, is_counted=True) == 0
    assert list(queue.group.in_flight) == [2]


def test_a_cancelled_consume_requeues_its_messages(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c")
    queue.grant(1)
    queue.grant(2)
    assert queue.apply(queue_commands.CANCEL_GRANT, QUEUE, DEFAULT, ADA[0], queue.request) == 2
    assert queue.apply(queue_commands.CANCEL_GRANT, QUEUE, DEFAULT, ADA[0], queue.request) == 0
    assert queue.grant(5) == [2, 3]


def test_a_message_of_a_cancelled_grant_has_no_delivery(queue: QueuePartition) -> None:
    def give_to_nobody() -> None:
        queue.grant()
        queue.apply(queue_commands.CANCEL_GRANT, QUEUE, DEFAULT, ADA[0], queue.request)

    queue.produce(b"a")
    give_to_nobody()
    queue.grant()
    assert (queue.delivery_of(2).attempts, queue.stats()["redelivered"]) == (1, 0)
    queue.release(1)
    give_to_nobody()
    assert (queue.delivery_of(2).attempts, queue.stats()["redelivered"]) == (1, 0)


def test_a_cancelled_grant_cannot_settle_a_later_delivery(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    unseen = queue.seq
    queue.apply(queue_commands.CANCEL_GRANT, QUEUE, DEFAULT, ADA[0], queue.request)
    queue.grant()
    assert queue.ack(1) == [DONE]
    assert queue.ack(1, token=unseen) == [STALE]


# -- late and outdated settlements -----------------------------------------------


def test_an_acknowledged_message_is_not_delivered_again(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    assert queue.ack(1) == [DONE]
    queue.now_ms += 10**6
    assert queue.grant() == []
    assert queue.stats()["completed"] == 1


def test_an_ack_can_be_repeated(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    token = queue.seq
    assert queue.ack(1, 1, token=token) == [DONE, DONE]
    assert queue.ack(1, token=token) == [DONE]
    assert queue.stats()["completed"] == 1


@pytest.mark.parametrize("delay", [0, 50])
def test_a_late_ack_counts_while_the_message_has_no_other_consumer(queue: QueuePartition, delay: int) -> None:
    queue.produce(b"a", b"b")
    queue.grant()
    token = queue.seq
    queue.nack(1, delay=delay)
    assert queue.ack(1, token=token) == [DONE]
    queue.now_ms += 1_000
    assert queue.grant(5) == [2]
    assert queue.stats()["completed"] == 1


def test_an_ack_is_stale_once_the_message_has_another_consumer(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant(1, ADA)
    token = queue.seq
    queue.release(1)
    queue.grant(1, BOB)
    assert queue.ack(1, token=token) == [STALE]
    assert queue.stats()["in_progress"] == 1
    assert queue.ack(1, token=queue.seq - 1) == [DONE]
    assert queue.ack(1, token=token) == [STALE], "also when the other consumer has settled it"


def test_an_ack_is_stale_after_the_message_was_dead_purged_or_redriven(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b")
    queue.grant(2)
    token = queue.seq
    queue.nack(1, 2, requeue=False)
    assert queue.ack(1, token=token) == [STALE]
    assert queue.purge(1) == 1
    assert queue.ack(1, token=token) == [STALE]
    assert queue.redrive() == 1
    assert queue.ack(2, token=token) == [STALE], "it is ready again, like a new message"
    assert queue.grant() == [2]
    assert queue.ack(2, token=token) == [STALE]
    assert queue.ack(2, token=queue.seq - 1) == [DONE]
    assert queue.ack(2, token=token) == [STALE], "also after one more delivery"


def test_only_messages_in_flight_can_fail_be_released_or_extended(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    token = queue.seq
    assert queue.release(1, 1) == [DONE, STALE]
    for again in (queue.nack(1, token=token), queue.release(1, token=token)):
        assert again == [STALE]
    assert queue.apply(queue_commands.EXTEND, QUEUE, DEFAULT, ADA[0], ((2, token),), 9) == (STALE,)
    assert queue.lease_end(1, token=token) == 0


def test_an_extended_lease_is_part_of_the_state(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    before = queue.engine.digest()
    assert queue.apply(queue_commands.EXTEND, QUEUE, DEFAULT, ADA[0], ((2, queue.seq),), 9_000) == (DONE,)
    assert queue.group.in_flight[2].lease_ms == 9_000
    assert queue.engine.digest() != before


def test_tokens_only_increase(queue: QueuePartition) -> None:
    queue.produce(b"a")
    tokens = []
    for _ in range(3):
        queue.grant()
        tokens.append(queue.group.in_flight[2].token)
        queue.release(1)
    assert tokens == sorted(set(tokens))


def test_a_limited_number_of_last_tokens_is_kept(queue: QueuePartition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_module, "FINISHED_MAX", 2)
    queue.produce(b"a", b"b", b"c")
    for _ in range(2):
        queue.grant(3)
        queue.release(1, 2, 3)
    queue.grant(3)
    assert queue.ack(1, 2, 3) == [DONE] * 3
    assert list(queue.group.finished) == [3, 4]


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 10**9])
def test_the_memory_for_late_settlements_is_limited(queue: QueuePartition, delay: int) -> None:
    queue.produce(b"first", delay=1)
    for _ in range(300):
        (number,) = queue.produce(b"a")
        assert queue.grant() == [number]
        token = queue.seq
        queue.nack(number, delay=delay)
        assert queue.ack(number, token=token) == [DONE]
    group = queue.group
    assert (len(group.ready), len(group.delayed)) == (0, 1)
    assert len(list(group.ready)) + sum(map(len, group.delayed._blocks)) < 70
    assert group.delayed.next_ms == 1_001


def test_the_time_of_the_next_due_message_ignores_settled_messages(queue: QueuePartition) -> None:
    """Otherwise the leader would wait for a settled message and miss later ones."""
    queue.produce(b"a", b"b", b"c")
    queue.grant(3)
    token = queue.seq
    for number, delay in ((1, 5), (2, 50), (3, 60)):
        queue.nack(number, token=token, delay=delay)
    queue.ack(1, token=token)
    assert queue.group.delayed.next_ms == queue.now_ms + 50


def test_the_oldest_age_counts_waiting_messages_only(queue: QueuePartition) -> None:
    assert queue.stats()["oldest_age"] == 0
    queue.produce(b"a", key=b"k")
    queue.now_ms += 10
    queue.produce(b"b", key=b"k")
    queue.now_ms += 10
    queue.produce(b"c", delay=500)
    assert queue.stats()["oldest_age"] == 20
    queue.grant()
    assert queue.stats()["oldest_age"] == 10, "in its message group"
    queue.ack(1)
    queue.grant()
    assert queue.stats()["oldest_age"] == 0, "a delayed message does not count"
    queue.now_ms += 500
    assert queue.stats()["oldest_age"] == 500


# -- message groups ---------------------------------------------------------


def test_messages_with_a_group_key_are_delivered_one_at_a_time(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", key=b"k")
    queue.produce(b"c", key=b"other")
    queue.produce(b"d")
    assert queue.grant(9) == [1, 3, 4]
    assert queue.stats()["pending"] == 1
    assert queue.ack(1) == [DONE]
    assert queue.grant(9) == [2]


def test_a_message_group_waits_while_its_first_message_is_retried(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", key=b"k")
    queue.grant()
    queue.nack(1)
    assert queue.grant(9) == []
    queue.now_ms += 1_000
    assert queue.grant(9) == [1]
    queue.release(1)
    assert queue.grant(9) == [1]


def test_a_message_group_continues_when_its_first_message_becomes_a_dead_letter(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", key=b"k")
    queue.grant()
    queue.nack(1, requeue=False)
    assert queue.grant(9) == [2]


def test_a_message_group_continues_after_a_late_ack(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", key=b"k")
    queue.grant()
    token = queue.seq
    queue.lease_end(1)
    assert queue.ack(1, token=token) == [DONE]
    assert queue.grant(9) == [2]


def test_a_message_group_waits_for_a_delayed_first_message(queue: QueuePartition) -> None:
    queue.produce(b"a", key=b"k", delay=50)
    queue.produce(b"b", key=b"k")
    queue.produce(b"c", key=b"k", delay=500)
    assert queue.grant(9) == []
    queue.now_ms += 50
    assert queue.grant(9) == [1]
    queue.ack(1)
    assert queue.grant(9) == [2]
    queue.ack(2)
    assert queue.grant(9) == [], "its own delay has not passed"
    queue.now_ms += 450
    assert queue.grant(9) == [3]


def test_an_empty_message_group_is_deleted(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", key=b"k")
    for number in (1, 2):
        queue.grant()
        queue.ack(number)
    assert list(queue.group.message_groups.items()) == []
    assert queue.group.message_groups.waiting == 0


def test_a_redriven_message_goes_to_the_end_of_its_message_group(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c", key=b"k")
    queue.grant()
    queue.nack(1, requeue=False)
    queue.redrive()
    for number in (2, 3, 1):
        assert queue.grant(9) == [number]
        queue.ack(number)


# -- dead letters ---------------------------------------------------------


def test_a_redriven_message_has_all_its_retries_again(queue: QueuePartition) -> None:
    queue.produce(b"a")
    queue.grant()
    queue.nack(1, requeue=False)
    assert queue.redrive() == 1
    assert queue.letters() == ()
    for _ in range(3):
        queue.now_ms += 400_000
        assert queue.grant() == [1]
        queue.nack(1)
    ((_, _, _, attempts, retries, failures),) = queue.letters()
    assert (retries, len(failures)) == (3, 3), "the earlier failure does not count"
    assert attempts == 4, "the earlier delivery does"


def test_dead_letters_are_returned_oldest_first(queue: QueuePartition) -> None:
    queue.produce(b"a", b"b", b"c")
    queue.grant(3)
    queue.nack(2, 1, 3, requeue=False)
    assert [letter[0] - 1 for letter in queue.letters()] == [2, 1, 3]
    assert queue.redrive(1) == 1
    assert queue.purge(1) == 1
    assert [letter[0] - 1 for letter in queue.letters()] == [3]
    assert queue.grant(3) == [2]
    assert (queue.purge(), queue.purge(), queue.redrive()) == (1, 0, 0)
