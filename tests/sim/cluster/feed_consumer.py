"""A simulated consumer that a `Feed` drives: it prefetches, returns messages, and settles them in batches."""

import math
from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final, Protocol

from gimmal.client.deliveries import Message, Receipt
from gimmal.client.queues.feed import ACK, SLOT_WAIT_S, Feed, Wanted
from gimmal.client.queues.settle import Settlement, Settlements
from gimmal.store.queues import commands as queue_commands
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.cluster.world import World

_NACK: Final[Settlement] = (queue_commands.NACK, (True, None), b"test error")
_HANDLER_S: Final = (0.0005, 0.0005, 0.0005, 0.0005, 0.005, 4 * SLOT_WAIT_S)
_RETRY_AFTER_S: Final = 0.3
_NACK_RATE: Final = 0.1


class Client(Protocol):
    """The calls of a consumer for one queue."""

    def is_lost(self) -> bool:
        """Return whether the process of the consumer has ended."""

    def consume(self, wanted: Wanted, then: Callable[[list[Message]], None]) -> None:
        """Request messages; after an error there are none."""

    def settle(self, settlement: Settlement, receipts: list[Receipt], then: Callable[[bool], None]) -> None:
        """Settle messages; `then` learns whether the leader has answered."""


class FeedConsumer:
    """Consumes for `lasts_s` seconds, and then settles what it holds."""

    def __init__(self, world: "World", rng: Random, client: Client, lasts_s: float) -> None:
        self._world = world
        self._rng = rng
        self._client = client
        self._slots, self._prefetch = rng.choice((1, 1, 2)), rng.choice((0, 3, 256))
        self._feed = Feed(self._slots, self._prefetch)
        self._held_count = 0
        self._again: Settlements = {}
        self._unanswered = 0  # the commands of the batch
        self._timer_at = math.inf
        world.plan_in(lasts_s, self._stop)
        self._advance()

    @property
    def is_over(self) -> bool:
        return self._feed.is_over or self._client.is_lost()

    def _stop(self) -> None:
        self._feed.stop()
        self._advance()

    def _advance(self) -> None:
        if self.is_over:
            return
        feed, world = self._feed, self._world
        while (message := feed.take(world.now)) is not None:
            if message._is_poison and self._held_count > self._slots:
                raise Violation("a poison message starts without prefetched messages", f"{self._held_count} are held")
            world.plan_in(self._rng.choice(_HANDLER_S), partial(self._on_handled, message))
        if (wanted := feed.start_request()) is not None:
            self._client.consume(wanted, partial(self._on_consumed, wanted))
        batch = feed.start_settling(world.now)
        self._unanswered += len(batch)
        for settlement, receipts in list(batch.items()):
            self._client.settle(settlement, receipts, partial(self._on_settled, settlement, receipts))
        if feed.next_deadline() < self._timer_at:
            self._timer_at = feed.next_deadline()
            world.plan_in(max(0.0, self._timer_at - world.now) + 1e-6, self._on_timer)

    def _on_timer(self) -> None:
        self._timer_at = math.inf
        self._advance()

    def _on_consumed(self, wanted: Wanted, messages: list[Message]) -> None:
        self._world.counts["queue_prefetched"] += max(0, len(messages) - wanted.slots)
        self._held_count += len(messages)
        if self._held_count > 2 * (self._slots + self._prefetch):
            raise Violation("a crash repeats few messages", f"a feed holds {self._held_count}")
        self._feed.end_request(messages, self._world.now)
        self._advance()

    def _on_handled(self, message: Message) -> None:
        self._feed.end(message, _NACK if self._rng.random() < _NACK_RATE else ACK, self._world.now)
        self._advance()

    def _on_settled(self, settlement: Settlement, receipts: list[Receipt], is_answered: bool) -> None:
        if is_answered or self._feed.is_stopped:
            self._held_count -= len(receipts)
        else:
            self._again[settlement] = receipts
        self._unanswered -= 1
        if not self._unanswered:
            again, self._again = self._again, {}
            self._feed.end_settling(again, self._world.now + _RETRY_AFTER_S if again else 0.0, self._world.now)
            self._advance()
