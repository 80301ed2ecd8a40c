"""The write rows. Their targets refer to etcd, because its guarantees are closest to gimmal's."""

from contextlib import ExitStack
from dataclasses import dataclass

from benchmarks.harness.metrics import TIME
from benchmarks.harness.rows import Row, Suite, System, Target
from benchmarks.keys.processes import Processes
from benchmarks.production import PROCESSES
from benchmarks.servers import EtcdCluster, Gimmal, JetStream, Postgres, ReplicatedRedis, Servers, version_of
from benchmarks.writes import clients
from benchmarks.writes.floor import BareZeroMQ
from benchmarks.writes.load import Writes

NOTES = """\
| system | client | replies to a write when |
| --- | --- | --- |
| gimmal | gimmal | all three replicas have synced it |
| etcd | grpcio | two of three have synced it |
| postgres | psycopg | all three have synced it |
| jetstream | nats-py | two of three have stored it; from NATS 2.10 on, they also sync it |
| redis-replicated | redis-py with hiredis | the master has synced it, and both replicas have received it |

In the last row, all three replicas of each system keep the write in memory. zeromq is three Python processes that only
pass the messages of such a write."""


def can_jetstream_sync() -> bool:
    """Return whether the installed NATS has the setting that syncs each write."""
    return tuple(map(int, version_of("nats-server").split(".")[:2])) >= (2, 10)


@dataclass(frozen=True)
class SafestJetStream:
    """JetStream, which syncs each write if its version can."""

    def start(self, stack: ExitStack) -> Servers:
        """Start the servers."""
        return JetStream(syncs_writes=can_jetstream_sync()).start(stack)


SYNCED = [
    System("gimmal", Gimmal(fsync="always"), clients.gimmal_writes),
    System("etcd", EtcdCluster(), clients.etcd_writes),
    System("postgres", Postgres(), clients.postgres_writes),
    System("jetstream", SafestJetStream(), clients.jetstream_writes),
    System("redis-replicated", ReplicatedRedis("always"), clients.redis_writes),
]
IN_MEMORY = [
    System("gimmal", Gimmal(), clients.gimmal_writes),
    System("zeromq", BareZeroMQ(), clients.zeromq_writes),
    System("redis-replicated", ReplicatedRedis(), clients.redis_writes),
]
_LIKE_ETCD = [Target(1, "etcd")]
_IN_PROCESSES = Processes(each=Writes(), count=PROCESSES)

ROWS = (
    Row("synced-set", "serial SET with fsync", Writes(), SYNCED, _LIKE_ETCD, [TIME]),
    Row("synced-set-processes", f"SET with fsync, {PROCESSES} processes", _IN_PROCESSES, SYNCED, _LIKE_ETCD),
    Row("bare-set", "serial SET in memory", Writes(), IN_MEMORY, metrics=[TIME]),
)
SUITE = Suite("writes", ROWS, NOTES)
