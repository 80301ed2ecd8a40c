"""The pub/sub chapter of `gimmal demo`: three subscribers, and a failover while a client publishes.

The client publishes consecutive numbers. So the events of a subscriber show whether it missed messages without a gap.
"""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise
from typing import Final

from gimmal.cli.demo.report import Report
from gimmal.client.pubsub.inbox import ChannelMessage, Gap
from gimmal.client.sync.subscription import Subscription
from gimmal.errors import GimmalError, OperationTimeout
from gimmal.testing import LocalCluster

_CHANNEL: Final = "news.sport"
_PATTERN: Final = "news.*"
_TIMEOUT_S: Final = 30.0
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


class Subscribers:
    """Three subscribers with a client each, while the `with` block runs; `received` has the events of each."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._open = ExitStack()
        self._is_stopping = False
        self._is_ready = threading.Event()
        self.received = [ReceivedEvents(), ReceivedEvents(), ReceivedEvents()]

    def __enter__(self) -> "Subscribers":
        with ExitStack() as opened:  # closes everything if one of the subscribers cannot start
            by_callback, by_iterator, by_asyncio = self.received
            client = opened.enter_context(self._cluster.connect(timeout=_TIMEOUT_S))
            client.subscribe(_CHANNEL, by_callback.add, on_gap=by_callback.add)
            client = opened.enter_context(self._cluster.connect(timeout=_TIMEOUT_S))
            threads = opened.enter_context(ThreadPoolExecutor())
            subscription = opened.enter_context(client.subscribe(_PATTERN, pattern=True))
            threads.submit(_iterate, subscription, by_iterator)
            opened.callback(self._stop)
            threads.submit(asyncio.run, self._receive(by_asyncio))
            self._is_ready.wait(_TIMEOUT_S)
            self._open = opened.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def _stop(self) -> None:
        self._is_stopping = True

    async def _receive(self, received: ReceivedEvents) -> None:
        async with (
            self._cluster.connect_async(timeout=_TIMEOUT_S) as client,
            await client.subscribe(_CHANNEL) as subscription,
        ):
            self._is_ready.set()
            while not self._is_stopping:
                event = await subscription.get(timeout=_POLL_INTERVAL_S)
                if event is not None:
                    received.add_event(event)

    @property
    def last_of_slowest(self) -> int:
        """The lowest of the subscribers' last numbers."""
        return min(received.last for received in self.received)


def _iterate(subscription: Subscription, received: ReceivedEvents) -> None:
    for event in subscription:
        received.add_event(event)


class Publisher:
    """Publishes 1, 2, 3, ... up to `last` in a thread while the `with` block runs."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run)
        self.last = 0
        self.uncertain_count = 0
        self.errors: list[str] = []

    def __enter__(self) -> "Publisher":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopping = True
        self._thread.join()

    def _run(self) -> None:
        with self._cluster.connect(timeout=_TIMEOUT_S) as client:
            while not self._is_stopping:
                self.last += 1
                try:
                    client.publish(_CHANNEL, self.last)
                except GimmalError as error:
                    if isinstance(error, OperationTimeout) and error.maybe_applied:
                        self.uncertain_count += 1  # the node failed before it replied: the message may have been sent
                    else:
                        self.errors.append(str(error))
                time.sleep(_PUBLISH_INTERVAL_S)


def channel_failover(report: Report, cluster: LocalCluster) -> None:
    """Kill the leader of a channel, and check that subscribers receive each later message, or a gap in its place."""
    say, check, check_becomes = report.say, report.check, report.check_becomes
    leader = cluster.leader_of(_CHANNEL)
    with cluster.connect(timeout=_TIMEOUT_S) as client, Subscribers(cluster) as subscribers:
        say(f"three clients subscribe to {_CHANNEL!r}: with a callback, by the pattern {_PATTERN!r}, and with asyncio")
        check("publish returns 3, the number of subscriptions", 3, client.publish(_CHANNEL, 0))
        with Publisher(cluster) as publisher:
            check_becomes(
                f"all three receive the first {_MESSAGES} messages in order",
                [list(range(_MESSAGES))] * 3,
                lambda: [received.numbers[:_MESSAGES] for received in subscribers.received],
            )
            cluster.kill(leader)
            say(f"kill -9 {leader}, the leader of the channel, while a client publishes")
            enough = publisher.last + _MESSAGES
            check_becomes(
                f"all three receive {_MESSAGES} further messages, without a call",
                enough,
                lambda: min(subscribers.last_of_slowest, enough),
            )
        pause_s = max(received.longest_pause_s for received in subscribers.received)
        say(f"longest time without a message: {1000 * pause_s:,.0f} ms")
        check_becomes(
            f"each subscriber received each of {publisher.last:,} messages, or a gap in its place",
            [[], [], []],
            lambda: [received.unexplained(publisher.last) for received in subscribers.received],
        )
        check("each subscriber received a gap", [True] * 3, [bool(received.gaps) for received in subscribers.received])
        say(f"the first one received {subscribers.received[0].gaps[0]}")
        uncertain_count = publisher.uncertain_count
        check(
            f"no publish failed; {uncertain_count} had no reply from the killed node",
            (True, []),
            (uncertain_count <= 1, publisher.errors),
        )
