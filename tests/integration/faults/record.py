"""Shared record of all client operations during fault injection, with statistics."""

import time
import traceback
from collections import Counter, defaultdict
from threading import Lock
from typing import Any, Final

from gimmal.errors import GimmalError, OperationTimeout, Unavailable
from gimmal.hashing import key_slot, partition_of
from gimmal.testing import CounterLedger, SetLedger
from tests.checkers.history import History, Operation
from tests.integration.faults.gaps import Gaps

KEYS_PER_GENERATION: Final = 300
OPERATIONS_PER_GENERATION: Final = 6_000
SURELY_NOT_DONE: Final = Unavailable


class Record:
    """The record of all clients, threads and tasks.

    Registers have generations: after 6,000 operations, clients use new keys. So the history of each key stays short
    enough to check, with few unknown outcomes. All keys are read at the end.
    """

    def __init__(self, partitions: int) -> None:
        self.partitions = partitions
        self.history = History()
        self.counters: defaultdict[str, CounterLedger] = defaultdict(CounterLedger)
        self.elements = SetLedger()
        self.gaps = Gaps()
        self.errors: Counter[str] = Counter()
        self.examples: dict[str, str] = {}
        self.violations: list[str] = []
        self.acknowledged = 0
        self.is_stopping = False
        self._lock = Lock()

    def register_key(self, number: int) -> str:
        """Return a key of the current generation."""
        return f"r{len(self.history) // OPERATIONS_PER_GENERATION}.{number % KEYS_PER_GENERATION}"

    def acknowledge(self, count: int = 1) -> None:
        """Count acknowledged operations."""
        with self._lock:
            self.acknowledged += count

    def end(self, token: int, result: Any, now: float) -> None:
        """Record the result of an operation of the history."""
        self.history.end(token, result, now)
        self.acknowledge()

    def fail(self, token: int, error: GimmalError, now: float) -> None:
        """Record the error of an operation of the history."""
        self.note_error(self.history.row(token).operation, error, now - self.history.row(token).begun_at)
        self.history.end_with_error(token, error, now)

    def note_error(self, what: Operation | str, error: GimmalError, after_s: float) -> None:
        """Count an error, and keep the first example of each kind."""
        kind = type(error).__name__
        if isinstance(error, OperationTimeout):
            kind += f"(maybe_applied={error.maybe_applied})"
        with self._lock:
            self.errors[kind] += 1
            self.examples.setdefault(kind, f"{what} after {after_s:.1f} s: {error}")

    def add_violation(self, what: str) -> None:
        """Record a violation."""
        with self._lock:
            self.violations.append(what)

    def add_exception(self, who: str) -> None:
        """Record the current exception of a client as a violation."""
        self.add_violation(f"{who}: {traceback.format_exc()}")

    def is_unknown(self, error: GimmalError) -> bool:
        """Return whether a write that failed with this error may have been applied."""
        surely_not = isinstance(error, SURELY_NOT_DONE) or getattr(error, "maybe_applied", True) is False
        return not surely_not

    def text(self, seconds: float) -> str:
        """Return the number of acknowledged operations and of errors."""
        pace = self.acknowledged / seconds
        errors = ", ".join(f"{kind} {count}" for kind, count in self.errors.most_common()) or "none"
        return f"{self.acknowledged:,} operations acknowledged, {pace:,.0f} a second; errors: {errors}"


def key_of_partition(prefix: str, partition: int, partitions: int) -> str:
    """Return a key of a partition, with a prefix."""
    number = 0
    while partition_of(key_slot(f"{prefix}{number}".encode()), partitions) != partition:
        number += 1
    return f"{prefix}{number}"


def now() -> float:
    """Return the time used in the record, in seconds."""
    return time.monotonic()
