"""Quiet consumers of every kind keep their messages while all nodes that they know are replaced.

It is here and not in `tests/integration`, so that one cluster serves the clients and the adapters.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing
from functools import partial

import kombu
from dramatiq import Message as DramatiqMessage
from taskiq import BrokerMessage
from taskiq.utils import maybe_awaitable

import gimmal
from gimmal.contrib import dramatiq, taskiq
from gimmal.contrib.celery.transport import Transport
from gimmal.contrib.prefetch import LEASE_S
from gimmal.testing import LocalCluster
from gimmal.wire.limits import CLIENT_SILENCE_S
from tests.integration.waiting import PATIENCE_S, wait_until

Work = Callable[[], None]
"""Blocks while the nodes are replaced. Each consumer produces one message, takes it, works, and acknowledges it."""


def with_consume(url: str, name: str, work: Work) -> None:
    with gimmal.connect(url) as db, db.lock(name, lease=LEASE_S):  # its end raises an error if the lock was lost
        queue = db.queue(name, lease=LEASE_S)
        queue.produce(name)
        message = queue.consume(timeout=PATIENCE_S)
        assert message is not None
        work()
        queue.ack(message)


def with_thread(url: str, name: str, work: Work) -> None:
    has_worked = threading.Event()

    def handle(payload: object) -> None:
        work()
        has_worked.set()

    with gimmal.connect(url) as db:
        queue = db.queue(name, lease=LEASE_S)
        queue.produce(name)
        queue.start_consumer(handle, prefetch=0)
        has_worked.wait()


def with_asyncio(url: str, name: str, work: Work, *, blocks_loop: bool) -> None:
    async def main() -> None:
        has_worked = asyncio.Event()

        async def handle(payload: object) -> None:
            if blocks_loop:
                work()
            else:
                await asyncio.to_thread(work)
            has_worked.set()

        async with gimmal.connect_async(url) as db:
            queue = db.queue(name, lease=LEASE_S)
            await queue.produce(name)
            await queue.start_consumer(handle, prefetch=0)
            await has_worked.wait()

    asyncio.run(main())


def with_celery(url: str, name: str, work: Work) -> None:
    with (
        gimmal.shared(url),
        kombu.Connection(url, transport=Transport) as connection,
        closing(connection.SimpleQueue(name)) as queue,
    ):
        queue.consumer.qos(prefetch_count=1)
        queue.put(name)
        message = queue.get(timeout=PATIENCE_S)
        work()
        message.ack()


def with_dramatiq(url: str, name: str, work: Work) -> None:
    namespace, _, queue_name = name.partition(":")
    broker = dramatiq.GimmalBroker(url, namespace=namespace, middleware=[])
    broker.enqueue(DramatiqMessage(queue_name, "actor", (), {}, {}))
    with gimmal.shared(url), closing(broker.consume(queue_name, prefetch=1)) as consumer:
        message = next(consumer)
        assert message is not None
        work()
        consumer.ack(message)


def with_taskiq(url: str, name: str, work: Work) -> None:
    async def main() -> None:
        broker = taskiq.GimmalBroker(url, queue_name=name, prefetch=1)
        async with await gimmal.shared_async(url):
            await broker.kick(BrokerMessage(task_id="1", task_name="task", message=b"", labels={}))
        async with aclosing(broker.listen()) as messages:
            message = await anext(messages)
            await asyncio.to_thread(work)
            await maybe_awaitable(message.ack())
        await broker.shutdown()

    asyncio.run(main())


CONSUMER_BY_QUEUE: dict[str, Callable[[str, str, Work], None]] = {
    "consume": with_consume,
    "thread": with_thread,
    "asyncio": partial(with_asyncio, blocks_loop=False),
    "blocked-loop": partial(with_asyncio, blocks_loop=True),
    "celery": with_celery,
    "dramatiq:default": with_dramatiq,
    "taskiq": with_taskiq,
}


def replace_all_nodes(cluster: LocalCluster) -> None:
    first = cluster.names
    for _ in first:
        cluster.add_node()
    for name in first:
        cluster.drain(name)
        cluster.stop(name)


def test_quiet_consumers_keep_their_messages_while_all_nodes_are_replaced() -> None:
    starts: list[str] = []
    may_end = threading.Event()

    def work(name: str) -> None:
        starts.append(name)
        may_end.wait()

    with LocalCluster(3, partitions=8, auth=True) as cluster, ThreadPoolExecutor(len(CONSUMER_BY_QUEUE)) as pool:
        key_file = cluster.new_key_file("consumer", read=["*"], write=["*"], produce=["*"], consume=["*"])
        # Adapters with the same URL would share a client, and the calls of one would update the table of the other.
        urls = [
            f"gimmal://{cluster.seeds}/?key_file={key_file}&timeout={30 + n}" for n in range(len(CONSUMER_BY_QUEUE))
        ]
        try:
            consumers = [
                pool.submit(consume, url, name, partial(work, name))
                for url, (name, consume) in zip(urls, CONSUMER_BY_QUEUE.items(), strict=True)
            ]
            wait_until(lambda: len(starts) == len(consumers), "each consumer has its message")
            replace_all_nodes(cluster)
            with cluster.connect() as db:
                # By then, the new leaders have given up each client that they have not heard.
                assert db.queue("consume").consume(timeout=CLIENT_SILENCE_S + 2) is None
                held = {name: [(one.status, one.attempts) for one in db.queue(name).peek()] for name in starts}
        finally:
            may_end.set()
        assert held == {name: [("running", 1)] for name in CONSUMER_BY_QUEUE}
        for consumer in consumers:
            consumer.result()
        with cluster.connect() as db:
            wait_until(lambda: all(db.queue(name).stats()["completed"] for name in starts), "all are acknowledged")
        assert sorted(starts) == sorted(CONSUMER_BY_QUEUE)
