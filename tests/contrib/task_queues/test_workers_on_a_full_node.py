"""The worker of each framework starts on a full node, and stores the result of its task."""

import asyncio
from collections.abc import Iterator

import dramatiq
import kombu
import pytest
from dramatiq.results import Results
from taskiq.receiver import Receiver

import gimmal
from gimmal.contrib import dramatiq as for_dramatiq, taskiq as for_taskiq
from tests.contrib.task_queues.celery_app import make_app
from tests.contrib.task_queues.test_celery_workers import worker
from tests.integration.full_node import RESULT, fill, small_node
from tests.integration.waiting import PATIENCE_S


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with small_node() as url:
        fill(url)
        yield url


def report() -> str:
    return RESULT


def test_celery(url: str) -> None:
    with make_app(url, "full") as app:
        add = app.tasks["add"]
        with gimmal.as_worker():
            sent = add.delay(RESULT, "")
        with worker(app, "--concurrency=1", is_awaited=False):
            assert sent.get(2 * PATIENCE_S) == RESULT
        add.apply((1, 2))  # an eager task does not make its caller a worker
        with pytest.raises(gimmal.OutOfMemory):
            add.delay(1, 2)


def test_a_task_of_celery_is_refused_also_by_a_temporary_queue(url: str) -> None:
    with make_app(url, "temporary") as app, pytest.raises(gimmal.OutOfMemory):
        app.tasks["add"].apply_async((1, 2), queue=kombu.Queue("brief", expires=3600))


def test_dramatiq(url: str) -> None:
    backend = for_dramatiq.GimmalResultBackend(url)
    results = Results(backend=backend, store_results=True)  # type: ignore[no-untyped-call]
    broker = for_dramatiq.GimmalBroker(url, middleware=[results])
    with gimmal.as_worker():
        sent = dramatiq.actor(broker=broker)(report).send()
    threads = dramatiq.Worker(broker, worker_threads=1, worker_timeout=20)
    threads.start()
    try:
        assert sent.get_result(backend=backend, block=True, timeout=int(1000 * PATIENCE_S)) == RESULT
    finally:
        threads.stop()


def test_taskiq(url: str) -> None:
    broker = for_taskiq.GimmalBroker(url, prefetch=1).with_result_backend(for_taskiq.GimmalResultBackend(url))
    task = broker.task(report)

    async def main() -> None:
        with gimmal.as_worker():
            sent = await task.kiq()
        messages = broker.listen()
        await asyncio.create_task(Receiver(broker, max_async_tasks=1).callback(await anext(messages)))
        assert (await sent.get_result()).return_value == RESULT
        await messages.aclose()
        await broker.shutdown()

    asyncio.run(main())
