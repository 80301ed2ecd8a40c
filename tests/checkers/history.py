"""Records the operations of clients with their results and times, for `check_linearizability`.

Call `begin` before an operation, and afterwards `end` with its result, `fail` if it was certainly not carried out, or
`leave_open` if that is unknown.

`now` is in seconds of one monotonic clock, such as `time.monotonic`. Read it before the operation is sent and after the
result has arrived. An interval that is too long only weakens the check; one that is too short causes false violations.

Do not record keys that can expire or be evicted: the checker does not support them.
"""

import math
from array import array
from collections.abc import Hashable, Iterator
from enum import IntEnum
from threading import Lock
from typing import Any, NamedTuple

from gimmal.errors import CommandError, DataLost, InvalidArgument, OperationTimeout, Unavailable


class Kind(IntEnum):
    """The type of an operation."""

    GET = 0
    GET_VERSIONED = 1
    EXISTS = 2
    SET = 3
    SET_NX = 4
    SET_XX = 5
    SET_IF_VERSION = 6
    DELETE = 7
    INCR = 8


class Ending(IntEnum):
    """The outcome of an operation: unknown, with a result, or not carried out."""

    OPEN = 0
    ENDED = 1
    FAILED = 2


class Operation(NamedTuple):
    """One operation on one key, with the parameters and results of the client method with that name.

    Values are hashable and not None: the result None means that the key does not exist. They are compared by `==`, so 1
    equals True. Versions are compared for equality only; 0 means that the key does not exist.
    """

    kind: Kind
    key: Hashable
    argument: Any = None
    """The value for `set`, (value, version) for `set` with `if_version`, the amount for `incr`."""

    @staticmethod
    def get(key: Hashable) -> "Operation":
        """Read a key. The result is the value, or None."""
        return Operation(Kind.GET, key)

    @staticmethod
    def get_versioned(key: Hashable) -> "Operation":
        """Read a key with its version. The result is (value, version), or None."""
        return Operation(Kind.GET_VERSIONED, key)

    @staticmethod
    def exists(key: Hashable) -> "Operation":
        """Check whether a key exists. The result is True or False."""
        return Operation(Kind.EXISTS, key)

    @staticmethod
    def set(
        key: Hashable, value: Hashable, *, nx: bool = False, xx: bool = False, if_version: Hashable = None
    ) -> "Operation":
        """Write a key, with at most one condition. The result is False if the condition was not met, else True.

        Raises:
            InvalidArgument: there is more than one condition, or the value is None or not hashable.
        """
        if value is None:
            raise InvalidArgument("cannot record None as a value: in a history it means that the key does not exist")
        _check_hashable(value)
        if nx + xx + (if_version is not None) > 1:
            raise InvalidArgument("cannot record a set with several conditions: give one of nx, xx and if_version")
        if if_version is not None:
            return Operation(Kind.SET_IF_VERSION, key, (value, if_version))
        return Operation(Kind.SET_NX if nx else Kind.SET_XX if xx else Kind.SET, key, value)

    @staticmethod
    def delete(key: Hashable) -> "Operation":
        """Delete a key. The result is True, or False if the key did not exist."""
        return Operation(Kind.DELETE, key)

    @staticmethod
    def incr(key: Hashable, amount: int = 1) -> "Operation":
        """Increment a key, where a missing one counts as 0. The result is the new integer."""
        return Operation(Kind.INCR, key, amount)

    def __str__(self) -> str:
        match self.kind:
            case Kind.SET_IF_VERSION:
                value, version = self.argument
                return f"set {value!r} if_version={version!r}"
            case Kind.SET | Kind.SET_NX | Kind.SET_XX:
                return f"set {self.argument!r}{self.kind.name[3:].replace('_', ' ').lower()}"
            case Kind.INCR:
                return f"incr {self.argument}"
            case _:
                return self.kind.name.lower()


class Row(NamedTuple):
    """One operation of a history with its times and result. `ended_at` is infinite if the outcome is unknown."""

    client: Hashable
    operation: Operation
    begun_at: float
    ended_at: float
    ending: Ending
    result: Any


class History:
    """The recorded operations, in the order in which they began. `len` is their number.

    A token identifies an operation. Threads can share a history. An operation takes about 70 bytes besides its key and
    values. If two times are equal, the order of the method calls decides.

    Example:
        ```python
        import time

        from gimmal.testing import History, Operation, check_linearizability

        history = History()
        for number in range(3):
            token = history.begin("client 1", Operation.set("checked", number), time.monotonic())
            try:
                result = db.set("checked", number)
            except gimmal.GimmalError as error:
                history.end_with_error(token, error, time.monotonic())
            else:
                history.end(token, result, time.monotonic())
        check_linearizability(history).raise_if_wrong()
        ```
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._clients: list[Hashable] = []
        self._kinds = array("b")
        self._keys: list[Hashable] = []
        self._arguments: list[Any] = []
        self._begun_at = array("d")
        self._ended_at = array("d")
        self._begun_before_end = array("q")  # operations begun before this one ended: the order of equal times
        self._endings = array("b")
        self._results: list[Any] = []

    def begin(self, client: Hashable, operation: Operation, now: float) -> int:
        """Record an operation before it is sent, and return its token. `client` can be any name."""
        kind, key, argument = operation
        with self._lock:
            token = len(self._keys)
            self._clients.append(client)
            self._kinds.append(kind)
            self._keys.append(key)
            self._arguments.append(argument)
            self._begun_at.append(now)
            self._ended_at.append(math.inf)
            self._begun_before_end.append(0)
            self._endings.append(Ending.OPEN)
            self._results.append(None)
        return token

    def end(self, token: int, result: Hashable, now: float) -> None:
        """Record the result of an operation, as the client method returned it.

        Raises:
            InvalidArgument: the operation has an outcome already, `now` is before its start, or the result is not
                hashable.
        """
        _check_hashable(result)
        with self._lock:
            self._close(token, Ending.ENDED, now)
            self._ended_at[token] = now
            self._results[token] = result

    def fail(self, token: int, now: float) -> None:
        """Record that an operation was not carried out, and never will be.

        Raises:
            InvalidArgument: the operation has an outcome already, or `now` is before its start.
        """
        with self._lock:
            self._close(token, Ending.FAILED, now)
            self._ended_at[token] = now

    def leave_open(self, token: int) -> None:
        """Record that the outcome of an operation is unknown. This is also the default.

        Raises:
            InvalidArgument: the operation has an outcome already.
        """
        if self._endings[token] != Ending.OPEN:
            raise InvalidArgument(f"operation {token} has ended before: {self.row(token)}")

    def end_with_error(self, token: int, error: BaseException, now: float) -> None:
        """Record an error of a gimmal client: `fail` if the operation was not carried out, `leave_open` if unknown.

        `DataLost` is unknown: a replica that becomes the leader again may have carried out a part of a transaction.
        """
        refused = isinstance(error, CommandError | Unavailable) and not isinstance(error, DataLost)
        if refused or (isinstance(error, OperationTimeout) and not error.maybe_applied):
            self.fail(token, now)
        else:
            self.leave_open(token)

    def _close(self, token: int, ending: Ending, now: float) -> None:
        if self._endings[token] != Ending.OPEN:
            raise InvalidArgument(f"operation {token} has ended before: {self.row(token)}")
        if now < self._begun_at[token]:
            raise InvalidArgument(f"operation {token} cannot end at {now}, before its start: {self.row(token)}")
        self._endings[token] = ending
        self._begun_before_end[token] = len(self._keys)

    # -- reading --------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[Row]:
        return map(self.row, range(len(self)))

    def row(self, token: int) -> Row:
        """Return the operation with a token."""
        operation = Operation(Kind(self._kinds[token]), self._keys[token], self._arguments[token])
        times = (self._begun_at[token], self._ended_at[token])
        return Row(self._clients[token], operation, *times, Ending(self._endings[token]), self._results[token])

    def by_key(self) -> dict[Hashable, list[int]]:
        """Return the tokens of each key's operations, in the order in which they were recorded."""
        tokens: dict[Hashable, list[int]] = {}
        for token, key in enumerate(self._keys):
            tokens.setdefault(key, []).append(token)
        return tokens

    def begun(self, token: int) -> tuple[float, int]:
        """Return the start of an operation, as a sort key that is unique among all starts and ends."""
        return self._begun_at[token], 2 * token + 1

    def ended(self, token: int) -> tuple[float, int]:
        """Return the end of an operation, as a sort key that differs from all starts."""
        return self._ended_at[token], 2 * self._begun_before_end[token]


def _check_hashable(value: Any) -> None:
    try:
        hash(value)
    except TypeError:
        raise InvalidArgument(
            f"cannot record {value!r}: values in a history must be hashable, such as str or int"
        ) from None
