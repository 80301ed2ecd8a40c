"""The pub/sub chapter of `gimmal demo`: three subscribers, and a failover while a client publishes.

The client publishes consecutive numbers. So the events of a subscriber show whether it missed messages without a gap.
"""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import pairwise
from typing import Final

from gimmal.cli.demo.load import TIMEOUT_S, Load
from gimmal.cli.demo.report import Report
from gimmal.client.pubsub.inbox import ChannelMessage, Gap
from gimmal.client.sync.client import Client
from gimmal.client.sync.subscription import Subscription
from gimmal.errors import OperationTimeout
from gimmal.testing import LocalCluster

_CHANNEL: Final = "news.sport"
_PATTERN: Final = "news.*"
_PUBLISH_INTERVAL_S: Final = 0.002
_POLL_INTERVAL_S: Final = 0.05
_MESSAGES: Final = 100


class ReceivedEvents:
    """The events of one subscriber in their order: published numbers, and gaps."""

    def __init__(self) -> None:
        self._events: list[tuple[int | Gap, float]] = []

    def add(self, event: int | Gap) -> None:
        """Record a number or a gap with the current time."""
        self._events.append((event, time.monotonic()))

    def add_event(self, event: ChannelMessage | Gap) -> None:
        """Record an event of a subscription."""
        self.add(event if isinstance(event, Gap) else event.payload)

    @property
    def numbers(self) -> list[int]:
        """All received numbers."""
        return [event for event, _ in self._events if not isinstance(event, Gap)]

    @property
    def last(self) -> int:
        """The last received number, or -1."""
        return next((event for event, _ in reversed(self._events) if not isinstance(event, Gap)), -1)

    @property
    def gaps(self) -> list[Gap]:
        """All received gaps."""
        return [event for event, _ in self._events if isinstance(event, Gap)]

    @property
    def longest_pause_s(self) -> float:
        """The longest time between two numbers, in seconds."""
        at_s = [at_s for event, at_s in self._events if not isinstance(event, Gap)]
        return max((later - earlier for earlier, later in pairwise(at_s)), default=0.0)

    def unexplained(self, last: int) -> list[int]:
        """Return the numbers from 0 to `last` that are missing without a gap, or were received out of order."""
        found: list[int] = []
        upcoming, is_gap = 0, False
        for event in [*(event for event, _ in self._events), last + 1]:
            if isinstance(event, Gap):
                is_gap = True
                continue
            if event < upcoming:
                found.append(event)
            elif not is_gap:
                found += range(upcoming, event)
            upcoming, is_gap = max(upcoming, event + 1), False
        return found


@contextmanager
def _subscribers(cluster: LocalCluster) -> Iterator[list[ReceivedEvents]]:
    """Run three subscribers with a client each, and yield the events of each."""
    by_callback, by_iterator, by_asyncio = ReceivedEvents(), ReceivedEvents(), ReceivedEvents()
    is_ready, is_stopping = threading.Event(), threading.Event()

    async def receive() -> None:
        async with cluster.connect_async(timeout=TIMEOUT_S) as third, await third.subscribe(_CHANNEL) as subscription:
            is_ready.set()
            while not is_stopping.is_set():
                event = await subscription.get(timeout=_POLL_INTERVAL_S)
                if event is not None:
                    by_asyncio.add_event(event)

    with (
        cluster.connect(timeout=TIMEOUT_S) as first,
        cluster.connect(timeout=TIMEOUT_S) as second,
        ThreadPoolExecutor() as threads,
        second.subscribe(_PATTERN, pattern=True) as by_pattern,
    ):
        first.subscribe(_CHANNEL, by_callback.add, on_gap=by_callback.add)
        threads.submit(_iterate, by_pattern, by_iterator)
        try:
            threads.submit(asyncio.run, receive())
            is_ready.wait(TIMEOUT_S)
            yield [by_callback, by_iterator, by_asyncio]
        finally:
            is_stopping.set()


def _iterate(subscription: Subscription, received: ReceivedEvents) -> None:
    for event in subscription:
        received.add_event(event)


class Publisher(Load):
    """Publishes 1, 2, 3, ... up to `last` in a thread while the `with` block runs."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(cluster, clients=1)
        self.last = 0
        self.uncertain_count = 0

    def step(self, client: Client) -> None:
        time.sleep(_PUBLISH_INTERVAL_S)
        self.last += 1
        try:
            client.publish(_CHANNEL, self.last)
        except OperationTimeout as error:
            if not error.maybe_applied:
                raise
            self.uncertain_count += 1  # the node failed before it replied: the message may have been sent


def channel_failover(report: Report, cluster: LocalCluster) -> None:
    """Kill the leader of a channel, and check that subscribers receive each later message, or a gap in its place."""
    leader = cluster.leader_of(_CHANNEL)
    with cluster.connect(timeout=TIMEOUT_S) as client, _subscribers(cluster) as subscribers:
        report.say(
            f"three clients subscribe to {_CHANNEL!r}: with a callback, by the pattern {_PATTERN!r}, and with asyncio"
        )
        report.check("publish returns 3, the number of subscriptions", 3, client.publish(_CHANNEL, 0))
        with Publisher(cluster) as publisher:
            report.check_becomes(
                f"all three receive the first {_MESSAGES} messages in order",
                [list(range(_MESSAGES))] * 3,
                lambda: [received.numbers[:_MESSAGES] for received in subscribers],
            )
            cluster.kill(leader)
            report.say(f"kill -9 {leader}, the leader of the channel, while a client publishes")
            enough = publisher.last + _MESSAGES
            report.check_becomes(
                f"all three receive {_MESSAGES} further messages, without a call",
                enough,
                lambda: min(enough, *(received.last for received in subscribers)),
            )
        pause_s = max(received.longest_pause_s for received in subscribers)
        report.say(f"longest time without a message: {1000 * pause_s:,.0f} ms")
        report.check_becomes(
            f"each subscriber received each of {publisher.last:,} messages, or a gap in its place",
            [[], [], []],
            lambda: [received.unexplained(publisher.last) for received in subscribers],
        )
        report.check("each subscriber received a gap", [True] * 3, [bool(received.gaps) for received in subscribers])
        report.say(f"the first one received {subscribers[0].gaps[0]}")
        uncertain_count = publisher.uncertain_count
        report.check(
            f"no publish failed; {uncertain_count} had no reply from the killed node",
            (True, []),
            (uncertain_count <= 1, publisher.errors),
        )
