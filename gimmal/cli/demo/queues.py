"""The queue chapters of `gimmal demo`: two consumers of one queue, and a failover while they hold messages."""

import logging
import threading
import time
from collections import Counter
from itertools import pairwise
from typing import Any, Final

from gimmal.cli.demo.load import TIMEOUT_S, Load
from gimmal.cli.demo.report import Report
from gimmal.client.sync.client import Client
from gimmal.client.sync.queue import Queue
from gimmal.testing import LocalCluster
from gimmal.testing.checkers.queue_ledger import QueueLedger

_POLL_INTERVAL_S: Final = 0.005
_TASKS_OF_EACH_KIND: Final = 20
_MAX_ATTEMPTS: Final = 4
_BACKOFF_S: Final = 0.2
_CLOCK_TOLERANCE_S: Final = 0.01
_TASK_DURATION_S: Final = 0.01
_CLIENTS: Final = 2
_THREADS_PER_CLIENT: Final = 4
_JOBS: Final = 200
_MORE_JOBS: Final = 100
_JOBS_BEFORE_KILL: Final = 50
_JOB_DURATION_S: Final = 0.05
_CONSUME_TIMEOUT_S: Final = 0.5
_ERROR: Final = "no template 'monthly'"


class Workers(Load):
    """Consumes the queue 'jobs' with two clients of four threads each, and records deliveries in a ledger."""

    def __init__(self, cluster: LocalCluster, ledger: QueueLedger) -> None:
        super().__init__(cluster, clients=_CLIENTS, threads_each=_THREADS_PER_CLIENT)
        self._ledger = ledger
        self._lock = threading.Lock()
        self.in_flight_count = 0
        self.done_count = 0

    def step(self, client: Client) -> None:
        queue, name = client.queue("jobs"), threading.current_thread().name
        message = queue.consume(name, _CONSUME_TIMEOUT_S)
        if message is None:
            return
        self._ledger.delivered(message.payload, message.id, message.token, name)
        with self._lock:
            self.in_flight_count += 1
        try:
            time.sleep(_JOB_DURATION_S)
            queue.ack(message)
            self._ledger.acknowledged(message.payload, message.token)
        finally:
            with self._lock:
                self.in_flight_count -= 1
                self.done_count += 1

    def wait_until_busy(self) -> int:
        """Wait until 50 jobs are done and others are in flight; return their number, or 0 after 30 s without a job."""
        done_count, progress_at_s = self.done_count, time.monotonic()
        while time.monotonic() < progress_at_s + TIMEOUT_S:
            if self.done_count > done_count:
                done_count, progress_at_s = self.done_count, time.monotonic()
            count = self.in_flight_count
            if self.done_count >= _JOBS_BEFORE_KILL and count:
                return count
            time.sleep(_POLL_INTERVAL_S)
        return 0


def two_consumers(report: Report, client: Client) -> None:
    """Consume emails and payments with two consumers, and let one task fail until it is a dead letter."""
    queue = client.queue("tasks", max_attempts=_MAX_ATTEMPTS, backoff=_BACKOFF_S)
    handled: list[tuple[str, Any]] = []
    failed_at_s: list[float] = []

    def start(name: str) -> Any:
        def handle(task: Any) -> None:
            if task["kind"] == "report":
                failed_at_s.append(time.monotonic())
                raise RuntimeError(_ERROR)
            time.sleep(_TASK_DURATION_S)
            handled.append((name, (task["kind"], task["number"])))

        return queue.start_consumer(name, handle)

    logging.getLogger("gimmal.client").addFilter(_is_unexpected)
    tasks = [(kind, number) for number in range(_TASKS_OF_EACH_KIND) for kind in ("email", "payment")]
    queue.produce({"kind": "report", "number": 0})
    queue.produce_many({"kind": kind, "number": number} for kind, number in tasks)
    report.say(
        f"produced {_TASKS_OF_EACH_KIND} emails, {_TASKS_OF_EACH_KIND} payments and 1 report to the queue 'tasks'"
    )
    consumers = [start(f"worker-{number}") for number in range(1, _CLIENTS + 1)]
    report.check_becomes(
        f"{_CLIENTS} consumers handled each email and each payment once",
        sorted(tasks),
        lambda: sorted(task for _, task in handled),
    )
    shares = Counter(name for name, _ in handled)
    report.check(f"both consumers took part: {_listed(shares)}", _CLIENTS, len(shares))
    report.check_becomes(
        f"the report failed {_MAX_ATTEMPTS} times and is a dead letter",
        (_MAX_ATTEMPTS, len(tasks), 1, 0),
        lambda: (len(failed_at_s), *_stats(queue, "completed", "dead_letter", "in_progress")),
    )
    for consumer in consumers:
        consumer.stop(TIMEOUT_S)
    delays_s = [later - earlier for earlier, later in pairwise(failed_at_s)]
    min_delays_s = [_BACKOFF_S / 2 * 2**number for number in range(len(delays_s))]
    report.say(f"it was redelivered after {', '.join(f'{delay_s:.2f} s' for delay_s in delays_s)}")
    report.check(
        f"the delays are at least {', '.join(f'{delay_s:g} s' for delay_s in min_delays_s)}",
        [True] * len(min_delays_s),
        [delay_s >= min_s - _CLOCK_TOLERANCE_S for delay_s, min_s in zip(delays_s, min_delays_s, strict=True)],
    )
    letters = queue.dead_letters()
    report.check(
        "the dead letter has the error: RuntimeError: " + _ERROR,
        [("report", "nack", f"RuntimeError: {_ERROR}", _MAX_ATTEMPTS)],
        [(letter.payload["kind"], letter.reason, letter.error, letter.attempts) for letter in letters],
    )


def failover(report: Report, cluster: LocalCluster, client: Client) -> None:
    """Kill the leader of a queue while consumers hold messages, and check that none is lost or redelivered."""
    queue = client.queue("jobs")
    ledger = QueueLedger()
    _produce(queue, ledger, range(_JOBS))
    report.say(f"produced {_JOBS} jobs; {_CLIENTS} clients with {_THREADS_PER_CLIENT} threads each consume them")
    with Workers(cluster, ledger) as workers:
        in_flight_count = workers.wait_until_busy()
        killed = cluster.leader_of_queue("jobs")
        cluster.kill(killed)
        report.say(f"kill -9 {killed}, the leader of the queue")
        report.check(f"{in_flight_count} messages were in flight", True, in_flight_count > 0)
        _produce(queue, ledger, range(_JOBS, _JOBS + _MORE_JOBS))
        report.say(f"produced {_MORE_JOBS} more jobs")
        report.check_becomes(
            f"all {_JOBS + _MORE_JOBS} jobs are completed, without dead letters",
            (0, 0, _JOBS + _MORE_JOBS, 0),
            lambda: _stats(queue, "pending", "in_progress", "completed", "dead_letter"),
        )
    report.check("no consumer had an error", [], workers.errors)
    leader = cluster.leader_of_queue("jobs")
    report.check(f"{leader} leads the queue now", True, leader != killed)
    result = ledger.check()
    report.say(
        f"{result.produced} produced, {result.delivered} delivered, {result.acknowledged} acknowledged, "
        f"{len(result.lost)} lost, {result.redelivered} redelivered"
    )
    result.raise_if_wrong()
    report.check("no message was lost", (_JOBS + _MORE_JOBS, ()), (result.acknowledged, result.lost))
    report.check("no message was redelivered", (_JOBS + _MORE_JOBS, 0), (result.delivered, result.redelivered))


def _produce(queue: Queue, ledger: QueueLedger, jobs: range) -> None:
    ids = queue.produce_many(jobs, timeout=TIMEOUT_S)
    for job, message_id in zip(jobs, ids, strict=True):
        ledger.produced(job, message_id)


def _stats(queue: Queue, *names: str) -> tuple[int, ...]:
    stats = queue.stats(timeout=TIMEOUT_S)
    return tuple(stats[name] for name in names)


def _listed(shares: Counter[str]) -> str:
    return ", ".join(f"{name} handled {count}" for name, count in sorted(shares.items()))


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Return false for the traceback of the task that is meant to fail. The chapter reports that failure itself."""
    return not record.exc_info or str(record.exc_info[1]) != _ERROR
