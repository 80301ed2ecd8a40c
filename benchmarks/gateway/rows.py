"""The rows of the gateway and their targets."""

from collections.abc import Awaitable, Callable
from functools import partial

from benchmarks.gateway.jobs import Backlog, connect_huey, connect_rq
from benchmarks.gateway.pipelines import PipelinedSets, connect_streams
from benchmarks.harness.rows import Row, Suite, System, Target
from benchmarks.servers import Deployment, Gateway, RedisServer
from benchmarks.workers.tasks import Sender

NOTES = """\
| system | replicas | a write is confirmed |
| --- | ---: | --- |
| gimmal | 3 | after `fsync` on the nodes; one gateway, and a database in one partition |
| redis-single | 1 | before `fsync` of its append-only file (`appendfsync everysec`) |
| redis-fsync | 1 | after `fsync` of its append-only file (`appendfsync always`) |

Workers are processes that work off a backlog, and count as clients. Jobs do nothing. RQ uses `SimpleWorker`, which does
not fork for each job. The CPU time of gimmal includes the gateway, but not its processes for Lua."""

_DEPLOYMENTS: dict[str, Deployment] = {
    "gimmal": Gateway(),
    "redis-single": RedisServer("everysec"),
    "redis-fsync": RedisServer("always"),
}
_MORE_ARE_NOT_SLOWER = Target(1.0, other="gimmal (1 worker)", subject="gimmal (8 workers)")


def _systems(connect: Callable[..., Awaitable[Sender]]) -> list[System]:
    return [
        System(name, deployment, partial(connect, workers=workers), variant)
        for variant, workers in (("1 worker", 1), ("8 workers", 8))
        for name, deployment in _DEPLOYMENTS.items()
    ]


ROWS = (
    Row("rq", "RQ with a backlog", Backlog(), _systems(connect_rq), [_MORE_ARE_NOT_SLOWER]),
    Row("huey", "huey with a backlog", Backlog(), _systems(connect_huey), [_MORE_ARE_NOT_SLOWER]),
    Row(
        "pipeline",
        "1,000 pipelined SETs",
        PipelinedSets(),
        [
            System(name, deployment, partial(connect_streams, connections=connections), variant)
            for variant, connections in (("1 connection", 1), ("50 connections", 50))
            for name, deployment in _DEPLOYMENTS.items()
        ],
        [Target(0.5, other="gimmal (50 connections)", subject="gimmal (1 connection)")],
    ),
)
SUITE = Suite("gateway", ROWS, NOTES)
