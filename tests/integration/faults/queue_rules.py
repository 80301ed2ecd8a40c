"""Three more queues for the test of queue faults: one with limits, one with schedules, and one with retention.

Their clients are threads of the test. They meet the faults of the nodes, and record what they see in ledgers.
"""

import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, TypeVar

import gimmal
from gimmal.errors import OperationTimeout, StaleLease, Unavailable
from gimmal.testing import ConsistencyViolation
from tests.checkers.queue_rules import LimitLedger, RetentionLedger, ScheduleLedger
from tests.integration.faults.cluster_control import ClusterControl

LIMITED, SCHEDULED, RETAINED = RULE_QUEUES = "limited", "scheduled", "retained"

_RATE, _IN_FLIGHT, _HANDLERS = 20, 3, 5
_PHASE_S: Final = 5.0
_WORK_S: Final = (0.0, 0.3)
"""The time of a handler in alternating phases: `rate` limits the first, and `max_in_flight` the second."""

_CLOCK_ERROR_S: Final = 0.05
_CLOCK_JUMP_S: Final = 0.5
_QUIET_ATTEMPTS: Final = 3
_OFTEN, _SELDOM = "often", "seldom"
_EVERY_S: Final = {_OFTEN: 0.1, _SELDOM: 2.0}
"""A busy machine misses times of the first schedule also without faults."""

_RETAINED_COUNT, _REPLAYED_COUNT, _BATCH = 2_000, 1_300, 20
_SETTINGS: Final[dict[str, Any]] = {"lease": 10.0, "backoff": 0.0, "max_attempts": 1_000, "max_lost_consumers": 1_000}
_RETRY_S: Final = 0.2
_ENDS_WITHIN_S: Final = 90.0

T = TypeVar("T")


class RuleQueues:
    """The three queues and their clients. They run from `start` to `stop`."""

    def __init__(self, cluster: ClusterControl) -> None:
        self._clients = [cluster.connect(timeout=15.0) for _ in range(2)]
        first, _ = self._clients
        self._limited = [db.queue(LIMITED, rate=_RATE, max_in_flight=_IN_FLIGHT, **_SETTINGS) for db in self._clients]
        self._scheduled = first.queue(SCHEDULED, **_SETTINGS)
        self._retained = first.queue(
            RETAINED, retention=86_400, retention_length=_RETAINED_COUNT, log_only=True, **_SETTINGS
        )
        self._limits = LimitLedger(rate=_RATE, max_in_flight=_IN_FLIGHT, clock_error=_CLOCK_ERROR_S)
        self._schedules = {name: ScheduleLedger(every) for name, every in _EVERY_S.items()}
        self._retention = RetentionLedger(_RETAINED_COUNT)
        self._wall_clock_offset_s = time.time() - time.monotonic()
        self._clock_jumps = 0
        self._elements = count()
        self._last_id = ""
        self._violations: list[str] = []
        self._is_stopping = threading.Event()
        self._is_closed = False
        handlers = [partial(self._handle, self._limited[index % 2]) for index in range(_HANDLERS)]
        self._threads = [
            threading.Thread(target=self._repeat, args=(step,), daemon=True)
            for step in (self._refill, *handlers, self._take_firings, self._replay)
        ]

    def start(self) -> None:
        """Create the queues, and start their clients."""
        for name, every in _EVERY_S.items():
            self._scheduled.schedule(name, name, every=every)
        self._produce(_RETAINED_COUNT)
        for thread in self._threads:
            thread.start()

    def run_without_faults(self, duration_s: float) -> None:
        """Wait while the cluster is healthy, and expect each time of the seldom schedule in that period.

        A jump of the machine's clock is a fault, because the cluster's date follows it, and skips the times between.
        The period then begins again. That includes a jump before it, because the date follows with a delay.
        """
        for _ in range(_QUIET_ATTEMPTS):
            since, offset_before_s = time.time(), self._wall_clock_offset_s
            time.sleep(duration_s)
            self._wall_clock_offset_s = time.time() - time.monotonic()
            if abs(self._wall_clock_offset_s - offset_before_s) < _CLOCK_JUMP_S:
                # A firing at the end may still meet the next fault.
                self._schedules[_SELDOM].available(since + 1.0, since + duration_s - 1.0)
                return
            self._clock_jumps += 1
        self._violations.append(f"the schedule was not checked: the clock jumped in {_QUIET_ATTEMPTS} periods in a row")

    def stop(self, report: Callable[[str], None]) -> list[str]:
        """End the clients when the faults have ended, check the ledgers, and return the violations."""
        self._is_stopping.set()
        for thread in self._threads:
            thread.join(_ENDS_WITHIN_S)
            if thread.is_alive():
                return [f"a client of {RULE_QUEUES} did not end within {_ENDS_WITHIN_S:g} s", *self._violations]
        for name in _EVERY_S:
            self._scheduled.unschedule(name)
        while not self._is_empty(self._scheduled, "default"):
            self._take_firings()
        limits, retention = self._limits.check(), self._retention.check(_pairs(self._read_all()))
        schedules = {name: ledger.check() for name, ledger in self._schedules.items()}
        report(f"limited: {limits.delivered:,} deliveries at up to {_RATE} a second, {limits.most_held} at a time")
        for name, one in schedules.items():
            report(f"scheduled every {_EVERY_S[name]:g} s: {one.fired:,} times fired, {one.skipped:,} skipped")
        if self._clock_jumps:
            report(f"quiet periods that began again because the machine's clock jumped: {self._clock_jumps}")
        report(f"retained: {retention.messages:,} messages, {retention.replayed:,} in {retention.replays} replays")
        checks = [limits.raise_if_wrong, retention.raise_if_wrong, *(one.raise_if_wrong for one in schedules.values())]
        for check in checks:
            try:
                check()
            except ConsistencyViolation as error:
                self._violations.append(str(error))
        if not (limits.most_held and retention.replays and all(one.fired for one in schedules.values())):
            self._violations.append(f"one of the queues {RULE_QUEUES} made no progress")
        return self._violations

    def close(self) -> None:
        """End the clients, also during faults."""
        self._is_closed = True
        self._is_stopping.set()
        for db in self._clients:
            db.close()

    def _repeat(self, step: Callable[[], None]) -> None:
        try:
            while not self._is_stopping.is_set():
                self._retry(step)
        except BaseException:  # noqa: BLE001 - recorded as a violation, which fails the test
            self._violations.append(traceback.format_exc())

    def _retry(self, operation: Callable[[], T]) -> T:
        while True:
            try:
                return operation()
            except (Unavailable, OperationTimeout):
                if self._is_closed:
                    raise
                time.sleep(_RETRY_S)

    def _is_empty(self, queue: gimmal.Queue, group: str) -> bool:
        stats = self._retry(lambda: queue.stats(group))
        return not (stats["pending"] or stats["delayed"] or stats["in_progress"])

    def _ack(self, queue: gimmal.Queue, messages: list[gimmal.Message]) -> None:
        with suppress(StaleLease, Unavailable, OperationTimeout):  # the messages are redelivered
            queue.ack_many(messages)

    # -- limits ---------------------------------------------------------------------------------------------

    def _refill(self) -> None:
        """Produce more than the limits let through."""
        self._limited[0].produce_many(range(2 * _RATE))
        self._is_stopping.wait(1.0)

    def _handle(self, queue: gimmal.Queue) -> None:
        requested_at = time.monotonic()
        message = queue.consume(timeout=1.0)
        received_at = time.monotonic()
        if message is None:
            return
        self._limits.delivered(requested_at, received_at)
        time.sleep(_WORK_S[int(received_at / _PHASE_S) % 2])
        ended_at = time.monotonic()
        with suppress(StaleLease):
            queue.extend(message, _SETTINGS["lease"])
            self._limits.held(received_at, ended_at)
        self._ack(queue, [message])

    # -- schedules ------------------------------------------------------------------------------------------

    def _take_firings(self) -> None:
        messages = self._scheduled.consume_many(1_000, timeout=1.0)
        for message in messages:
            self._schedules[message.payload].fired(message.id, message.created_at)
        self._ack(self._scheduled, messages)
        time.sleep(0.5)

    # -- retention ------------------------------------------------------------------------------------------

    def _produce(self, number: int) -> None:
        elements = [next(self._elements) for _ in range(number)]
        with suppress(Unavailable, OperationTimeout):  # replays show whether they exist
            for element, message_id in zip(elements, self._retained.produce_many(elements), strict=True):
                self._retention.produced(element, message_id)
                self._last_id = message_id

    def _read_all(self) -> list[gimmal.Message]:
        found: list[gimmal.Message] = []
        while page := self._retry(partial(self._retained.read, found[-1] if found else None, 700)):
            found += page
        return found

    def _replay(self) -> None:
        """Read all retained messages. Then let a new group replay the later ones, and catch up with new messages."""
        queue, group = self._retained, f"replay {next(self._elements)}"
        retained = self._read_all()
        self._retention.replayed(_pairs(retained), retained[0].id, self._last_id)
        first = retained[-_REPLAYED_COUNT]
        self._retry(lambda: queue.create_group(group, since=first.created_at))
        received: list[gimmal.Message] = []
        for step in count():
            if step < 10:
                self._produce(_BATCH)
            elif self._is_empty(queue, group):
                break
            messages = self._retry(lambda: queue.consume_many(300, timeout=0.2, group=group))
            known = {message.id for message in received}
            received += [message for message in messages if message.attempts == 1 or message.id not in known]
            self._ack(queue, messages)
        # The messages of a consume that has failed arrive after later ones.
        received.sort(key=lambda message: int(message.id.split("-")[1]))
        self._retention.replayed(_pairs(received), first.id, self._last_id)
        self._retry(lambda: queue.delete_group(group))
        self._is_stopping.wait(3.0)


def _pairs(messages: list[gimmal.Message]) -> list[tuple[int, str]]:
    return [(message.payload, message.id) for message in messages]
