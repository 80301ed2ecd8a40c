"""The rows of the suite: hot keys, distinct keys, and a job that reads."""

from collections.abc import Callable
from functools import partial

from benchmarks.harness.rows import Row, Session, Suite, System, Target
from benchmarks.payments.jobs import GimmalBank
from benchmarks.payments.load import Bank, Payments
from benchmarks.payments.peers import PostgresBank, RedisBank
from benchmarks.servers import Gimmal, Postgres, ReplicatedRedis

NOTES = """\
A job moves money between two accounts, in one transaction with its acknowledgement. With hot keys, all jobs use the
same two accounts. A job that reads first checks the payer's balance. Each system has three copies on disk, a backlog,
and two worker processes with four threads each, which count as clients.

gimmal runs `gimmal worker` with `transaction=True`. PostgreSQL has two synchronous standbys, and a table of jobs with
`SKIP LOCKED`. Redis has `appendfsync always`, a stream, and `WAIT` for two replicas. Both commit one job at a time. In
the columns "batched", one thread in each process commits 100 jobs at a time, which an application has to write by hand.

Three things favour the others. Their workers are bare loops, without leases, time limits or retries. `WAIT` does not
promise that the replicas have synced. And Redis runs the whole job, also its read, as a script in the server."""


async def _open(bank: Callable[..., Bank], session: Session, **options: object) -> Bank:
    return bank(session, **options)


def _systems(*, reads: bool) -> list[System]:
    return [
        System("gimmal", Gimmal(fsync="always"), partial(_open, GimmalBank, reads=reads)),
        System("postgres", Postgres(), partial(_open, PostgresBank, reads=reads)),
        System("redis", ReplicatedRedis("always"), partial(_open, RedisBank, reads=reads)),
    ]


_WRITING = [
    *_systems(reads=False),
    System("postgres-batched", Postgres(), partial(_open, PostgresBank, reads=False, batch=100)),
    System("redis-batched", ReplicatedRedis("always"), partial(_open, RedisBank, reads=False, batch=100)),
]
_TARGETS = [Target(2, "postgres")]
ROWS = (
    Row("pay-hot", "pay, hot keys", Payments(is_hot=True), _WRITING, _TARGETS),
    Row("pay-distinct", "pay, distinct keys", Payments(), _WRITING, _TARGETS),
    Row("pay-read", "read and pay, distinct keys", Payments(), _systems(reads=True)),
    Row("pay-read-hot", "read and pay, hot keys", Payments(is_hot=True), _systems(reads=True)),
)
SUITE = Suite("payments", ROWS, NOTES)
