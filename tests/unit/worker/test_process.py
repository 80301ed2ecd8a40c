"""What a worker process does with a coroutine that its time limit could not stop."""

import math
import threading
from collections import OrderedDict
from unittest.mock import Mock

import pytest

from gimmal.client.queues import settle
from gimmal.client.queues.consumer_core import ConsumerOptions
from gimmal.client.queues.watchdog import Attempt, Watchdog
from gimmal.worker.process import _Process
from tests.unit.worker.pool.test_batches import Scene


@pytest.mark.parametrize(("is_second_run", "failures"), [(False, 1), (True, 0)])
def test_blocking_the_event_loop_is_a_failure_except_in_a_second_run(
    is_second_run: bool, failures: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(settle, "_revoked", OrderedDict())
    scene, job = Scene(1), Mock(is_async=True, time_limit_s=1.0)
    options = ConsumerOptions(None, "group", 1, None, pass_message=True, time_limit=job.time_limit_s)
    watchdog, attempt = Watchdog(scene.queue.shards, options, lambda _: None), Attempt(scene.messages[0], None)
    attempt.is_tentative = is_second_run
    watchdog.restart(attempt)
    watchdog.check(math.inf)
    _Process._give_up(Mock(), job, attempt.message)
    assert job.queue().nack.call_count == failures


def test_a_hanging_job_is_reported_as_soon_as_a_thread_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settle, "_revoked", OrderedDict())
    scene, start = Scene(1), Mock(side_effect=[RuntimeError, RuntimeError, None])
    options = ConsumerOptions(None, "group", 1, None, pass_message=True, time_limit=600.0, on_time_limit=print)
    watchdog = Watchdog(scene.queue.shards, options, lambda _: None)
    watchdog.restart(Attempt(scene.messages[0], None))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        waits_s = [watchdog.check(math.inf) for _ in range(3)]
    assert start.call_count == 3
    assert waits_s[0] < waits_s[1] == waits_s[2] == 600.0
