"""Transfers between accounts, which worker processes take from a queue. As a program, this module is a worker.

A transfer is one transaction: a checked write, a blind write, a receipt and the acknowledgement. Some also raise two
counters. `Transfers` orders them at a fixed rate, reads meanwhile, and records all of it in a `TransactionLedger`.
"""

import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from subprocess import PIPE, Popen
from typing import Self

import gimmal
from gimmal import Client, Conflict, Message, OperationTimeout, StaleLease, Transaction, Unavailable
from gimmal.testing import LocalCluster, TransactionLedger

ACCOUNTS = [f"account:{number}" for number in range(16)]
BALANCE = 1_000_000
TOTAL = BALANCE * len(ACCOUNTS)
RISING = ["rising:a", "rising:b"]
TIMEOUT_S = 10.0
_WORKERS = 3
_BACKLOG_MAX = 50
_EXPECTED = (Conflict, StaleLease, Unavailable, OperationTimeout)
_UNEXPECTED = "unexpected"


def _pay(message: Message, tx: Transaction) -> None:
    number, source, target, amount, counters = message.payload
    tx.set(source, tx.get(source) - amount)
    tx.incr(target, amount)
    for counter in counters:
        tx.incr(counter)
    tx.produce("receipts", number)
    tx.ack(message)


def _work(seeds: str, errors: Path) -> None:
    def handle(message: Message) -> None:
        try:
            db.transact(partial(_pay, message))
        except Exception as error:
            with errors.open("a") as file:
                print(_kind_of(error), file=file)
            raise

    while True:
        try:
            with gimmal.connect(seeds, timeout=TIMEOUT_S) as db:
                db.queue("transfers").start_consumer(None, handle, concurrency=2, pass_message=True)
                threading.Event().wait()
        except _EXPECTED:
            time.sleep(0.5)  # the nodes are down


def _kill(worker: Popen[bytes]) -> None:
    worker.kill()
    worker.communicate()


def _kind_of(error: Exception) -> str:
    return type(error).__name__ if isinstance(error, _EXPECTED) else f"{_UNEXPECTED} {error!r}"


class Transfers:
    """The clients of a cluster, within a `with` block. `ordered` has the transfers whose `produce` has returned."""

    def __init__(self, cluster: LocalCluster, seed: int, rate: float) -> None:
        self.ledger = TransactionLedger(dict.fromkeys(ACCOUNTS, BALANCE))
        self.counts: Counter[str] = Counter()
        self.ordered: list[int] = []
        self._cluster = cluster
        self._rng = Random(seed)
        self._last_read = 0
        self._errors: list[str] = []
        self._is_stopping = threading.Event()
        actions = {self._order: 1 / rate, self._read_counters: 0.05, self._audit: 1.0}
        self._threads = [threading.Thread(target=self._repeat, args=item) for item in actions.items()]

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self.db = stack.enter_context(self._cluster.connect(timeout=TIMEOUT_S))
            self._errors_file = Path(stack.enter_context(tempfile.TemporaryDirectory()), "errors")
            self._errors_file.touch()
            self.db.set_many(dict.fromkeys(ACCOUNTS, BALANCE))
            self.queue = self.db.queue(
                "transfers", shards=2, lease=5.0, backoff=0.05, backoff_max=1.0, max_attempts=999, max_lost_consumers=99
            )
            self.queue.create_group("default")
            self._workers = [self._start_worker() for _ in range(_WORKERS)]
            stack.callback(lambda: list(map(_kill, self._workers)))
            for thread in self._threads:
                thread.start()
            stack.callback(self.stop_ordering)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _start_worker(self) -> Popen[bytes]:
        return Popen([sys.executable, "-P", __file__, self._cluster.seeds, self._errors_file], stdin=PIPE)

    def kill_worker(self, rng: Random) -> None:
        """Kill a worker with SIGKILL, and start another one."""
        worker = self._workers.pop(rng.randrange(_WORKERS))
        assert worker.poll() is None, "a worker has ended by itself"
        _kill(worker)
        self._workers.append(self._start_worker())

    def stop_ordering(self) -> None:
        """Stop all clients but the workers."""
        self._is_stopping.set()
        for thread in self._threads:
            thread.join()

    def errors(self) -> Counter[str]:
        """Return the errors of all clients by their kind. Each has to be one that a fault explains."""
        errors = Counter([*self._errors, *self._errors_file.read_text().splitlines()])
        assert not [kind for kind in errors if kind.startswith(_UNEXPECTED)]
        return errors

    def _repeat(self, action: Callable[[], None], pause_s: float) -> None:
        while not self._is_stopping.wait(pause_s):
            try:
                action()
            except Exception as error:  # noqa: BLE001 - `errors` judges it
                self._errors.append(_kind_of(error))

    def _order(self) -> None:
        if self.counts["orders"] % _BACKLOG_MAX == 0 and self.queue.stats()["pending"] > _BACKLOG_MAX:
            return  # on a busy machine the workers are slower than the orders
        number, (source, target) = self.counts["orders"], self._rng.sample(ACCOUNTS, 2)
        amount, counters = self._rng.randint(1, 10_000), RISING if number % 4 == 0 else []
        self.counts["orders"] += 1
        self.ledger.begin(number, {source: -amount, target: amount, **dict.fromkeys(counters, 1)})
        self.queue.produce((number, source, target, amount, counters))
        self.ordered.append(number)

    def _read_counters(self) -> None:
        first, second = (self.db.get(key, 0) for key in (RISING if self.counts["reads"] % 2 else RISING[::-1]))
        self.ledger.read_rising(first, second, at_least=self._last_read)
        self._last_read = second
        self.counts["reads"] += 1

    def _audit(self) -> None:
        self.ledger.read_total(self.db.transact(lambda tx: [tx.get(key) for key in ACCOUNTS]), TOTAL)
        self.counts["audits"] += 1


def check_state(db: Client, ledger: TransactionLedger) -> int:
    """Check the balances of a cluster at rest against its receipts and acknowledgements. Return their number."""
    queue, receipts = db.queue("receipts"), dict[str, int]()
    while queue.stats()["pending"]:
        messages = queue.consume_many(1_000, timeout=TIMEOUT_S)
        queue.ack_many(messages)
        receipts |= {message.id: message.payload for message in messages}
    values = db.get_many(ledger.keys)
    assert sum(values[key] for key in ACCOUNTS) == TOTAL
    ledger.check(values, receipts.values()).raise_if_wrong()
    assert db.queue("transfers").stats()["completed"] == len(receipts)
    return len(receipts)


if __name__ == "__main__":
    threading.Thread(target=_work, args=(sys.argv[1], Path(sys.argv[2])), daemon=True).start()
    sys.stdin.read()  # until the test ends, also if it is killed
    os._exit(0)
