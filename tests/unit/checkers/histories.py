"""Histories for tests of the checkers: from tables and from a register. Also a checker that tries every order."""

import random
from collections.abc import Hashable, Sequence
from itertools import permutations
from typing import Any, TypeAlias

from tests.checkers.history import Ending, History, Kind, Operation, Row

Line: TypeAlias = tuple[str, Operation, Any, float, float | None]
"""Client, operation, result, start time, end time (None: the result is unknown)."""


def history_of(*lines: Line) -> History:
    """Return a history of these lines, which need not be sorted by time."""
    history = History()
    for client, operation, result, begun_at, ended_at in sorted(lines, key=lambda line: line[3]):
        token = history.begin(client, operation, begun_at)
        if ended_at is not None:
            history.end(token, result, ended_at)
    return history


class Register:
    """A reference model of a store: key -> (value, version)."""

    def __init__(self) -> None:
        self.records: dict[Hashable, tuple[Any, int]] = {}
        self._sequence = 0

    def run(self, operation: Operation) -> Any:
        """Apply an operation and return its result; None for an increment of a value that is not an integer."""
        kind, key, argument = operation
        record = self.records.get(key)
        match kind:
            case Kind.GET:
                return record[0] if record else None
            case Kind.GET_VERSIONED:
                return record
            case Kind.EXISTS:
                return record is not None
            case Kind.DELETE:
                return self.records.pop(key, None) is not None
            case Kind.INCR:
                before = record[0] if record else 0
                if type(before) is not int:
                    return None
                self._put(key, before + argument)
                return before + argument
        value = argument
        holds = kind == Kind.SET or (record is None if kind == Kind.SET_NX else record is not None)
        if kind == Kind.SET_IF_VERSION:
            value, version = argument
            holds = version == (record[1] if record else 0)
        if holds:
            self._put(key, value)
        return holds

    def _put(self, key: Hashable, value: Any) -> None:
        self._sequence += 1
        self.records[key] = (value, 100 + self._sequence)


def random_operation(rng: random.Random, key: Hashable, values: int, versions: Sequence[int]) -> Operation:
    """Return a random operation with a value of 1 to `values` and one of `versions`."""
    value = rng.randrange(1, values + 1)
    match rng.randrange(10):
        case 0 | 1:
            return Operation.set(key, value)
        case 2 | 3:
            return Operation.get(key)
        case 4:
            return Operation.get_versioned(key)
        case 5:
            return Operation.exists(key) if rng.random() < 0.5 else Operation.delete(key)
        case 6:
            return Operation.incr(key, rng.choice((1, 1, 2)))
        case 7:
            return Operation.set(key, value, nx=True)
        case 8:
            return Operation.set(key, value, xx=True)
        case _:
            return Operation.set(key, value, if_version=rng.choice(versions))


def plain_operation(rng: random.Random, key: Hashable, values: int, versions: Sequence[int]) -> Operation:
    """Return a set or a get."""
    return Operation.set(key, rng.randrange(1, values + 1)) if rng.random() < 0.5 else Operation.get(key)


def random_history(
    rng: random.Random, size: int, *, clients: int = 3, values: int = 3, unknown: float = 0.1, plain: bool = False
) -> History:
    """Return the history of clients of a register, each with one operation at a time, all on one key.

    `unknown` is the share of operations without a known result. Half of these are applied, some much later.
    """
    history, register = History(), Register()
    choose = plain_operation if plain else random_operation
    free = list(range(clients))
    begun: list[tuple[int, int, Operation]] = []
    answered: list[tuple[int, int, Any]] = []
    late: list[Operation] = []
    now = 0.0
    while len(history) < size or begun or answered:
        now += rng.choice((0.0, 1.0))
        if late and rng.random() < 0.2:
            register.run(late.pop(rng.randrange(len(late))))
        if free and len(history) < size and rng.random() < 0.5:
            client = free.pop(rng.randrange(len(free)))
            operation = choose(rng, "k", values, (0, 101, 102, 103))
            begun.append((client, history.begin(client, operation, now), operation))
        elif begun and rng.random() < 0.5:
            client, token, operation = begun.pop(rng.randrange(len(begun)))
            if rng.random() < unknown:
                late += [operation] * (rng.random() < 0.5)
                free.append(client)
            else:
                answered.append((client, token, register.run(operation)))
        elif answered:
            client, token, result = answered.pop(rng.randrange(len(answered)))
            if result is None and history.row(token).operation.kind == Kind.INCR:
                history.fail(token, now)
            else:
                history.end(token, result, now)
            free.append(client)
    return history


def with_result(history: History, token: int, result: Any) -> History:
    """Return a copy in which one operation has another result."""
    copy = History()
    marks = [(history.begun(number), number, True) for number in range(len(history))]
    marks += [
        (history.ended(number), number, False)
        for number in range(len(history))
        if history.row(number).ending != Ending.OPEN
    ]
    tokens: dict[int, int] = {}
    for (now, _), number, begins in sorted(marks):
        row = history.row(number)
        if begins:
            tokens[number] = copy.begin(row.client, row.operation, now)
        elif row.ending == Ending.FAILED:
            copy.fail(tokens[number], now)
        else:
            copy.end(tokens[number], result if number == token else row.result, now)
    return copy


def is_linearizable_by_brute_force(history: History) -> bool:
    """Try every order of every subset of the operations that may have been applied. For small histories of one key.

    Each write may have any of the versions that occur in results and arguments, or another one.
    """
    certain = [token for token in range(len(history)) if history.row(token).ending == Ending.ENDED]
    maybe = [
        token
        for token in range(len(history))
        if history.row(token).ending == Ending.OPEN and history.row(token).operation.kind > Kind.EXISTS
    ]
    for choice in range(1 << len(maybe)):
        chosen = certain + [token for place, token in enumerate(maybe) if choice >> place & 1]
        for order in permutations(chosen):
            if _keeps_time(history, order):
                rows = [history.row(token) for token in order]
                if _explains(rows, _known_versions(rows)):
                    return True
    return False


def _keeps_time(history: History, order: Sequence[int]) -> bool:
    return all(
        history.ended(later) > history.begun(earlier)
        for place, earlier in enumerate(order)
        for later in order[place + 1 :]
        if history.row(later).ending == Ending.ENDED
    )


def _explains(
    rows: Sequence[Row],
    known: Sequence[int],
    record: tuple[Any, int] | None = None,
    given: frozenset[int] = frozenset(),
) -> bool:
    """Run the rows on a key that contains `record`. Each write gets a unique version, from `known` or another."""
    if not rows:
        return True
    register = Register()
    if record is not None:
        register.records["k"] = record
    result = register.run(rows[0].operation)
    if rows[0].ending == Ending.ENDED and result != rows[0].result:
        return False
    after = register.records.get("k")
    if after is None or after is record:
        return _explains(rows[1:], known, after, given)
    versions = [*(version for version in known if version not in given), -len(rows)]
    return any(_explains(rows[1:], known, (after[0], version), given | {version}) for version in versions)


def _known_versions(rows: Sequence[Row]) -> list[int]:
    known = {row.result[1] for row in rows if row.operation.kind == Kind.GET_VERSIONED and row.result}
    known |= {row.operation.argument[1] for row in rows if row.operation.kind == Kind.SET_IF_VERSION}
    return sorted(known - {0})
