"""Retries and consumers are counted, and single messages are retried or deleted."""

from typing import Any

import pytest

from gimmal.store.queues.commands import ACK, CANCEL_MESSAGE, CREATE_GROUP, NACK, PURGE, RELEASE_LATER
from gimmal.store.queues.peek import DEAD, DELETE_DEAD_LETTER, LIST_MESSAGES, QUEUE_HEALTH, RETRY, RETRYING, SCHEDULED
from tests.harness.cluster.replicated_queue import ANNA, BEN, ReplicatedQueue

GROUP = b"default"


@pytest.fixture
def queue() -> ReplicatedQueue:
    return ReplicatedQueue()


def failed(queue: ReplicatedQueue, payload: bytes, *, requeue: bool) -> int:
    (number,) = queue.produce(payload)
    queue.call(NACK, GROUP, *queue.held(queue.consume()), (requeue, 2_000), b"no")
    return number


def listed(queue: ReplicatedQueue, state: int) -> Any:
    return queue.call(LIST_MESSAGES, GROUP, state, 100)


def health(queue: ReplicatedQueue, group: bytes = GROUP) -> dict[str, int]:
    *_, retrying, consumers = queue.call(QUEUE_HEALTH, group)
    return {"retrying": retrying, "consumers": consumers}


def test_retries_are_counted_apart_from_scheduled_messages(queue: ReplicatedQueue) -> None:
    scheduled, cancelled = queue.produce(b"a", b"b", delay_ms=60_000)
    (early,) = queue.produce(b"c", delay_ms=100)
    queue.call(CANCEL_MESSAGE, cancelled)
    queue.wait(0.2)
    queue.call(NACK, GROUP, *queue.held(queue.consume()), (True, 2_000), b"no")
    queue.fail_over()
    assert (health(queue)["retrying"], listed(queue, RETRYING), listed(queue, SCHEDULED)) == (1, (early,), (scheduled,))
    queue.wait(2.1)
    assert (health(queue)["retrying"], listed(queue, RETRYING)) == (0, ())
    queue.call(PURGE, GROUP)
    assert (health(queue)["retrying"], listed(queue, SCHEDULED)) == (0, ())


def test_a_postponed_message_is_not_retrying(queue: ReplicatedQueue) -> None:
    numbers = queue.produce(b"job")
    queue.call(RELEASE_LATER, GROUP, *queue.held(queue.consume()), 2_000)
    assert (health(queue)["retrying"], listed(queue, RETRYING), listed(queue, SCHEDULED)) == (0, (), numbers)


def test_a_consumer_counts_without_a_request_until_it_is_lost(queue: ReplicatedQueue) -> None:
    queue.call(CREATE_GROUP, b"other")
    for client in (ANNA, ANNA, BEN):
        queue.consume(client, wait_ms=0)
    assert (health(queue)["consumers"], health(queue, b"other")["consumers"]) == (2, 0)
    queue.wait(12, ANNA)
    assert health(queue)["consumers"] == 1
    queue.wait(7)
    assert health(queue)["consumers"] == 0


def test_a_new_leader_counts_those_who_hold_messages(queue: ReplicatedQueue) -> None:
    queue.produce(b"job")
    queue.consume()
    queue.fail_over()
    assert health(queue)["consumers"] == 1


@pytest.mark.parametrize("requeue", [False, True])
def test_a_retry_delivers_only_its_message_and_only_once(queue: ReplicatedQueue, requeue: bool) -> None:
    _, number, _ = (failed(queue, payload, requeue=requeue) for payload in (b"a", b"b", b"c"))
    request = queue.consume(most=3)
    assert [queue.call(RETRY, GROUP, number) for _ in range(2)] == [True, False]
    assert queue.got(request) == [b"b"]
    queue.call(ACK, GROUP, *queue.held(request))
    assert queue.call(RETRY, GROUP, number) is False


def test_a_retry_keeps_the_order_of_a_message_group(queue: ReplicatedQueue) -> None:
    first, second = queue.produce(b"a", b"b", delay_ms=60_000, group_key=b"key")
    assert [queue.call(RETRY, GROUP, number) for number in (second, first)] == [False, True]
    assert (queue.got(queue.consume(most=2)), health(queue)["retrying"]) == ([b"a"], 0)


def test_a_message_that_was_run_early_does_not_get_its_delay_back(queue: ReplicatedQueue) -> None:
    (number,) = queue.produce(b"early", delay_ms=60_000, group_key=b"key")
    queue.call(RETRY, GROUP, number)
    queue.call(NACK, GROUP, *queue.held(queue.consume()), (False, 0), b"no")
    queue.produce(b"other", group_key=b"key")
    other = queue.consume()
    queue.call(RETRY, GROUP, number)
    queue.call(ACK, GROUP, *queue.held(other))
    assert queue.got(queue.consume()) == [b"early"]


def test_only_the_named_dead_letter_is_deleted(queue: ReplicatedQueue) -> None:
    kept, deleted, delayed = (failed(queue, b"job", requeue=requeue) for requeue in (False, False, True))
    assert [queue.call(DELETE_DEAD_LETTER, GROUP, one) for one in (deleted, deleted, delayed)] == [True, False, False]
    assert (listed(queue, DEAD), listed(queue, RETRYING)) == ((kept,), (delayed,))
