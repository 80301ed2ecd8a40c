"""A subscriber process. It ends with an error if a message is missing, repeated, or out of order.

A payload has a number, the planned time of publishing or zeros, and a last byte that asks for a report. A report is
the number of messages so far, and the latencies since the last report. It goes to a pipe on standard output.
"""

import asyncio
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection
from time import perf_counter
from typing import Any

import redis

import gimmal
from benchmarks.harness.rows import WrongReplyError


def make_payload(number: int, planned_at: float = 0.0, *, asks_for_report: bool) -> bytes:
    """Return a payload of 100 bytes. All processes share the clock of `planned_at`."""
    return b"%016d%083d%d" % (number, 1e6 * planned_at, asks_for_report)


class Checker:
    """Checks and counts messages. Concurrent calls of redis-py use several connections, so they are not ordered."""

    def __init__(self, report: Callable[[tuple[int, list[int]]], None], *, is_ordered: bool) -> None:
        self._report, self._is_ordered = report, is_ordered
        self._next = 0
        self._early: set[int] = set()
        self._latencies_us: list[int] = []

    def receive(self, payload: bytes) -> None:
        """Check one message."""
        number = int(payload[:16])
        if number == self._next:
            self._next += 1
            while self._next in self._early:
                self._early.remove(self._next)
                self._next += 1
        elif self._is_ordered or number < self._next or number in self._early:
            raise WrongReplyError("a subscriber", number, self._next)
        else:
            self._early.add(number)
        if planned_us := int(payload[80:99]):
            self._latencies_us.append(round(1e6 * perf_counter()) - planned_us)
        if payload.endswith(b"1"):
            self.report()

    def report(self) -> None:
        """Send a report."""
        self._report((self._next, self._latencies_us))
        self._latencies_us = []


async def _subscribe_gimmal(url: str, channel: str, checker: Checker) -> None:
    async with gimmal.connect_async(url) as client:
        subscription = await client.subscribe(channel, max_pending=1_000_000)
        checker.report()
        async for event in subscription:
            if isinstance(event, gimmal.Gap):
                raise WrongReplyError("a subscriber", event, "a message")
            checker.receive(event.payload)


def _subscribe_redis(url: str, channel: str, checker: Checker) -> None:
    """Use the blocking client, which is faster than that for asyncio."""
    client: Any = redis.Redis.from_url(url, protocol=2, socket_timeout=None)
    subscription = client.pubsub()
    subscription.subscribe(channel)
    for message in subscription.listen():
        if message["type"] == "subscribe":
            checker.report()
        else:
            checker.receive(message["data"])


def subscribe(url: str, channel: str) -> None:
    """Receive until the process is stopped. The first report confirms the subscription."""
    pipe: Any = Connection(sys.stdout.fileno(), readable=False)
    if url.startswith("gimmal:"):
        asyncio.run(_subscribe_gimmal(url, channel, Checker(pipe.send, is_ordered=True)))
    else:
        _subscribe_redis(url, channel, Checker(pipe.send, is_ordered=False))
