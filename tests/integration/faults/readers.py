"""Processes that make small reads, which are direct, beside writes. As a program, this module is one.

They read a key, the keys of several leaders, and fields of a hash. To the checker, a field is a key. The first process
also sets and deletes them, changes them in transactions, and lets one key expire. They are replaced each second, so
that the history of each stays short enough to check. The processes have the same monotonic clock.
"""

import pickle
import select
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count
from random import Random
from subprocess import PIPE, Popen
from typing import Any, Final, NamedTuple, Self

import gimmal
from gimmal import Client, GimmalError, Transaction
from gimmal.client import parameters
from tests.checkers.history import Ending, History, Kind, Operation, Row
from tests.checkers.linearizability import check_linearizability
from tests.integration.faults.record import now

_PROCESSES: Final = 3
_KEYS: Final = 8
_FIELDS: Final = ("a", "b", "c")
_TTL_S: Final = 0.2
_READS_IN_A_ROW: Final = 10
_PAUSE_S: Final = 0.015
_TIMEOUT_S: Final = 10.0
_END_WITHIN_S: Final = 120.0


class Reads(NamedTuple):
    """How many calls that read have returned a result, and how many of them were direct."""

    total: int
    direct: int


def _shared_keys(second: int) -> list[str]:
    return [f"shared:{second}.{index}" for index in range(_KEYS)]


class _Reader:
    """The operations of one process."""

    def __init__(self, db: Client, number: int, seed: int) -> None:
        self.history = History()
        self.reads = 0
        self._db = db
        self._number = number
        self._rng = Random(f"{seed} reader {number}")
        self._values = (f"{number}.{serial}" for serial in count())
        self._second = 0

    def read(self) -> None:
        db, second, chance = self._db, int(now()), self._rng.random()
        keys, name = self._rng.sample([f"expiring:{second}", *_shared_keys(second)], 3), f"hash:{second}"
        if chance < 0.5:
            self._read(lambda: {keys[0]: db.get(keys[0])}, keys[:1])
        elif chance < 0.7:
            self._read(partial(db.get_many, keys), keys)
        elif chance < 0.85:
            field = self._rng.choice(_FIELDS)
            self._read(lambda: {(name, field): db.hget(name, field)}, [(name, field)])
        else:
            fields = [(name, field) for field in _FIELDS]
            self._read(lambda: {(name, field): value for field, value in db.hgetall(name).items()}, fields)

    def write(self) -> None:
        db, second, chance, value = self._db, int(now()), self._rng.random(), next(self._values)
        keys = self._rng.sample(_shared_keys(second), 2)
        key, name, field = keys[0], f"hash:{second}", self._rng.choice(_FIELDS)
        if second != self._second:
            self._second, key = second, f"expiring:{second}"
            # To the checker, expiry is a deletion at an unknown time. So a key once read as expired must not return.
            self.history.begin("expiry", Operation.delete(key), now())
            self._record(partial(db.set, key, value, ttl=_TTL_S), Operation.set(key, value))
        elif chance < 0.3:
            written = [Operation.set(one, value) for one in (*keys, (name, field))]
            self._record(partial(self._set_all, keys, name, field, value), *written)
        elif chance < 0.5:
            self._record(lambda: db.hset(name, field, value) >= 0, Operation.set((name, field), value))
        elif chance < 0.9:
            self._record(partial(db.set, key, value), Operation.set(key, value))
        else:
            self._record(partial(db.delete, key), Operation.delete(key))

    def _set_all(self, keys: list[str], name: str, field: str, value: str) -> bool:
        def write(tx: Transaction) -> None:
            for key in keys:
                tx.set(key, value)
            tx.hset(name, field, value)

        self._db.transact(write)
        return True

    def _read(self, call: Callable[[], dict[Any, Any]], keys: list[Any]) -> None:
        self.reads += self._record(call, *map(Operation.get, keys))

    def _record(self, call: Callable[[], Any], *operations: Operation) -> bool:
        """Return whether the call had a result. That of a read is a dict with the values by key."""
        tokens = [self.history.begin(self._number, operation, now()) for operation in operations]
        try:
            result = call()
        except GimmalError as error:
            for token in tokens:
                self.history.end_with_error(token, error, now())
            return False
        for token, operation in zip(tokens, operations, strict=True):
            self.history.end(token, result.get(operation.key) if operation.kind is Kind.GET else result, now())
        return True


def _read_until_input_ends(seeds: str, number: int, seed: int) -> None:
    parameters.DIRECT_READ_WAIT_S = 1.0  # so reads stay direct on a busy machine, and late replies are checked too
    with gimmal.connect(seeds, timeout=_TIMEOUT_S) as db:
        reader = _Reader(db, number, seed)
        print("connected", flush=True)
        while not select.select([sys.stdin], [], [], _PAUSE_S)[0]:
            if number == 0:
                reader.write()
            for _ in range(_READS_IN_A_ROW):
                reader.read()
        direct = db._current_network_client().direct_reads.answered
        pickle.dump((list(reader.history), reader.reads, direct), sys.stdout.buffer)


class Readers:
    """The processes, which run from the start of a `with` block until `check`."""

    def __init__(self, seeds: str, seed: int) -> None:
        self._command = [sys.executable, "-m", __name__, seeds, str(seed)]
        self._processes: list[Popen[bytes]] = []
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for number in range(_PROCESSES):
                process = stack.enter_context(Popen([*self._command, str(number)], stdin=PIPE, stdout=PIPE))
                stack.callback(process.kill)
                self._processes.append(process)
            for process in self._processes:
                assert process.stdout is not None
                assert process.stdout.readline(), "a reader could not connect"
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def check(self) -> Reads:
        """End the processes, and check their results. Raises ConsistencyViolation unless these are linearizable."""
        rows: list[Row] = []
        total = direct = 0
        for process in self._processes:
            output, _ = process.communicate(timeout=_END_WITHIN_S)
            assert process.returncode == 0, "a reader has failed"
            own_rows, own_total, own_direct = pickle.loads(output)
            rows += own_rows
            total += own_total
            direct += own_direct
        history = History()
        for row in sorted(rows, key=lambda row: row.begun_at):
            token = history.begin(row.client, row.operation, row.begun_at)
            if row.ending is Ending.ENDED:
                history.end(token, row.result, row.ended_at)
            elif row.ending is Ending.FAILED:
                history.fail(token, row.ended_at)
        check_linearizability(history).raise_if_wrong()
        return Reads(total, direct)


if __name__ == "__main__":
    _read_until_input_ends(sys.argv[1], seed=int(sys.argv[2]), number=int(sys.argv[3]))
