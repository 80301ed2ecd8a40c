"""Producers and consumers of a queue in threads, with a ledger, for tests that inject faults only into nodes."""

import secrets
import threading
import time
import traceback
from collections import Counter
from typing import Any, Final

import gimmal
from gimmal.errors import GimmalError, OperationTimeout, StaleLease
from gimmal.testing import QueueLedger
from tests.docker.containers import HarshCluster

SETTINGS: Final[dict[str, Any]] = {"shards": 4, "lease": 20.0, "backoff": 0.1, "backoff_max": 1.0, "max_attempts": 50}
_PRODUCERS: Final = 2
_CONSUMERS: Final = 3
_BATCH: Final = 10
_PAUSE_S: Final = 0.05
_CONSUME_S: Final = 0.5
_DRAINED_WITHIN_S: Final = 60.0


class QueueLoad:
    """Uses a queue of its own from `start` to `finish`."""

    def __init__(self, cluster: HarshCluster) -> None:
        self.done = 0
        self.errors: Counter[str] = Counter()
        self._ledger = QueueLedger()
        self._violations: list[str] = []
        self._client = cluster.connect(timeout=15.0)
        self._queue = self._client.queue(f"load {secrets.token_hex(4)}", **SETTINGS)
        self._is_stopping = threading.Event()
        self._is_drained = threading.Event()
        self._producers = [self._thread(self._produce, number) for number in range(_PRODUCERS)]
        self._consumers = [self._thread(self._consume, number) for number in range(_CONSUMERS)]

    def start(self) -> None:
        """Start the threads."""
        for thread in (*self._producers, *self._consumers):
            thread.start()

    def finish(self) -> list[str]:
        """Stop producing, wait until all messages are settled, and return the violations."""
        self._is_stopping.set()
        for thread in self._producers:
            thread.join()
        self._drain()
        self._is_drained.set()
        for thread in self._consumers:
            thread.join()
        dead = [letter.payload for letter in self._queue.dead_letters()]
        self._client.close()
        try:
            self._ledger.check(dead=dead).raise_if_wrong()
        except AssertionError as error:
            self._violations.append(f"the queue: {error}")
        return self._violations

    def _drain(self) -> None:
        give_up_at = time.monotonic() + _DRAINED_WITHIN_S
        while True:
            stats = self._queue.stats()
            if not (stats["pending"] or stats["delayed"] or stats["in_progress"]):
                return
            if time.monotonic() > give_up_at:
                self._violations.append(f"the queue is not drained after {_DRAINED_WITHIN_S:g} s: {stats}")
                return
            time.sleep(_PAUSE_S)

    def _thread(self, work: Any, number: int) -> threading.Thread:
        def guarded() -> None:
            try:
                work(number)
            except BaseException:  # noqa: BLE001 - recorded as a violation, which fails the test
                self._violations.append(traceback.format_exc())

        return threading.Thread(target=guarded, daemon=True)

    def _produce(self, number: int) -> None:
        sequence = 0
        while not self._is_stopping.wait(_PAUSE_S):
            sequence += 1
            element = f"{number}.{sequence}"
            try:
                self._ledger.produced(element, self._queue.produce(element))
            except GimmalError as error:
                self._note(error)
                is_open = isinstance(error, OperationTimeout) and error.maybe_applied
                (self._ledger.leave_open if is_open else self._ledger.refuse)(element)

    def _consume(self, number: int) -> None:
        name = f"consumer {number}"
        while not self._is_drained.is_set():
            try:
                messages = self._queue.consume_many(_BATCH, name, _CONSUME_S)
            except GimmalError as error:
                self._note(error)
                self._is_drained.wait(_PAUSE_S)
                continue
            for message in messages:
                self._ledger.delivered(message.payload, message.id, message.token, name)
                self._settle(message)

    def _settle(self, message: gimmal.Message) -> None:
        try:
            self._queue.ack(message)
        except StaleLease as error:
            self._note(error)
        except GimmalError as error:
            self._note(error)
            self._ledger.leave_ack_open(message.payload)
        else:
            self._ledger.acknowledged(message.payload, message.token)
            self.done += 1

    def _note(self, error: GimmalError) -> None:
        self.errors[f"{type(error).__name__} of the queue"] += 1
