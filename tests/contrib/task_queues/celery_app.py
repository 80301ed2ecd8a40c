"""The application of `test_celery_workers.py`. As a program, it is a worker: URL, queue, options of the worker."""

import os
import signal
import sys
from typing import Any

import celery
import celery.signals

import gimmal
import gimmal.contrib.celery
from tests.integration.waiting import wait_until

SHORT_LEASE_QUEUE = "tasks"
LEASE_S = 5.0
PREFIXED_QUEUE = "prefixed"
PREFIX = "shop:"


def make_app(url: str, queue: str) -> Any:
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(
        task_default_queue=queue,
        control_exchange=queue,
        task_acks_late=True,
        broker_transport_options={"queue_settings": {"lease": LEASE_S}} if queue == SHORT_LEASE_QUEUE else {},
    )
    if queue == PREFIXED_QUEUE:
        app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"global_keyprefix": PREFIX}

    @app.task(name="add", shared=False)
    def add(left: int, right: int) -> int:
        return left + right

    @app.task(name="total", shared=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @app.task(name="retry_twice", shared=False, bind=True)
    def retry_twice(task: Any) -> Any:
        if task.request.retries < 2:
            raise task.retry(countdown=0.1)
        return task.request.retries

    @app.task(name="count", shared=False)
    def count(key: str, lock: str | None = None) -> int:
        """Count the start in a key, and wait until the test releases a lock."""
        starts = gimmal.shared(url).incr(key)
        wait_until(lambda: lock is None or not gimmal.shared(url).exists(f"lock:{lock}"), "the lock is free")
        return starts

    @app.task(name="lose_process", shared=False, bind=True)
    def lose_process(task: Any, number: int) -> int:
        """End the process of the pool between storing the result and adding it to the chord."""
        task.backend.on_chord_part_return = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
        return number

    return app


def die_after_fatal_task(sender: str, headers: dict[str, Any], **_: Any) -> None:
    """Kill this worker when it has sent a task named `fatal` for the first time.

    The write outlasts an outage. Celery would only log its error, and the worker would live.
    """
    if sender == "fatal" and gimmal.shared(sys.argv[1]).set(f"fatal:{headers['id']}", 1, nx=True, timeout=60.0):
        os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    celery.signals.after_task_publish.connect(die_after_fatal_task)
    make_app(*sys.argv[1:3]).worker_main(["worker", "--loglevel=WARNING", "--concurrency=2", *sys.argv[3:]])
