"""The queue chapters of `gimmal demo`: two consumers of one queue, and a failover while they hold messages."""

import logging
import threading
import time
from collections import Counter
from itertools import pairwise
from typing import Any, Final

from gimmal.cli.demo.report import Report
from gimmal.client.sync.client import Client
from gimmal.client.sync.queue import Queue
from gimmal.errors import GimmalError
from gimmal.testing import LocalCluster
from gimmal.testing.checkers.queue_ledger import QueueLedger

_TIMEOUT_S: Final = 30.0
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


class Workers:
    """Consumes the queue 'jobs' with two clients of four threads each, and records deliveries in a ledger."""

    def __init__(self, cluster: LocalCluster, ledger: QueueLedger) -> None:
        self._ledger = ledger
        self._clients = [cluster.connect(timeout=_TIMEOUT_S) for _ in range(_CLIENTS)]
        self._is_stopping = False
        self._lock = threading.Lock()
        self._threads = [
            threading.Thread(target=self._run, args=(client.queue("jobs"), f"worker-{number}"))
            for number, client in enumerate(self._clients * _THREADS_PER_CLIENT, 1)
        ]
        self.in_flight_count = 0
        self.done_count = 0
        self.errors: list[str] = []

    def __enter__(self) -> "Workers":
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopping = True
        for thread in self._threads:
            thread.join()
        for client in self._clients:
            client.close()

    def _run(self, queue: Queue, name: str) -> None:
        while not self._is_stopping:
            try:
                self._consume(queue, name)
            except GimmalError as error:
                self.errors.append(str(error))

    def _consume(self, queue: Queue, name: str) -> None:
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
        while time.monotonic() < progress_at_s + _TIMEOUT_S:
            if self.done_count > done_count:
                done_count, progress_at_s = self.done_count, time.monotonic()
            count = self.in_flight_count
            if self.done_count >= _JOBS_BEFORE_KILL and count:
                return count
            time.sleep(_POLL_INTERVAL_S)
        return 0


class QueueDemo:
    """The chapters that share a cluster of three nodes and a client."""

    def __init__(self, report: Report, cluster: LocalCluster, client: Client) -> None:
        self._report = report
        self._cluster = cluster
        self._client = client

    def consumers(self) -> None:
        """Consume emails and payments with two consumers, and let one task fail until it is a dead letter."""
        say, check = self._report.say, self._report.check
        queue = self._client.queue("tasks", max_attempts=_MAX_ATTEMPTS, backoff=_BACKOFF_S)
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
        say(f"produced {_TASKS_OF_EACH_KIND} emails, {_TASKS_OF_EACH_KIND} payments and 1 report to the queue 'tasks'")
        consumers = [start(f"worker-{number}") for number in range(1, _CLIENTS + 1)]
        self._report.check_becomes(
            f"{_CLIENTS} consumers handled each email and each payment once",
            sorted(tasks),
            lambda: sorted(task for _, task in handled),
        )
        shares = Counter(name for name, _ in handled)
        check(f"both consumers took part: {_listed(shares)}", _CLIENTS, len(shares))
        self._report.check_becomes(
            f"the report failed {_MAX_ATTEMPTS} times and is a dead letter",
            (_MAX_ATTEMPTS, len(tasks), 1, 0),
            lambda: (len(failed_at_s), *_stats(queue, "completed", "dead_letter", "in_progress")),
        )
        for consumer in consumers:
            consumer.stop(_TIMEOUT_S)
        delays_s = [later - earlier for earlier, later in pairwise(failed_at_s)]
        min_delays_s = [_BACKOFF_S / 2 * 2**number for number in range(len(delays_s))]
        say(f"it was redelivered after {', '.join(f'{delay_s:.2f} s' for delay_s in delays_s)}")
        check(
            f"the delays are at least {', '.join(f'{delay_s:g} s' for delay_s in min_delays_s)}",
            [True] * len(min_delays_s),
            [delay_s >= min_s - _CLOCK_TOLERANCE_S for delay_s, min_s in zip(delays_s, min_delays_s, strict=True)],
        )
        letters = queue.dead_letters()
        check(
            "the dead letter has the error: RuntimeError: " + _ERROR,
            [("report", "nack", f"RuntimeError: {_ERROR}", _MAX_ATTEMPTS)],
            [(letter.payload["kind"], letter.reason, letter.error, letter.attempts) for letter in letters],
        )

    def failover(self) -> None:
        """Kill the leader of a queue while consumers hold messages, and check that none is lost or redelivered."""
        say, check, cluster = self._report.say, self._report.check, self._cluster
        queue = self._client.queue("jobs")
        ledger = QueueLedger()
        _produce(queue, ledger, range(_JOBS))
        say(f"produced {_JOBS} jobs; {_CLIENTS} clients with {_THREADS_PER_CLIENT} threads each consume them")
        with Workers(cluster, ledger) as workers:
            in_flight_count = workers.wait_until_busy()
            killed = cluster.leader_of_queue("jobs")
            cluster.kill(killed)
            say(f"kill -9 {killed}, the leader of the queue")
            check(f"{in_flight_count} messages were in flight", True, in_flight_count > 0)
            _produce(queue, ledger, range(_JOBS, _JOBS + _MORE_JOBS))
            say(f"produced {_MORE_JOBS} more jobs")
            self._report.check_becomes(
                f"all {_JOBS + _MORE_JOBS} jobs are completed, without dead letters",
                (0, 0, _JOBS + _MORE_JOBS, 0),
                lambda: _stats(queue, "pending", "in_progress", "completed", "dead_letter"),
            )
        check("no consumer had an error", [], workers.errors)
        leader = cluster.leader_of_queue("jobs")
        check(f"{leader} leads the queue now", True, leader != killed)
        result = ledger.check()
        say(
            f"{result.produced} produced, {result.delivered} delivered, {result.acknowledged} acknowledged, "
            f"{len(result.lost)} lost, {result.redelivered} redelivered"
        )
        result.raise_if_wrong()
        check("no message was lost", (_JOBS + _MORE_JOBS, ()), (result.acknowledged, result.lost))
        check("no message was redelivered", (_JOBS + _MORE_JOBS, 0), (result.delivered, result.redelivered))


def _produce(queue: Queue, ledger: QueueLedger, jobs: range) -> None:
    ids = queue.produce_many(jobs, timeout=_TIMEOUT_S)
    for job, message_id in zip(jobs, ids, strict=True):
        ledger.produced(job, message_id)


def _stats(queue: Queue, *names: str) -> tuple[int, ...]:
    stats = queue.stats(timeout=_TIMEOUT_S)
    return tuple(stats[name] for name in names)


def _listed(shares: Counter[str]) -> str:
    return ", ".join(f"{name} handled {count}" for name, count in sorted(shares.items()))


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Return false for the traceback of the task that is meant to fail. The chapter reports that failure itself."""
    return not record.exc_info or str(record.exc_info[1]) != _ERROR
