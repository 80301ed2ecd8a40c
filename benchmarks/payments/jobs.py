"""Payments as transactional jobs of `gimmal worker`."""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence

import gimmal
from benchmarks.harness.rows import Session
from benchmarks.payments.load import PROCESSES, THREADS, Payment
from benchmarks.processes import spawn, wait_until

app = gimmal.App("bank")


@app.job(transaction=True)
def pay(tx: gimmal.Transaction, payer: str, payee: str, cents: int) -> None:
    """Book a payment."""
    tx.decr(payer, cents)
    tx.incr(payee, cents)


@app.job(transaction=True)
def pay_if_covered(tx: gimmal.Transaction, payer: str, payee: str, cents: int) -> None:
    """Read the payer's balance, and book a payment."""
    if tx.get(payer) >= cents:
        tx.decr(payer, cents)
        tx.incr(payee, cents)


@app.lifespan
def _announce_process() -> Iterator[None]:
    app.db.sadd(f"processes:{os.getppid()}", str(os.getpid()))
    yield


class GimmalBank:
    """A `Bank` whose queue is paused while it is filled."""

    def __init__(self, session: Session, *, reads: bool) -> None:
        job, app.url = pay_if_covered if reads else pay, session.servers.url
        self._db, self._queue = session.stack.enter_context(app.db), job.queue
        worker = "env", f"GIMMAL_URL={app.url}", sys.executable, "-m", "gimmal", "worker", f"{__name__}:app"
        options = "--quiet", f"--only={job.name}", f"--processes={PROCESSES}", f"--concurrency={THREADS}"
        pid = spawn(session.stack, [*worker, *options])
        wait_until(lambda: self._db.scard(f"processes:{pid}") == PROCESSES, "the worker has started")
        self.pids = [pid, *map(int, self._db.smembers(f"processes:{pid}"))]
        self.backend_pids: list[int] = []

    def fill(self, balances: Mapping[str, int], payments: Sequence[Payment]) -> None:
        """Set the balances and enqueue the payments."""
        self._queue.pause()
        self._db.set_many(balances, timeout=60)
        self._queue.produce_many([dict(payment) for payment in payments], timeout=60)
        self._goal = self._queue.stats()["completed"] + len(payments)

    def work(self) -> None:
        """Resume the queue, and wait for the last commit."""
        self._queue.resume()
        wait_until(lambda: self._queue.stats()["completed"] >= self._goal, "all payments are booked", pause_s=0.02)

    def balances(self, accounts: list[str]) -> Mapping[str, int]:
        """Return the balances of these accounts."""
        return self._db.get_many(accounts, timeout=60)
