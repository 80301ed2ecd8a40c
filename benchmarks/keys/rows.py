"""The key rows and their targets. Rows with the same servers are adjacent, so that these start once."""

from dataclasses import replace
from functools import partial
from statistics import mean

from benchmarks.harness.metrics import LATENCY, TIME, Metric, median_of
from benchmarks.harness.rows import Idle, Row, Suite, System, Target
from benchmarks.keys.clients import (
    gimmal_keys,
    glide_keys,
    glide_keys_with_wait,
    redis_batches_with_wait,
    redis_keys,
    redis_keys_with_wait,
    redis_pipelines,
)
from benchmarks.keys.loads import Batches, Calls, Paced
from benchmarks.servers import Gimmal, RedisCluster, RedisServer, ReplicatedRedis

NOTES = """\
| system | servers | client | replies to a write when |
| --- | --- | --- | --- |
| gimmal | three nodes | gimmal | all in-sync replicas have it |
| redis | Redis Cluster with three masters | redis-py with hiredis | the master has it; with WAIT, all replicas |
| glide | the same cluster | valkey-glide | the master has it; with WAIT, all replicas |
| redis-replicated | one master with two replicas | redis-py with hiredis | all replicas have it |
| redis-single | one Redis server | redis-py with hiredis | the server has it |
| pipelines | one server, or with WAIT one master with two replicas | redis-py, a pipeline for each turn | as above |

Both clusters have three replicas, with the leader or master, unless the row names another number. Keys have 16 bytes,
and values 100 by default. In batches, an operation is one key.
Latency counts from the planned start of a call, and includes the wake-up of the caller."""

MEAN_SERVER = Metric("CPU", "{:.2%}", median_of(lambda each: mean(each.server_cpu_s) / each.elapsed_s))


def clusters(replicas: int) -> list[System]:
    """Return gimmal, and Redis Cluster with both clients."""
    redis = RedisCluster(replicas)
    gimmal = System("gimmal", Gimmal(replicas), gimmal_keys)
    return [gimmal, System("redis", redis, redis_keys), System("glide", redis, glide_keys)]


def waiting(replicas: int) -> list[System]:
    """Return gimmal, and a Redis Cluster whose writes wait for all replicas."""
    gimmal, redis, _ = clusters(replicas)
    return [gimmal, redis._replace(connect=partial(redis_keys_with_wait, followers=replicas - 1))]


def to_redis(limit: float) -> list[Target]:
    """Return a target for the ratio to Redis Cluster with redis-py."""
    return [Target(limit, "redis")]


SINGLE = System("redis-single", RedisServer(), redis_keys)
STORES = [*clusters(3), SINGLE]
UNREPLICATED = [*clusters(1), SINGLE]
FOR_TASKS = [*STORES, System("pipelines", RedisServer(), redis_pipelines)]
WAITING_MASTER = System("redis-replicated", ReplicatedRedis(), partial(redis_keys_with_wait, followers=2))
WAITING_TASKS = [
    STORES[0],
    System("glide", RedisCluster(3), partial(glide_keys_with_wait, followers=2)),
    System("pipelines", ReplicatedRedis(), partial(redis_pipelines, followers=2)),
]
WAITING_BATCHES = [
    STORES[0],
    System("redis-replicated", ReplicatedRedis(), partial(redis_batches_with_wait, followers=2)),
]

SET, MIX, PACED_SET = Calls(write_every=1), Calls(tasks=200, write_every=10), Paced(write_every=1, rate_per_s=500)
SET_200, SET_50, SET_MANY = replace(SET, tasks=200), replace(SET, tasks=50), Batches(write_every=1)
GET_100KB, GET_1MB = Calls(value_bytes=100_000, key_count=120), Calls(value_bytes=1_000_000, key_count=24)

ROWS = (
    Row("get-200", "asyncio GET, 200 tasks", Calls(tasks=200), FOR_TASKS, to_redis(7)),
    Row("get-50", "asyncio GET, 50 tasks", Calls(tasks=50), STORES, to_redis(3.5)),
    Row("get-many", "get_many of 100", Batches(), STORES, to_redis(3)),
    Row("get", "serial GET", Calls(), STORES, to_redis(1.3), [TIME]),
    Row("get-threads", "GET, 8 threads", Calls(threads=8), STORES),
    Row("set-200", "asyncio SET, 200 tasks", SET_200, STORES, to_redis(4)),
    Row("set-50", "asyncio SET, 50 tasks", SET_50, STORES, to_redis(1.7)),
    Row("set-many", "set_many of 100", SET_MANY, STORES, to_redis(1)),
    Row("mix-200", "90 % GET, 10 % SET, 200 tasks", MIX, STORES),
    Row("get-latency", "GET at 1,000/s", Paced(), STORES, metrics=LATENCY),
    Row("get-100kb", "serial GET of 100 KB", GET_100KB, STORES),
    Row("set-100kb", "serial SET of 100 KB", replace(GET_100KB, write_every=1), STORES),
    Row("get-1mb", "serial GET of 1 MB", GET_1MB, STORES, to_redis(0.5)),
    Row("set-1mb", "serial SET of 1 MB", replace(GET_1MB, write_every=1), STORES),
    Row("set", "serial SET, WAIT", SET, [*waiting(3), WAITING_MASTER], metrics=[TIME]),
    Row("set-latency", "SET at 500/s, WAIT", PACED_SET, waiting(3), metrics=LATENCY),
    Row("set-200-wait", "asyncio SET, 200 tasks, WAIT", SET_200, WAITING_TASKS),
    Row("set-many-wait", "set_many of 100, WAIT", SET_MANY, WAITING_BATCHES),
    Row("set-x2", "serial SET, 2 replicas, WAIT", SET, waiting(2), to_redis(2.7), [TIME]),
    Row("set-200-x1", "asyncio SET, 200 tasks, 1 replica", SET_200, UNREPLICATED, to_redis(8)),
    Row("set-50-x1", "asyncio SET, 50 tasks, 1 replica", SET_50, UNREPLICATED, to_redis(4)),
    Row("set-many-x1", "set_many of 100, 1 replica", SET_MANY, UNREPLICATED, to_redis(3)),
    Row("set-x1", "serial SET, 1 replica", SET, UNREPLICATED, metrics=[TIME]),
    Row("rest", "CPU of a node at rest", Idle(), STORES[:2], [Target(0.03)], [MEAN_SERVER]),
)
SUITE = Suite("keys", ROWS, NOTES)
