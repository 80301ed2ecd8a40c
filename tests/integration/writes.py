"""Clients that write and publish all the time, and know afterwards what must be there."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count

from gimmal.client.pubsub.inbox import Gap
from gimmal.client.sync.client import Client
from gimmal.client.sync.subscription import Subscription
from gimmal.errors import GimmalError
from tests.checkers.channel_ledger import ChannelLedger
from tests.integration.waiting import wait_until

COUNTERS = [f"counter:{number}" for number in range(48)]
CHANNELS = [f"news:{number}" for number in range(16)]
GAPS_WITHIN_S = 3.0


class Writes:
    """Increments and reads counters in many partitions, handles messages of a queue, and listens to channels.

    Checks the ledgers at the end. `unpublished` has the errors of `publish`.
    """

    def __init__(self, connect: Callable[..., Client]) -> None:
        self._connect = connect
        self._has_ended = threading.Event()
        work = self._increment, self._produce, self._consume, self._publish
        self._has_produced_all = threading.Event()  # later than `_has_ended`: the last call may take long
        self._threads = [threading.Thread(target=run) for run in work]
        self.acknowledged: Counter[str] = Counter()
        self.produced: list[int] = []
        self.handled: list[int] = []
        self._heard = {channel: ChannelLedger() for channel in CHANNELS}
        self.unpublished: list[str] = []
        self.errors: list[str] = []
        self.longest_s = 0.0

    @contextmanager
    def running(self) -> Iterator["Writes"]:
        """Write while the block runs, and check what is there afterwards."""
        for thread in self._threads:
            thread.start()
        try:
            yield self
        finally:
            self._has_ended.set()
            for thread in self._threads:
                thread.join()
        assert self.errors == [], self.errors
        with self._connect(timeout=30) as client:
            assert client.get_many(COUNTERS) == dict(self.acknowledged)
        assert sorted(self.handled) == self.produced
        for ledger in self._heard.values():
            ledger.check().raise_if_wrong()

    def wait_for_progress(self) -> None:
        """Wait until the writers continue, so that one call does not meet several faults in a row and time out."""
        increments, produced = self._increments(), len(self.produced)
        wait_until(lambda: self._increments() > increments and len(self.produced) > produced, "the writers continue")

    def _increments(self) -> int:
        return sum([self.acknowledged[key] for key in COUNTERS])

    def missed(self) -> int:
        """Return how many messages of channels were reported as missed. A gap of unknown size counts as one."""
        results = [ledger.check() for ledger in self._heard.values()]
        return sum(result.missed + result.unknown for result in results)

    def _increment(self) -> None:
        with self._connect(timeout=30) as client:
            while not self._has_ended.is_set():
                for key in COUNTERS:
                    started_s = time.monotonic()
                    self._call(partial(client.incr, key))
                    self.longest_s = max(self.longest_s, time.monotonic() - started_s)
                    self.acknowledged[key] += 1
                    if self._call(partial(client.get, key)) not in (None, self.acknowledged[key]):
                        self.errors.append(f"{key} was {self.acknowledged[key]}, and another value was read")

    def _produce(self) -> None:
        with ExitStack() as stack:
            stack.callback(self._has_produced_all.set)
            client = stack.enter_context(self._connect(timeout=30))
            queue = client.queue("jobs")
            while not self._has_ended.is_set():
                number = len(self.produced)
                self._call(partial(queue.produce, number))
                self.produced.append(number)

    def _consume(self) -> None:
        with self._connect(timeout=30) as client:
            queue = client.queue("jobs")
            while not self._has_produced_all.is_set() or len(self.handled) < len(self.produced):
                for message in queue.consume_many(50, timeout=0.5):
                    self.handled.append(message.payload)
                    queue.ack(message)

    def _publish(self) -> None:
        with self._connect(timeout=30) as client:
            subscriptions = {channel: client.subscribe(channel) for channel in CHANNELS}
            for channel, ledger in self._heard.items():
                ledger.subscribed(channel)
            for number in count():
                if self._has_ended.is_set():
                    break
                channel = CHANNELS[number % len(CHANNELS)]
                ledger = self._heard[channel]
                ledger.begin(number)
                try:
                    client.publish(channel, number)
                except GimmalError as error:  # it is not sent again after a failure, when it may have been published
                    self.unpublished.append(repr(error))
                    if not getattr(error, "maybe_applied", False):
                        ledger.refuse(number)
                else:
                    ledger.acknowledge(number)
                self._listen(channel, subscriptions[channel])
            time.sleep(GAPS_WITHIN_S)
            for channel, subscription in subscriptions.items():
                self._listen(channel, subscription)

    def _listen(self, channel: str, subscription: Subscription) -> None:
        """Take the events that have arrived."""
        while (event := subscription.get(0)) is not None:
            if isinstance(event, Gap):
                self._heard[channel].missed(channel, event.missed)
            else:
                self._heard[channel].received(channel, event.payload)

    def _call(self, call: Callable[[], object]) -> object:
        """Return the result, or None after an error."""
        try:
            return call()
        except GimmalError as error:
            self.errors.append(repr(error))
            return None
