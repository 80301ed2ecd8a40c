"""The broker and the result backend with dramatiq's worker."""

import os
from unittest import mock

import dramatiq
import pytest
from dramatiq.results import Results

import gimmal
from gimmal.contrib.dramatiq import GimmalBroker, GimmalResultBackend
from tests.integration.waiting import wait_until


def test_results_retries_and_dead_letters(url: str, db: gimmal.Client, name: str) -> None:
    backend, calls = GimmalResultBackend(url), []
    broker = GimmalBroker(url, namespace=name, middleware=[Results(backend=backend), dramatiq.middleware.Retries()])

    @dramatiq.actor(broker=broker, store_results=True, max_retries=1, min_backoff=10)
    def invert(number: int) -> float:
        calls.append(number)
        return 1 / number

    invert.send(0)
    urgent = invert.send_with_options(args=(4,), broker_priority=9)
    queue = db.queue(f"{name}:default")
    queue.produce_many([None, b"{}", urgent.copy(actor_name=[]).encode()])
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=20)
    worker.start()
    try:
        broker.join("default")
    finally:
        worker.stop()
    assert (calls, urgent.get_result(backend=backend)) == ([4, 0, 0], 0.25)
    errors = sorted(letter.error[:13] for letter in queue.dead_letters())
    assert errors == ["ZeroDivisionE", *3 * ["not a message"]]


def test_delay_requeue_and_flush(url: str, db: gimmal.Client, name: str) -> None:
    broker, queue = GimmalBroker(url, namespace=name, middleware=[]), db.queue(f"{name}:default")
    actor = dramatiq.actor(broker=broker)(os.getpid)
    for delay in None, None, None, 3_600_000:
        actor.send_with_options(delay=delay)
    consumer = broker.consume("default", prefetch=3)
    message = next(consumer)
    assert message is not None
    consumer.requeue([message])
    consumer.close()
    wait_until(lambda: queue.stats()["pending"] == 3, "the messages are requeued")
    assert queue.stats()["delayed"] == 1
    with pytest.raises(dramatiq.QueueJoinTimeout):
        broker.join("default", timeout=0)
    broker.flush_all()
    broker.join("default", timeout=0)


def test_an_unreachable_cluster_is_a_connection_error() -> None:
    actor = dramatiq.actor(broker=GimmalBroker("gimmal://127.0.0.1:1/?timeout=0.05", middleware=[]))(os.getpid)
    with pytest.raises(dramatiq.ConnectionFailed):
        actor.send()


@pytest.mark.parametrize(("error", "state"), [(gimmal.NoRoute, "pending"), (gimmal.QueueFull, "dead_letter")])
def test_a_message_whose_retry_is_refused_is_kept(url: str, name: str, error: type[Exception], state: str) -> None:
    broker = GimmalBroker(url, namespace=name, middleware=[dramatiq.middleware.Retries()])
    dramatiq.actor(broker=broker)(os.getpid).send()
    consumer, queue = broker.consume("default"), gimmal.shared(url).queue(f"{name}:default")
    message = next(consumer)
    assert message is not None
    consumer.close()
    with mock.patch.object(gimmal.Queue, "produce", side_effect=error("injected")):
        broker.emit_after("process_message", message, exception=ValueError())
    consumer.ack(message)  # as the worker does
    assert (queue.stats()["completed"], queue.stats()[state]) == (0, 1)
