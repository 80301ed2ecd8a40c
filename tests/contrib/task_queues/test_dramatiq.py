"""The broker and the result backend with dramatiq's worker."""

import os
from unittest import mock

import dramatiq
import pytest
from dramatiq.results import ResultFailure, Results, ResultTimeout

import gimmal
from gimmal.contrib import outages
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
    errors = sorted(letter.error[:14] for letter in queue.dead_letters())
    assert errors == ["ZeroDivisionEr", *3 * ["not a dramatiq"]]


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


def process_one(broker: GimmalBroker) -> None:
    """Take a message, and do what a worker does after its actor has returned 7."""
    consumer = broker.consume("default")
    message = next(consumer)
    assert message is not None
    consumer.close()
    broker.emit_after("process_message", message, result=7)
    if message.failed:
        consumer.nack(message)
        broker.emit_after("nack", message)
    else:
        consumer.ack(message)


@pytest.mark.parametrize(
    ("errors", "state"),
    [
        ([gimmal.NoRoute] * 2, "completed"),
        ([gimmal.NoRoute] * 3, "pending"),
        ([gimmal.OutOfMemory], "pending"),
        ([gimmal.TooLarge], "dead_letter"),
    ],
)
def test_a_message_is_acknowledged_only_with_its_result(
    url: str, db: gimmal.Client, name: str, errors: list[type[Exception]], state: str
) -> None:
    backend, stored = GimmalResultBackend(url), db.set
    broker = GimmalBroker(url, namespace=name, middleware=[Results(backend=backend, store_results=True)])
    sent, left = dramatiq.actor(broker=broker)(os.getpid).send(), errors.copy()

    def store(key: str, value: bytes, ttl: float) -> None:
        if left:
            raise left.pop()("injected")
        stored(key, value, ttl=ttl)

    with mock.patch.object(db, "set", store), mock.patch("gimmal.contrib.dramatiq.result_pauses", return_value=[0, 0]):
        process_one(broker)
    wait_until(lambda: db.queue(f"{name}:default").stats()[state] == 1, f"the message is {state}")
    if state == "completed":
        assert sent.get_result(backend=backend) == 7
    elif state == "dead_letter":
        with pytest.raises(ResultFailure, match="TooLarge"):
            sent.get_result(backend=backend)


def test_a_blocking_call_waits_for_the_result(url: str, name: str) -> None:
    backend, message = GimmalResultBackend(url), dramatiq.Message[int](name, "actor", (), {}, {})
    with pytest.raises(ResultTimeout):
        backend.get_result(message, block=True, timeout=10)
    backend.store_result(message, 7, 60_000)
    assert backend.get_result(message, block=True) == 7


def test_the_retries_for_a_result_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "time", mock.Mock(monotonic=iter([0.0, 5.0, 59.0, 60.0]).__next__))
    assert len(list(outages.result_pauses())) == 2


def test_a_message_whose_next_step_is_not_enqueued_is_requeued(url: str, db: gimmal.Client, name: str) -> None:
    broker = GimmalBroker(url, namespace=name, middleware=[dramatiq.middleware.Pipelines()])
    actor = dramatiq.actor(broker=broker)(os.getpid)
    dramatiq.pipeline([actor.message(), actor.message()], broker=broker).run()
    with mock.patch.object(gimmal.Queue, "produce", side_effect=gimmal.NoRoute("injected")):
        process_one(broker)
    wait_until(lambda: db.queue(f"{name}:default").stats()["pending"] == 1, "the message is requeued")
