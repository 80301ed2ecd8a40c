"""The suite about disks. All settings of a row run in the same rounds. Files are in the directory `TMPDIR`."""

from functools import partial

from nats.js.api import StorageType

from benchmarks.harness.rows import Row, Suite, System, Target
from benchmarks.keys.clients import gimmal_keys, redis_keys
from benchmarks.keys.rows import SET, SET_200
from benchmarks.queues.clients import gimmal_queue, jetstream_queue
from benchmarks.queues.loads import Produce
from benchmarks.servers import Gimmal, JetStream, RedisCluster

NOTES = """\
| setting | redis | jetstream | lost by `kill -9` of all nodes | lost by power loss of all machines |
| --- | --- | --- | --- | --- |
| memory | no append-only file | memory storage | all writes | all writes |
| interval | `appendfsync everysec` | file storage | none; redis: up to 2 s | 1 s; redis: 2 s; jetstream: 60 s |
| always | `appendfsync always` | not in version 2.9 | none | none |

Redis replies before its replicas have a write, so it is compared only with one replica.

Targets are for a disk that syncs in 0.3 ms."""


def gimmal(replicas: int, *, is_queue: bool = False) -> list[System]:
    """Return gimmal with each setting."""
    connect = gimmal_queue if is_queue else gimmal_keys
    deployments = Gimmal(replicas), Gimmal(replicas, fsync="interval"), Gimmal(replicas, fsync="always")
    return [System("gimmal", each, connect, each.fsync or "memory") for each in deployments]


def to_memory(**limits: float) -> list[Target]:
    """Return targets for the speed with each setting, relative to memory."""
    return [Target(limit, "gimmal (memory)", f"gimmal ({setting})") for setting, limit in limits.items()]


KEYS = [
    *gimmal(1),
    System("redis", RedisCluster(), redis_keys, "memory"),
    System("redis", RedisCluster(appendfsync="everysec"), redis_keys, "interval"),
    System("redis", RedisCluster(appendfsync="always"), redis_keys, "always"),
]
QUEUES = [
    *gimmal(3, is_queue=True),
    System("jetstream", JetStream(), jetstream_queue, "memory"),
    System("jetstream", JetStream(), partial(jetstream_queue, storage=StorageType.FILE), "interval"),
]
ROWS = (
    Row("stored-set-200", "SET, 200 tasks", SET_200, KEYS),
    Row("stored-set", "serial SET", SET, KEYS),
    Row("stored-set-200-x3", "SET, 200 tasks, 3 replicas", SET_200, gimmal(3), to_memory(interval=0.85, always=0.75)),
    Row("stored-set-x3", "serial SET, 3 replicas", SET, gimmal(3), to_memory(interval=0.95, always=0.8)),
    Row("stored-produce-200", "produce, 200 tasks, 3 replicas", Produce(tasks=200), QUEUES),
    Row("stored-produce", "produce, serial, 3 replicas", Produce(), QUEUES),
)
SUITE = Suite("storage", ROWS, NOTES)
