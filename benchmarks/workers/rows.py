"""The worker rows and their targets."""

from functools import partial

from nats.js.api import StorageType

from benchmarks.harness.rows import Row, Suite, System, Target
from benchmarks.servers import Gimmal, JetStream, RedisServer
from benchmarks.workers.consumers import Backlog, gimmal_worker, jetstream_worker
from benchmarks.workers.tasks import Echo, Send, WorkOff, connect_celery

NOTES = """\
| system | replicas | in memory | on disk |
| --- | ---: | --- | --- |
| gimmal | 3 | default settings | `--data-dir` with its default `fsync`, and encryption |
| jetstream | 3 | memory storage | file storage, which syncs every 60 s; no encryption |
| redis-single | 1 | no persistence | `appendfsync everysec`; no encryption |

`start_consumer` has one thread. JetStream fetches 100 messages at once, and does not wait for its acknowledgements.
Celery has one worker with two processes, which count as clients. Handlers and tasks do nothing."""

STORED = Gimmal(fsync="always", access="admin key")

CONSUMERS = [System("gimmal", Gimmal(), gimmal_worker), System("jetstream", JetStream(), jetstream_worker)]
STORED_CONSUMERS = [
    System("gimmal", STORED, gimmal_worker),
    System("jetstream", JetStream(), partial(jetstream_worker, storage=StorageType.FILE)),
]
CELERY = [System("gimmal", Gimmal(), connect_celery), System("redis-single", RedisServer(), connect_celery)]
UNCONFIRMED = [CELERY[0]._replace(connect=partial(connect_celery, confirm_publish=False)), CELERY[1]]
STORED_CELERY = [CELERY[0]._replace(deployment=STORED), CELERY[1]._replace(deployment=RedisServer("everysec"))]

ROWS = (
    Row("consumer", "start_consumer", Backlog(), CONSUMERS, [Target(1.5, "jetstream")]),
    Row("celery-backlog", "Celery worker with a backlog", WorkOff(), CELERY, [Target(1.2, "redis-single")]),
    Row(
        "celery-send", "Celery, no results, `confirm_publish=False`", Send(), UNCONFIRMED, [Target(0.9, "redis-single")]
    ),
    Row("celery-results", "Celery, one sender, with results", Echo(), CELERY),
    Row("stored-consumer", "start_consumer, on disk", Backlog(), STORED_CONSUMERS),
    Row("stored-celery-backlog", "Celery worker with a backlog, on disk", WorkOff(), STORED_CELERY),
)
SUITE = Suite("workers", ROWS, NOTES)
