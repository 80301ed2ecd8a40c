"""The clients of the queue rows. nats-py and aio-pika have no blocking client, so serial rows use one task."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

import aio_pika
import nats
import nats.errors
from nats.js.api import AckPolicy, RetentionPolicy, StorageType

import gimmal
from benchmarks.connections import connect_gimmal, connect_redis, pipelined, redis_calls
from benchmarks.harness.rows import Session
from benchmarks.processes import LOOPBACK
from benchmarks.servers import NODES

GROUP = "workers"
TIMEOUT_S = 10.0


class QueueClient(NamedTuple):
    """The calls of a client for one queue. `consume` takes the most messages to return, and the seconds to wait."""

    produce: Callable[[bytes], Coroutine[Any, Any, object]]
    produce_many: Callable[[Sequence[bytes]], Awaitable[object]]
    consume: Callable[[int, float], Coroutine[Any, Any, Sequence[Any]]]
    ack: Callable[[Sequence[Any]], Coroutine[Any, Any, object]]
    payload_of: Callable[[Any], bytes]


async def gimmal_queue(session: Session) -> QueueClient:
    """Connect gimmal. Single messages use its calls for single messages."""
    queue = (await connect_gimmal(session)).queue(session.name)
    calls = queue.produce, queue.produce_many, queue.consume, queue.consume_many, queue.ack, queue.ack_many
    produce, produce_many, consume_one, consume_many, ack_one, ack_many = map(session.awaitable, calls)

    async def consume(most: int, wait_s: float) -> Any:
        if most > 1:
            return await consume_many(most, None, wait_s)
        message = await consume_one(None, wait_s)
        return [] if message is None else [message]

    def ack(messages: Sequence[Any]) -> Any:
        return ack_many(messages) if len(messages) > 1 else ack_one(messages[0])

    return QueueClient(produce, produce_many, consume, ack, attrgetter("payload"))


async def gimmal_job(session: Session) -> QueueClient:
    """Connect a blocking `App`. A message is a job with one argument, which no worker takes."""
    app = gimmal.App(session.name, url=session.servers.url)
    session.stack.enter_context(app.db)

    @app.job
    def send(text: str) -> None:
        """Do nothing."""

    return QueueClient(
        produce=session.awaitable(lambda payload: send.enqueue(payload.decode())),
        produce_many=session.awaitable(lambda payloads: send.enqueue_many({"text": one.decode()} for one in payloads)),
        consume=session.awaitable(lambda most, wait_s: send.queue.consume_many(most, None, wait_s)),
        ack=session.awaitable(send.queue.ack_many),
        payload_of=lambda message: message.payload["text"].encode(),
    )


async def redis_stream(session: Session) -> QueueClient:
    """Connect redis-py. A batch is one pipeline of XADD, one XREADGROUP, or one XACK."""
    client, stream = await connect_redis(session), session.name
    create, produce, produce_many, read, ack = redis_calls(
        session,
        lambda: client.xgroup_create(stream, GROUP, "0", mkstream=True),
        lambda payload: client.xadd(stream, {"p": payload}),
        lambda payloads: pipelined(client, (("XADD", stream, "*", "p", payload) for payload in payloads)),
        lambda most, wait_s: client.xreadgroup(GROUP, "worker", {stream: ">"}, most, round(1000 * wait_s)),
        lambda entries: client.xack(stream, GROUP, *(entry[0] for entry in entries)),
    )
    if not await session.awaitable(client.exists)(stream):
        await create()

    async def consume(most: int, wait_s: float) -> Any:
        streams = await read(most, wait_s)
        return streams[0][1] if streams else []

    return QueueClient(produce, produce_many, consume, ack, lambda entry: entry[1][b"p"])


def _concurrently(produce: Callable[[bytes], Awaitable[object]]) -> Callable[[Sequence[bytes]], Awaitable[object]]:
    return lambda payloads: asyncio.gather(*map(produce, payloads))


async def _jetstream(session: Session, server: int, timeout_s: float) -> Any:
    connection = await nats.connect(f"nats://{LOOPBACK}:{session.servers.ports[server]}", allow_reconnect=False)
    session.stack.push_async_callback(connection.close)
    return connection.jetstream(timeout=timeout_s)


async def connect_to_stream(session: Session, consumer: Mapping[str, object] | None = None, **settings: object) -> Any:
    """Create the stream of a session, with a consumer if it has settings, and connect to the stream's leader."""
    admin, name = await _jetstream(session, 0, 1.0), session.name
    async with asyncio.timeout(60.0):
        while True:
            with suppress(nats.errors.Error):  # during an election
                await admin.add_stream(name=name, num_replicas=NODES, **settings)
                if consumer is not None:
                    await admin.add_consumer(name, **consumer)
                if leader := (await admin.stream_info(name)).cluster.leader:
                    return await _jetstream(session, int(leader), TIMEOUT_S)
            await asyncio.sleep(0.2)


async def jetstream_queue(
    session: Session, storage: StorageType = StorageType.MEMORY, *, confirms_acks: bool = True
) -> QueueClient:
    """Connect nats-py to the leader of a stream. A batch is one fetch, or concurrent publishes or acknowledgements."""
    consumer = {"durable_name": GROUP, "ack_policy": AckPolicy.EXPLICIT, "max_waiting": 20_000}
    stream = await connect_to_stream(session, consumer, storage=storage, retention=RetentionPolicy.WORK_QUEUE)
    subscription = await stream.pull_subscribe_bind(durable=GROUP, stream=session.name)
    produce = partial(stream.publish, session.name)

    async def ack(messages: Sequence[Any]) -> None:
        if not confirms_acks:
            for message in messages:
                await message.ack()
        elif len(messages) == 1:
            await messages[0].ack_sync(TIMEOUT_S)
        else:
            await asyncio.gather(*(message.ack_sync(TIMEOUT_S) for message in messages))

    return QueueClient(produce, _concurrently(produce), subscription.fetch, ack, attrgetter("data"))


async def rabbitmq_queue(session: Session) -> QueueClient:
    """Connect aio-pika to the leader of a quorum queue. One frame acknowledges a batch."""
    connection = await aio_pika.connect(host=LOOPBACK, port=session.servers.ports[0])
    session.stack.push_async_callback(connection.close)
    channel = await connection.channel(publisher_confirms=True)
    arguments: Any = {"x-queue-type": "quorum", "x-queue-leader-locator": "client-local"}
    queue = await channel.declare_queue(session.name, durable=True, arguments=arguments)
    pushed: asyncio.Queue[Any] = asyncio.Queue()
    is_subscribed = False

    async def produce(payload: bytes) -> None:
        message = aio_pika.Message(payload, delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
        await channel.default_exchange.publish(message, routing_key=session.name)

    async def consume(most: int, wait_s: float) -> list[Any]:
        nonlocal is_subscribed
        if not is_subscribed:  # a serial consumer prefetches one batch
            is_subscribed = True
            await channel.set_qos(prefetch_count=most if session.is_blocking else 100)
            await queue.consume(pushed.put)
        async with asyncio.timeout(wait_s):
            return [await pushed.get() for _ in range(most)]

    async def ack(messages: Sequence[Any]) -> None:
        await messages[-1].ack(multiple=len(messages) > 1)

    return QueueClient(produce, _concurrently(produce), consume, ack, attrgetter("body"))
