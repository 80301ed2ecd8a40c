"""The channel rows, with their publishers and their load."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing import Pipe
from time import perf_counter
from typing import NamedTuple

from benchmarks.channels import subscriber
from benchmarks.connections import PipelinePerTurn, connect_gimmal, connect_glide, connect_redis, pipelined, redis_calls
from benchmarks.harness.metrics import LATENCY, TIME
from benchmarks.harness.rows import Load, Row, Session, Suite, System, Target, WrongReplyError, pace
from benchmarks.processes import python_call, spawn
from benchmarks.servers import Gimmal, RedisServer

NOTES = """\
gimmal has three nodes, one of which leads the channel. Neither system stores messages. An operation is one message of
100 bytes that all subscribers have received. Subscribers are processes, and count as clients.
`glide` publishes to one Redis server with valkey-glide instead of redis-py, and `pipelines` with one pipeline of
redis-py for each turn of the event loop."""

REPORT_EVERY = 1_000
AHEAD_MAX = 20_000
TIMEOUT_S = 60.0


class Publisher(NamedTuple):
    """The calls of a client for one channel."""

    publish: Callable[[bytes], Awaitable[object]]
    publish_many: Callable[[Sequence[bytes]], Awaitable[object]]


async def gimmal_publisher(session: Session) -> Publisher:
    """Connect gimmal."""
    client = await connect_gimmal(session)
    calls = partial(client.publish, session.name), partial(client.publish_many, session.name)
    return Publisher(*map(session.awaitable, calls))


async def redis_publisher(session: Session) -> Publisher:
    """Connect redis-py. A batch is one pipeline."""
    client = await connect_redis(session)

    def publish_many(payloads: Sequence[bytes]) -> object:
        return pipelined(client, (("PUBLISH", session.name, payload) for payload in payloads))

    return Publisher(*redis_calls(session, partial(client.publish, session.name), publish_many))


async def glide_publisher(session: Session) -> Publisher:
    """Connect valkey-glide for asyncio. A batch is concurrent calls."""
    return _concurrent(partial((await connect_glide(session)).publish, channel=session.name))


async def pipeline_publisher(session: Session) -> Publisher:
    """Connect redis-py for asyncio. Its tasks share pipelines."""
    return _concurrent(partial(PipelinePerTurn(await connect_redis(session)).call, "PUBLISH", session.name))


def _concurrent(publish: Callable[[bytes], Awaitable[object]]) -> Publisher:
    return Publisher(publish, lambda payloads: asyncio.gather(*map(publish, payloads)))


@dataclass
class Publish(Load):
    """Publishes at `rate_per_s`, or as fast as the slowest subscriber receives with a backlog of 20,000 messages."""

    batch: int = 1
    subscribers: int = 1
    rate_per_s: int = 0

    async def open(self, session: Session) -> None:
        """Connect the publisher, and start the subscribers."""
        self.client: Publisher = await session.connect()
        self.published = self.confirmed = 0
        self.received = {}
        command = python_call(subscriber.__name__, "subscribe", session.servers.url, session.name)
        for _ in range(self.subscribers):
            reader, writer = Pipe(duplex=False)
            with writer:
                self.client_pids.append(spawn(session.stack, command, writer.fileno()))
            self.received[session.stack.enter_context(reader)] = -1
        self._wait_for(0)

    async def run(self, seconds: float) -> int:
        """Publish, and wait until all subscribers have all messages."""
        deadline, before = perf_counter() + seconds, self.published
        self.latencies_us = []
        if self.rate_per_s:
            for planned_at in pace(self.rate_per_s, seconds):
                await self.client.publish(self._new_payload(planned_at))
                self._limit_backlog()
        else:
            await asyncio.gather(*(self._publish(deadline) for _ in range(self.tasks or 1)))
        await self.client.publish(self._new_payload(is_last=True))
        self._wait_for(self.published)
        return self.published - before

    def _new_payload(self, planned_at: float = 0.0, *, is_last: bool = False) -> bytes:
        self.published += 1
        asks_for_report = is_last or not self.published % REPORT_EVERY
        return subscriber.make_payload(self.published - 1, planned_at, asks_for_report=asks_for_report)

    async def _publish(self, deadline: float) -> None:
        while perf_counter() < deadline:
            if self.batch == 1:
                await self.client.publish(self._new_payload())
            else:
                await self.client.publish_many([self._new_payload() for _ in range(self.batch)])
            self._limit_backlog()

    def _limit_backlog(self) -> None:
        if self.published - self.confirmed > AHEAD_MAX:
            self._wait_for(self.confirmed + REPORT_EVERY)

    def _wait_for(self, messages: int) -> None:
        """Read reports until each subscriber has this many messages. If one has ended, this raises `EOFError`."""
        for pipe in self.received:
            while self.received[pipe] < messages:
                if not pipe.poll(TIMEOUT_S):
                    raise WrongReplyError("a subscriber", f"{self.received[pipe]} messages", messages)
                self.received[pipe], latencies_us = pipe.recv()
                self.latencies_us += latencies_us
        self.confirmed = messages


SYSTEMS = [System("gimmal", Gimmal(), gimmal_publisher), System("redis-single", RedisServer(), redis_publisher)]
FOR_TASKS = [System("glide", RedisServer(), glide_publisher), System("pipelines", RedisServer(), pipeline_publisher)]
TARGETS = [Target(2, "redis-single")]
ROWS = (
    Row("channel-1", "publish_many of 100, 1 subscriber", Publish(batch=100), SYSTEMS, TARGETS),
    Row("channel-20", "publish_many of 100, 20 subscribers", Publish(batch=100, subscribers=20), SYSTEMS, TARGETS),
    Row("channel-200", "publish, 200 tasks", Publish(tasks=200), [*SYSTEMS, *FOR_TASKS]),
    Row("channel-serial", "publish, serial", Publish(), SYSTEMS, metrics=[TIME]),
    Row("channel-latency", "publish to receive at 1,000/s", Publish(rate_per_s=1000), SYSTEMS, metrics=LATENCY),
)
SUITE = Suite("channels", ROWS, NOTES)
