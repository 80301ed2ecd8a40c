"""Limits and schedules hold while real nodes are killed."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from gimmal import Client, Queue
from gimmal.testing import LocalCluster
from tests.integration.waiting import wait_until

TIMEOUT_S = 30.0
Report = Callable[[str], None]


@pytest.fixture
def cluster(directories: Path) -> Iterator[LocalCluster]:
    with LocalCluster(nodes=3, partitions=4, data_dir=True) as started:
        yield started


def restart_all(cluster: LocalCluster) -> None:
    cluster.kill(*cluster.names)
    for name in cluster.names:
        cluster.start(name)


class Handlers:
    """Handles messages, and records how many ran at a time."""

    def __init__(self, duration_s: float) -> None:
        self.handled: set[int] = set()
        self.running = self.most = 0
        self._duration_s = duration_s
        self._lock = threading.Lock()

    def __call__(self, payload: int) -> None:
        with self._lock:
            self.running += 1
            self.most = max(self.most, self.running)
        time.sleep(self._duration_s)
        with self._lock:
            self.running -= 1
            self.handled.add(payload)


# -- limits


@pytest.mark.parametrize("limit", [{"max_in_flight": 5}, {"rate": 1_000}])
def test_a_consumer_of_a_limited_queue_holds_only_what_it_handles(
    gimmal_cluster: LocalCluster, key: str, limit: dict[str, Any]
) -> None:
    is_done, held = threading.Semaphore(0), list[int]()
    with gimmal_cluster.connect() as db:
        queue = db.queue(key, **limit)
        queue.produce_many(range(60))

        def handle(number: int) -> None:
            held.append(queue.stats()["in_progress"])
            is_done.release()

        queue.start_consumer("worker", handle)
        assert all(is_done.acquire(timeout=TIMEOUT_S) for _ in range(60))
    assert max(held) <= 2, "the one that runs, and the one before it until its acknowledgement has committed"


@pytest.mark.slow
def test_max_in_flight_holds_while_the_leader_is_killed(cluster: LocalCluster, report: Report) -> None:
    handlers = Handlers(0.05)
    with ExitStack() as stack:
        for name in ("first", "second"):
            queue = stack.enter_context(cluster.connect(timeout=TIMEOUT_S)).queue("calls", max_in_flight=3)
            queue.start_consumer(name, handlers, concurrency=4)
        queue.produce_many(range(200))
        wait_until(lambda: len(handlers.handled) >= 60, "some messages are handled")
        cluster.kill(cluster.leader_of_queue("calls"))
        wait_until(lambda: len(handlers.handled) == 200, "all messages are handled")
    report(f"max_in_flight=3, 8 handlers, leader killed: 200 handled, at most {handlers.most} at a time")
    assert handlers.most == 3


@pytest.mark.slow
def test_a_slow_rate_and_a_pause_outlive_a_failover_and_a_restart(cluster: LocalCluster, report: Report) -> None:
    with cluster.connect(timeout=TIMEOUT_S) as db:
        hourly, paused = db.queue("{same}hourly", rate=1 / 3_600), db.queue("{same}paused")
        for queue in (hourly, paused):
            queue.produce_many(["a", "b"])
        hourly.ack_many(first := hourly.consume_many(2, timeout=TIMEOUT_S))
        assert len(first) == 1
        paused.pause()
        leader = cluster.leader_of_queue(paused.name)

        def check() -> None:
            assert (hourly.stats()["pending"], paused.stats()["paused"]) == (1, True)
            assert db.consume([hourly, paused], timeout=1.0) is None

        cluster.kill(leader)
        check()
        cluster.start(leader)
        restart_all(cluster)
        check()
        resumer = threading.Timer(0.5, paused.resume)
        resumer.start()
        message = paused.consume(timeout=TIMEOUT_S)
        resumer.join()
    assert message is not None
    report("rate=1/3600 and a pause: no delivery after a failover and a restart; resume woke the consumer")


# -- schedules


def fired_times(queue: Queue) -> list[float]:
    """Return the times of all messages, after three more have fired."""
    count = queue.stats()["pending"] + 3
    wait_until(lambda: queue.stats()["pending"] >= count, "three more times have fired")
    times = [message.created_at for message in queue.consume_many(1_000)]
    assert all(at_s % 1 == 0 for at_s in times)
    return times


def gaps_of(times: list[float]) -> list[int]:
    return [round(later - earlier) for earlier, later in pairwise(times)]


def ticking(db: Client) -> Queue:
    queue = db.queue("ticks")
    assert queue.schedule("tick", None, every=1)
    wait_until(lambda: queue.stats()["pending"] >= 2, "two times have fired")
    return queue


@pytest.mark.slow
def test_a_schedule_fires_without_a_client_while_its_leader_is_killed(cluster: LocalCluster, report: Report) -> None:
    with cluster.connect(timeout=TIMEOUT_S) as db:
        ticking(db)
    leader = cluster.leader_of_queue("ticks")
    time.sleep(2.0)
    cluster.kill(leader)
    time.sleep(5.0)
    with cluster.connect(timeout=TIMEOUT_S) as db:
        connected_at = time.time()
        times = fired_times(db.queue("ticks"))
    gaps = gaps_of(times)
    report(f"every=1, leader killed: {len(times)} messages, seconds between them: {gaps}")
    assert min(gaps) == 1
    assert sum(gap > 1 for gap in gaps) <= 1
    assert sum(at_s < connected_at for at_s in times) > 4
