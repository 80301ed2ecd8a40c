"""Processes that read one key at a time, and so directly, beside writes. As a program, this module is one.

The first also sets and deletes these keys, changes them in transactions, and lets one expire. They are replaced each
second, so that the history of each stays short enough to check. The processes have the same monotonic clock.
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
_TTL_S: Final = 0.2
_READS_IN_A_ROW: Final = 10
_PAUSE_S: Final = 0.015
_TIMEOUT_S: Final = 10.0
_END_WITHIN_S: Final = 120.0


class Reads(NamedTuple):
    """How many reads have returned a result, and how many of them were direct."""

    total: int
    direct: int


def _shared_keys(second: int) -> list[str]:
    return [f"shared:{second}.{index}" for index in range(_KEYS)]


class _Reader:
    """The operations of one process."""

    def __init__(self, db: Client, number: int, seed: int) -> None:
        self.history = History()
        self._db = db
        self._number = number
        self._rng = Random(f"{seed} reader {number}")
        self._values = (f"{number}.{serial}" for serial in count())
        self._second = 0

    def read(self) -> None:
        second = int(now())
        key = self._rng.choice([f"expiring:{second}", *_shared_keys(second)])
        self._record(partial(self._db.get, key), Operation.get(key))

    def write(self) -> None:
        db, second, chance, value = self._db, int(now()), self._rng.random(), next(self._values)
        keys = self._rng.sample(_shared_keys(second), 2)
        key = keys[0]
        if second != self._second:
            self._second, key = second, f"expiring:{second}"
            # To the checker, expiry is a deletion at an unknown time. So a key once read as expired must not return.
            self.history.begin("expiry", Operation.delete(key), now())
            self._record(partial(db.set, key, value, ttl=_TTL_S), Operation.set(key, value))
        elif chance < 0.3:
            self._record(partial(self._set_all, keys, value), *(Operation.set(one, value) for one in keys))
        elif chance < 0.9:
            self._record(partial(db.set, key, value), Operation.set(key, value))
        else:
            self._record(partial(db.delete, key), Operation.delete(key))

    def _set_all(self, keys: list[str], value: str) -> bool:
        def write(tx: Transaction) -> None:
            for key in keys:
                tx.set(key, value)

        self._db.transact(write)
        return True

    def _record(self, call: Callable[[], Any], *operations: Operation) -> None:
        tokens = [self.history.begin(self._number, operation, now()) for operation in operations]
        try:
            result = call()
        except GimmalError as error:
            for token in tokens:
                self.history.end_with_error(token, error, now())
        else:
            for token in tokens:
                self.history.end(token, result, now())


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
        pickle.dump((list(reader.history), db._current_network_client().direct_reads.answered), sys.stdout.buffer)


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
        direct = 0
        for process in self._processes:
            output, _ = process.communicate(timeout=_END_WITHIN_S)
            assert process.returncode == 0, "a reader has failed"
            own_rows, own_direct = pickle.loads(output)
            rows += own_rows
            direct += own_direct
        history = History()
        for row in sorted(rows, key=lambda row: row.begun_at):
            token = history.begin(row.client, row.operation, row.begun_at)
            if row.ending is Ending.ENDED:
                history.end(token, row.result, row.ended_at)
            elif row.ending is Ending.FAILED:
                history.fail(token, row.ended_at)
        check_linearizability(history).raise_if_wrong()
        return Reads(sum(row.operation.kind is Kind.GET and row.ending is Ending.ENDED for row in rows), direct)


if __name__ == "__main__":
    _read_until_input_ends(sys.argv[1], seed=int(sys.argv[2]), number=int(sys.argv[3]))
