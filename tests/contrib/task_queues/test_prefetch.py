"""The prefetcher keeps order, limit and leases, and retries."""

from itertools import chain, repeat
from typing import Any
from unittest import mock

import pytest

import gimmal
from gimmal.contrib.prefetch import Delivery, Leases, Prefetcher
from tests.integration.waiting import PATIENCE_S, wait_until


def take(prefetcher: Prefetcher) -> Delivery:
    delivery = prefetcher.take(PATIENCE_S)
    assert delivery is not None
    return delivery


def failing_once(queue: gimmal.Queue, method: str) -> Any:
    effects = chain([gimmal.NoRoute("injected")], repeat(mock.DEFAULT))
    return mock.patch.object(queue, method, wraps=getattr(queue, method), side_effect=effects)


def test_messages_arrive_in_order_up_to_the_limit(db: gimmal.Client, name: str) -> None:
    queue = db.queue(name)
    queue.produce_many(range(10))
    prefetcher = Prefetcher(queue, Leases(30.0), 2)
    taken = [take(prefetcher), take(prefetcher)]
    assert queue.stats()["pending"] == 8
    taken[0].ack()
    taken.append(take(prefetcher))
    assert [each.message.payload for each in taken] == [0, 1, 2]
    prefetcher.set_limit(5)
    wait_until(lambda: queue.stats()["in_progress"] == 5, "the new limit is used")
    prefetcher.stop()
    wait_until(lambda: queue.stats()["in_progress"] == 2, "the untaken messages are requeued")
    for each in taken:
        each.ack()
    assert queue.stats()["completed"] == 3


def test_failed_consumes_renewals_and_acks_are_retried(db: gimmal.Client, name: str) -> None:
    queue = db.queue(name)
    queue.produce("task")
    with failing_once(queue, "consume_many"), failing_once(queue, "ack"), mock.patch.object(queue, "extend") as extend:
        extend.side_effect = gimmal.NoRoute("injected")
        prefetcher = Prefetcher(queue, Leases(0.1), 1)
        delivery = take(prefetcher)
        prefetcher.stop()
        wait_until(lambda: extend.call_count >= 2, "the renewal is retried")
        delivery.ack()
        wait_until(lambda: queue.stats()["completed"] == 1, "the ack is retried")


def test_a_closed_client_is_reported(url: str, name: str) -> None:
    with gimmal.connect(url) as db:
        prefetcher = Prefetcher(db.queue(name), Leases(30.0), 1)
    with pytest.raises(gimmal.ClientClosed):
        take(prefetcher)
