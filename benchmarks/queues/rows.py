"""The queue rows and their targets, which refer to JetStream because its guarantees are closest to gimmal's."""

from functools import partial

from benchmarks.harness.metrics import LATENCY, TIME, Metric, median_of
from benchmarks.harness.rows import Row, Suite, System, Target
from benchmarks.queues.clients import gimmal_job, gimmal_queue, jetstream_queue, rabbitmq_queue, redis_stream
from benchmarks.queues.loads import BATCH, Consume, Cycle, Deliver, Produce, Wait
from benchmarks.servers import Gimmal, JetStream, RabbitMQ, RedisServer

NOTES = """\
| system | replicas | replies to a produce when | confirms an acknowledgement when |
| --- | ---: | --- | --- |
| gimmal | 3 | all in-sync replicas have it in memory | all in-sync replicas have it |
| jetstream | 3 | a majority has it in memory | the leader of the consumer has it |
| jetstream-sent | 3 | a majority has it in memory | never |
| rabbitmq | 3 | a majority has it on disk | never |
| redis-single | 1 | the server has it in memory | the server has it |

Only gimmal replicates a delivery before it makes it. An operation is one message of 100 bytes."""

BUSIEST = Metric("CPU", "{:.2%}", median_of(lambda each: max(each.server_cpu_s) / each.elapsed_s))
SYSTEMS = [
    System("gimmal", Gimmal(), gimmal_queue),
    System("jetstream", JetStream(), jetstream_queue),
    System("rabbitmq", RabbitMQ(), rabbitmq_queue),
    System("redis-single", RedisServer(), redis_stream),
]
ENQUEUERS = [System("gimmal", Gimmal(), gimmal_job), *SYSTEMS[1:]]
CONSUMERS = [*SYSTEMS, System("jetstream-sent", JetStream(), partial(jetstream_queue, confirms_acks=False))]

ROWS = (
    Row("produce", "produce, serial", Produce(), SYSTEMS, [Target(1.2, "jetstream")], [TIME]),
    Row("enqueue", "job.enqueue beside their produce, serial", Produce(), ENQUEUERS, metrics=[TIME]),
    Row("produce-200", "produce, 200 tasks", Produce(tasks=200), SYSTEMS, [Target(4, "jetstream")]),
    Row("produce-many", "produce_many of 100", Produce(batch=BATCH), SYSTEMS, [Target(4, "jetstream")]),
    Row("consume", "consume + ack, serial", Consume(), CONSUMERS, [Target(1.3, "jetstream")], [TIME]),
    Row("consume-many", "consume_many + ack_many of 100", Consume(batch=BATCH), CONSUMERS, [Target(4, "jetstream")]),
    Row("queue-cycle", "produce + consume + ack, serial", Cycle(), SYSTEMS, metrics=[TIME]),
    Row("queue-latency", "produce to consume at 100/s", Deliver(tasks=1), SYSTEMS, [Target(1.8, "jetstream")], LATENCY),
    Row("queue-idle", "busiest node, 10,000 waiting", Wait(tasks=10_000), SYSTEMS[:2], [Target(0.05)], [BUSIEST]),
)
SUITE = Suite("queues", ROWS, NOTES)
