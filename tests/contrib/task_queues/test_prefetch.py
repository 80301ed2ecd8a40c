"""The prefetcher keeps order, limit and leases, and ends with its client."""

import pytest

import gimmal
from gimmal.contrib.prefetch import Delivery, Prefetcher
from tests.integration.waiting import PATIENCE_S, wait_until


def take(prefetcher: Prefetcher) -> Delivery:
    delivery = prefetcher.take(PATIENCE_S)
    assert delivery is not None
    return delivery


def test_messages_arrive_in_order_up_to_the_limit(db: gimmal.Client, name: str) -> None:
    queue = db.queue(name)
    queue.produce_many(range(10))
    prefetcher = Prefetcher(queue, 30.0, 2)
    taken = [take(prefetcher), take(prefetcher)]
    assert (queue.stats()["pending"], prefetcher.take()) == (8, None)
    taken[0].ack()
    taken.append(take(prefetcher))
    assert [each.message.payload for each in taken] == [0, 1, 2]
    prefetcher.set_limit(5)
    wait_until(lambda: queue.stats()["in_progress"] == 5, "the new limit is used")
    prefetcher.stop()
    wait_until(lambda: queue.stats()["in_progress"] == 2, "the untaken messages are requeued")
    for each in taken:
        each.ack()
        each.release()
    assert (queue.stats()["completed"], queue.stats()["redelivered"]) == (3, 0)


def test_without_a_limit_any_number_of_messages_can_be_unsettled(db: gimmal.Client, name: str) -> None:
    queue = db.queue(name)
    queue.produce_many(range(1_200))
    prefetcher = Prefetcher(queue, 30.0, 0)
    taken = [take(prefetcher) for _ in range(1_200)]
    for each in taken:
        each.ack()
    prefetcher.stop()
    assert queue.stats()["completed"] == 1_200


@pytest.mark.slow
def test_the_lease_of_a_polled_message_is_renewed(db: gimmal.Client, name: str) -> None:
    queue = db.queue(name, lease=1.5, backoff=0)
    queue.produce_many(["first", "second"])
    prefetcher = Prefetcher(queue, 1.5, None)
    delivery = prefetcher.poll()
    assert delivery is not None
    queue.ack(queue.consume_many(2)[0])
    assert queue.consume(timeout=3.0) is None
    delivery.ack()
    prefetcher.stop()
    assert queue.stats()["completed"] == 2


def test_a_client_sends_the_acks_when_it_closes_and_reports_that(url: str, db: gimmal.Client, name: str) -> None:
    db.queue(name).produce("task")
    with gimmal.connect(url) as other:
        prefetcher = Prefetcher(other.queue(name), 30.0, 1)
        take(prefetcher).ack()
    assert db.queue(name).stats()["completed"] == 1
    with pytest.raises(gimmal.ClientClosed):
        take(prefetcher)
