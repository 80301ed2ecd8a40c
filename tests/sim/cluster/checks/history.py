"""Consistency checks of client operations by kind of key, made while the schedule runs.

- Counter: results are unique and increase; the final value is the sum of all increments that were applied.
- Claim (set if absent, never deleted): one client succeeds at most, and its value stays.
- Register: a read returns a value that was written and not refused, and no value older than an acknowledged write that
  had ended before the read began; versions increase.
- Evictable key: a register that may also be missing if its last write was one of cache.
- Expiring key: a read returns a value that was written, or none.

Refused operations are not applied. Operations with an unknown outcome may be applied at any time after their start.
`History.operations` holds the whole history for checkers that search for an order.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from tests.sim.violation import Violation

SET, DELETE, ADD, CLAIM, READ = "set", "delete", "add", "claim", "read"
SET_CACHE: Final = "set as cache"

KEPT: Final = "kept data never disappears"

PENDING, DONE, REFUSED, UNKNOWN = "pending", "done", "refused", "unknown"
_NEVER: Final = float("inf")


@dataclass(slots=True, eq=False)
class Operation:
    """One operation on one key. `version` is that of the record that was read, if requested."""

    client: str
    kind: str
    key: str
    argument: Any
    began: float
    ended: float = _NEVER
    outcome: str = PENDING
    result: Any = None
    version: int | None = None

    @property
    def may_be_applied(self) -> bool:
        """Return whether the operation may have been applied."""
        return self.outcome != REFUSED

    def __str__(self) -> str:
        ended = f"{self.ended:.4f}" if self.ended < _NEVER else "..."
        what = f"{self.client} {self.kind} {self.key} {self.argument!r} [{self.began:.4f}, {ended}]"
        return f"{what} -> {self.outcome} {self.result!r}"


class _Highest:
    """Running maximum of numbers over time; `before` returns the maximum known before a time."""

    __slots__ = ("_highest", "_times")

    def __init__(self) -> None:
        self._times: list[float] = []
        self._highest: list[float] = []

    def note(self, time: float, number: float) -> None:
        if not self._highest or number > self._highest[-1]:
            self._times.append(time)
            self._highest.append(number)

    def before(self, time: float) -> float:
        place = bisect_left(self._times, time)
        return self._highest[place - 1] if place else -_NEVER


class KeyHistory:
    """All operations on one key. If it `may_be_lost`, acknowledged writes may be missing."""

    may_expire = False

    def __init__(self, key: str) -> None:
        self.key = key
        self.may_be_lost = False

    def on_begin(self, operation: Operation) -> None: ...

    def on_end(self, operation: Operation) -> None: ...

    def at_end(self, value: Any) -> None:
        """Check the final value of the key."""

    def violated(self, check: str, operation: Operation, why: str) -> None:
        if not self.may_be_lost:
            raise Violation(check, f"{operation}: {why}")

    def is_stale(self, operation: Operation, why: str) -> None:
        """Report a stale read."""
        self.violated("no stale reads", operation, why)


class CounterHistory(KeyHistory):
    """A key that is only incremented, by positive amounts."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self._results: dict[int, Operation] = {}
        self._known = _Highest()
        self._seen = _Highest()
        self._begun = 0
        self._refused = 0
        self._unknown = 0

    def on_begin(self, operation: Operation) -> None:
        if operation.kind == ADD:
            self._begun += operation.argument

    def on_end(self, operation: Operation) -> None:
        if operation.outcome == REFUSED:
            self._refused += operation.argument if operation.kind == ADD else 0
        elif operation.outcome == UNKNOWN:
            self._unknown += operation.argument if operation.kind == ADD else 0
        elif operation.kind == READ:
            value = operation.result or 0
            if value > self._begun - self._refused:
                self.violated(
                    "increments are applied once", operation, f"only {self._begun - self._refused} was added so far"
                )
            if value < self._seen.before(operation.began):
                self.is_stale(operation, f"the value was {self._seen.before(operation.began)} before")
            self._seen.note(operation.ended, value)
        else:
            duplicate = self._results.setdefault(operation.result, operation)
            if duplicate is not operation:
                self.violated("counter results are unique", operation, f"{duplicate} had the same result")
            least = self._known.before(operation.began) + operation.argument
            if operation.result < least:
                self.violated(
                    "counters are monotonic", operation, f"the value was {least - operation.argument} before it began"
                )
            self._known.note(operation.ended, operation.result)
            self._seen.note(operation.ended, operation.result)

    def at_end(self, value: Any) -> None:
        most = self._begun - self._refused
        least = most - self._unknown
        if not self.may_be_lost and not least <= (value or 0) <= most:
            raise Violation("acknowledged increments are applied", f"{self.key} is {value}, expected {least} to {most}")


class ClaimHistory(KeyHistory):
    """A key that is only set if absent, and never deleted."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self._claims: dict[Any, Operation] = {}
        self._winner: Operation | None = None
        self._seen: Any = None

    def on_begin(self, operation: Operation) -> None:
        if operation.kind == CLAIM:
            self._claims[operation.argument] = operation

    def on_end(self, operation: Operation) -> None:
        if operation.outcome != DONE:
            return
        if operation.kind == READ:
            if operation.result is not None:
                self._belongs_to(operation.result, operation)
            elif self._winner is not None and self._winner.ended < operation.began:
                self.is_stale(operation, f"{self._winner} was acknowledged")
        elif operation.result:
            self._belongs_to(operation.argument, operation)
            self._winner = operation
        elif not any(claim.may_be_applied and claim is not operation for claim in self._claims.values()):
            self.violated("a claim fails only if another succeeds", operation, "no other client has claimed the key")

    def _belongs_to(self, value: Any, operation: Operation) -> None:
        claim = self._claims.get(value)
        if claim is None or not claim.may_be_applied or (claim.outcome == DONE and not claim.result):
            self.violated("values read were written", operation, f"the value comes from {claim}")
        if self._seen is not None and value != self._seen:
            self.violated("a claim has one winner", operation, f"the winner was {self._claims[self._seen]}")
        self._seen = value

    def at_end(self, value: Any) -> None:
        if not self.may_be_lost and self._seen is not None and value != self._seen:
            raise Violation(
                "a claim has one winner", f"the final value of {self.key} is {value!r}; {self._claims[self._seen]}"
            )


class RegisterHistory(KeyHistory):
    """A key that is set to a unique value each time, and may be deleted."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self._writes: dict[Any, Operation] = {}
        self._deletes: list[Operation] = []
        self._begun = _Highest()  # start times of writes, by the time of their acknowledgement
        self._value_by_version: dict[int, Any] = {}
        self._versions = _Highest()
        self._seen: dict[Any, Operation] = {}

    def on_begin(self, operation: Operation) -> None:
        if operation.kind == SET:
            self._writes[operation.argument] = operation
        elif operation.kind == DELETE:
            self._deletes.append(operation)

    def on_end(self, operation: Operation) -> None:
        if operation.kind != READ:
            if operation.outcome == DONE:
                self._begun.note(operation.ended, operation.began)
            elif operation.outcome == REFUSED and operation.argument in self._seen:
                self.violated(
                    "refused writes are not applied", operation, f"{self._seen[operation.argument]} has read it"
                )
        elif operation.outcome == DONE:
            if operation.result is None:
                self._on_absent(operation)
            else:
                self._on_value(operation)

    def _on_value(self, read: Operation) -> None:
        write = self._writes.get(read.result)
        if write is None or not write.may_be_applied:
            raise Violation("values read were written", f"{read}: the value comes from {write}")
        self._seen.setdefault(read.result, read)
        begun = self._begun.before(read.began)
        if write.ended < begun and not self.may_expire:
            self.is_stale(read, f"{write} was replaced by an acknowledged write that began at {begun:.4f}")
        if read.version is None:
            return
        value = self._value_by_version.setdefault(read.version, read.result)
        if value != read.result:
            self.violated("one version, one value", read, f"version {read.version} was {value!r}")
        if read.version < self._versions.before(read.began):
            self.is_stale(read, f"version {self._versions.before(read.began):.0f} was read before")
        self._versions.note(read.ended, read.version)

    def _on_absent(self, read: Operation) -> None:
        begun = self._begun.before(read.began)
        if begun == -_NEVER or self.may_expire:
            return
        if not any(delete.may_be_applied and delete.ended >= begun for delete in self._deletes):
            self.is_stale(
                read, f"a write that began at {begun:.4f} was acknowledged, and the key was not deleted since"
            )

    def at_end(self, value: Any) -> None:
        """Check the final value as a read that began after all other operations had ended."""
        if self.may_be_lost or self.may_expire:
            return
        self.on_end(Operation("final read", READ, self.key, None, _NEVER, _NEVER, DONE, value))


class ExpiringHistory(RegisterHistory):
    """A register whose values expire, by clocks that are not exact."""

    may_expire = True


class EvictableHistory(RegisterHistory):
    """A register of which each write is either cache or kept data. One of cache also counts as a delete."""

    def on_begin(self, operation: Operation) -> None:
        if operation.kind != READ:
            self._writes[operation.argument] = operation
        if operation.kind == SET_CACHE:
            self._deletes.append(operation)

    def is_stale(self, operation: Operation, why: str) -> None:
        if operation.result is None:
            self.violated(KEPT, operation, why)
        super().is_stale(operation, why)


HISTORIES: Final[dict[str, type[KeyHistory]]] = {
    "counter": CounterHistory,
    "claim": ClaimHistory,
    "register": RegisterHistory,
    "deleted": RegisterHistory,
    "fleeting": ExpiringHistory,
    "cache": EvictableHistory,
    "lock": EvictableHistory,
}
"""The kind of a key, by its prefix before the colon."""


class History:
    """All operations of all clients, checked for each key."""

    def __init__(self, counts: "Counter[str]") -> None:
        self.operations: list[Operation] = []
        self.keys: dict[str, KeyHistory] = {}
        self._counts = counts
        self._may_be_lost: list[Callable[[str], bool]] = []

    def allow_loss(self, matches: Callable[[str], bool]) -> None:
        """Allow the loss of some keys. Values read must still have been written."""
        self._may_be_lost.append(matches)
        for key, history in self.keys.items():
            history.may_be_lost |= matches(key)

    def key(self, key: str) -> KeyHistory:
        found = self.keys.get(key)
        if found is None:
            found = self.keys[key] = HISTORIES[key.partition(":")[0]](key)
            found.may_be_lost = any(matches(key) for matches in self._may_be_lost)
        return found

    def begin(self, client: str, kind: str, key: str, argument: Any, now: float) -> Operation:
        operation = Operation(client, kind, key, argument, now)
        self.operations.append(operation)
        self.key(key).on_begin(operation)
        return operation

    def end(self, operation: Operation, outcome: str, result: Any, now: float) -> None:
        if operation.outcome != PENDING:
            raise Violation("a call ends once", f"{operation} ends again: {outcome} {result!r}")
        operation.ended = _NEVER if outcome == UNKNOWN else now
        operation.outcome, operation.result = outcome, result
        self._counts[f"operations_{outcome}"] += 1
        self.key(operation.key).on_end(operation)
