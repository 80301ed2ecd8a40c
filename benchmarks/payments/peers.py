"""Payments on PostgreSQL and Redis. Their workers are bare loops, without leases, time limits or retries."""

import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import psycopg
import redis

from benchmarks.harness.rows import Session
from benchmarks.payments.load import PROCESSES, THREADS, Payment
from benchmarks.processes import python_call
from benchmarks.servers import NODES

_TABLES = """
CREATE TABLE IF NOT EXISTS jobs (id bigserial PRIMARY KEY, payer text, payee text, cents int);
CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, cents bigint) WITH (fillfactor = 50)"""
_TAKE = """
DELETE FROM jobs WHERE id = ANY (ARRAY(SELECT id FROM jobs ORDER BY id LIMIT {} FOR UPDATE SKIP LOCKED))
RETURNING payer, payee, cents"""
_READ = "SELECT cents FROM accounts WHERE name = %s FOR UPDATE"
_ADD = "UPDATE accounts SET cents = cents + %s WHERE name = %s"

_SCRIPT = """
local reads = ARGV[1] == '1'
for at = 2, #ARGV, 4 do
  local id, payer, payee, cents = unpack(ARGV, at, at + 3)
  if redis.call('XACK', 'jobs', 'workers', id) == 1 then
    redis.call('XDEL', 'jobs', id)
    if not reads or tonumber(redis.call('GET', payer)) >= tonumber(cents) then
      redis.call('DECRBY', payer, cents)
      redis.call('INCRBY', payee, cents)
    end
  end
end"""


def _drain_postgres(db: psycopg.Connection[Any], batch: int, *, reads: bool) -> None:
    cursor: Any = db.cursor()
    while jobs := cursor.execute(_TAKE.format(batch)).fetchall():
        steps = []
        for payer, payee, cents in jobs:
            if not reads or cursor.execute(_READ, [payer]).fetchone()[0] >= cents:
                steps += [(-cents, payer), (cents, payee)]
        cursor.executemany(_ADD, steps)
        db.commit()
    db.commit()


def _drain_redis(db: Any, batch: int, *, reads: bool) -> None:
    script = db.script_load(_SCRIPT)
    while streams := db.xreadgroup("workers", "worker", {"jobs": ">"}, count=batch):
        ((_, jobs),) = streams
        arguments = [word for job_id, payment in jobs for word in (job_id, *payment.values())]
        db.pipeline(transaction=False).evalsha(script, 0, int(reads), *arguments).wait(NODES - 1, 0).execute()


def _connect_redis(url: str) -> Any:
    return redis.Redis.from_url(url, protocol=2, socket_timeout=60)


def run_worker(url: str, batch: int, reads: bool) -> None:  # noqa: FBT001 - `python_call` has no keywords
    """Empty the queue for each line of the input, and reply with a line. Batches need only one thread."""

    def connect() -> Callable[[], None]:
        if url.startswith("redis:"):
            return partial(_drain_redis, _connect_redis(url), batch, reads=reads)
        return partial(_drain_postgres, psycopg.connect(url), batch, reads=reads)

    drains = [connect() for _ in range(THREADS if batch == 1 else 1)]
    with ThreadPoolExecutor(len(drains)) as pool:
        print(flush=True)
        for _ in sys.stdin:
            list(pool.map(lambda drain: drain(), drains))
            print(flush=True)


class _Workers:
    """Processes that commit `batch` jobs in each transaction. They exit when their input is closed."""

    def __init__(self, session: Session, url: str, batch: int, *, reads: bool) -> None:
        command = python_call(__name__, "run_worker", url, batch, reads)
        start = partial(subprocess.Popen, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._processes: list[Any] = [session.stack.enter_context(start()) for _ in range(PROCESSES)]
        self.pids: list[int] = [process.pid for process in self._processes]
        self._wait()

    def work(self) -> None:
        """Let the workers empty the queue."""
        for process in self._processes:
            print(file=process.stdin, flush=True)
        self._wait()

    def _wait(self) -> None:
        if not all(process.stdout.readline() for process in self._processes):
            raise ChildProcessError("a worker has exited")


class PostgresBank(_Workers):
    """A `Bank` whose queue is a table. A job is deleted in the transaction that books it."""

    def __init__(self, session: Session, *, reads: bool, batch: int = 1) -> None:
        super().__init__(session, f"{session.servers.url}?application_name={session.name}", batch, reads=reads)
        self._db = session.stack.enter_context(psycopg.connect(session.servers.url, autocommit=True))
        self._db.execute(_TABLES)
        found = self._db.execute("SELECT pid FROM pg_stat_activity WHERE application_name = %s", [session.name])
        self.backend_pids = [pid for (pid,) in found]

    def fill(self, balances: Mapping[str, int], payments: Sequence[Payment]) -> None:
        """Replace the contents of the tables, so that no round meets the dead rows of an earlier one."""
        self._db.execute("TRUNCATE jobs, accounts")
        with self._db.cursor().copy("COPY accounts FROM STDIN") as copy:
            for account in balances.items():
                copy.write_row(account)
        with self._db.cursor().copy("COPY jobs (payer, payee, cents) FROM STDIN") as copy:
            for payment in payments:
                copy.write_row(list(payment.values()))
        self._db.execute("ANALYZE jobs, accounts")

    def balances(self, accounts: list[str]) -> Mapping[str, int]:
        """Return the balances of these accounts."""
        return dict(self._db.execute("SELECT name, cents FROM accounts WHERE name = ANY (%s)", [accounts]).fetchall())


class RedisBank(_Workers):
    """A `Bank` whose queue is a stream. A script books a job only if it can acknowledge it."""

    def __init__(self, session: Session, *, reads: bool, batch: int = 1) -> None:
        super().__init__(session, session.servers.url, batch, reads=reads)
        self._db = session.stack.enter_context(_connect_redis(session.servers.url))
        self.backend_pids: list[int] = []

    def fill(self, balances: Mapping[str, int], payments: Sequence[Payment]) -> None:
        """Set the balances, and replace the stream."""
        pipeline = self._db.pipeline(transaction=False)
        pipeline.mset(balances).delete("jobs").xgroup_create("jobs", "workers", mkstream=True)
        for payment in payments:
            pipeline.xadd("jobs", payment)
        pipeline.wait(NODES - 1, 0).execute()

    def balances(self, accounts: list[str]) -> Mapping[str, int]:
        """Return the balances of these accounts."""
        return dict(zip(accounts, map(int, self._db.mget(accounts)), strict=True))
