"""Prefetching and ack batching: decides when a consumer fetches, starts and settles messages. No I/O, no locks.

    request ──> ahead ── a slot is free ──> ready ──> running ──> ended ──> sending ──> answered
                  └──── no slot within `SLOT_WAIT_S` ──────────────┘

A consumer has one consume request and one batch of settlements in progress at a time. A *settlement* is an ack, a nack
or a release; those that arise meanwhile go into the next batch. A *slot* is the capacity to run one handler. A request
asks for the free slots plus a *credit*: the messages that the handlers will start within `AHEAD_S`, at their measured
rate. So fast handlers share each round of replication, and slow ones get no credit.

With one slot and one shard, messages start in the order of the queue. When the feed releases prefetched messages that
got no slot in time, later messages must not overtake them. So it also releases the messages of the request in progress,
and requests no more until all of them are back in the queue.

The leader marks a message as a *poison message* if so many consumers were lost while handling it that it may crash this
process too. The feed limits the harm of such a crash: it prefetches nothing while it has a poison message, and starts
it only when all earlier settlements are answered. So a crash affects only the messages in the other slots. Why:
`docs/internals/decisions-data.md#prefetching`. Times are monotonic seconds.
"""

import math
from collections import deque
from typing import Final, NamedTuple

from gimmal.client.deliveries import Message, Receipt
from gimmal.client.queues.settle import Settlement, Settlements
from gimmal.store.queues import commands as queue_commands

PREFETCH: Final = 256
"""The default limit of the credit. A larger one gains little, and a crash repeats more messages."""
AHEAD_S: Final = 0.02
SLOT_WAIT_S: Final = 0.05
"""How long a prefetched message may wait for a free slot. After that, it is released to other consumers."""
POISON_WAIT_S: Final = 1.0
"""How long a poison message may wait for earlier settlements. After a longer pause, another consumer may have it."""

ACK: Final[Settlement] = (queue_commands.ACK,)
RELEASE: Final[Settlement] = (queue_commands.RELEASE,)
UNSTARTED: Final[Settlement] = (queue_commands.RELEASE_UNSTARTED,)

_READY_MAX: Final = 100  # a framework may have slots without a limit
_SAMPLES: Final = 16


class Wanted(NamedTuple):
    """What a consume request asks for. Without free slots it must not wait at the leader: a slot may become free."""

    slots: int
    credit: int


class Feed:
    """The messages of one consumer. Up to `slots` run at a time, and up to `prefetch` wait for a slot.

    It has at most twice their sum, including the messages whose settlements are not answered.
    """

    def __init__(self, slots: int, prefetch: int) -> None:
        self.is_stopped = False
        self.has_one_shard = True
        self.may_wait = True  # whether the latest request may wait at the leader for messages
        self.sending: Settlements = {}
        self.is_retrying = False  # `sending` has settlements that have failed before
        self.stall_s = 0.0  # how long its handlers may all wait for the locks of a commit; it fetches for that too
        self._slots = slots
        self._prefetch = prefetch
        self._request: Wanted | None = None
        self._has_returned = False  # messages, since the last request started
        self.has_backlog = False  # the last request got all that it asked for
        self._ahead: deque[tuple[Message, float]] = deque()  # with the time of their return; empty if a slot is free
        self._ready: deque[Message] = deque()
        self._running: dict[Receipt, float] = {}  # with the time of their start
        self._ended: Settlements = {}
        self._failed: Settlements = {}  # they wait for their retry, and do not delay the others
        self._unanswered = 0  # the messages in `_ended`, `sending` and `_failed`
        self._retry_at = math.inf
        self._poison: dict[Receipt, float] = {}  # those that are ready or running, with their latest start
        self._interval_s = 0.0  # the average time between the ends of two handlers, while there are messages
        self._earned = 0  # handlers that have ended since messages were returned; it limits the credit

    @property
    def running(self) -> list[Receipt]:
        """The deliveries that were taken and have not ended."""
        return list(self._running)

    @property
    def is_flushed(self) -> bool:
        """Whether all settlements are answered."""
        return not self._unanswered

    @property
    def has_failed(self) -> bool:
        """Whether settlements wait for their retry."""
        return bool(self._failed)

    @property
    def is_over(self) -> bool:
        """Whether the feed is stopped, and has neither a message nor a request."""
        return self.is_stopped and self._request is None and not (self._running or self._unanswered)

    def stop(self) -> None:
        """Request no more messages, and return those that were not taken. The others can still end."""
        self.is_stopped = True
        self.set_slots(0, math.inf)

    def set_slots(self, slots: int, now: float) -> None:
        """Change the number of messages that can run. Those that lose their slot are returned."""
        self._slots = 0 if self.is_stopped else slots
        while self._ready and self._free_slots() < 0:
            self._ahead.appendleft((self._ready.pop(), now))
        self._fill_slots(now)

    # -- requests ---------------------------------------------------------------------------------------------

    def wanted(self) -> Wanted | None:
        """Return what to request now. With a backlog, the credit is refilled when half of it is used."""
        if self._request is not None or self.is_stopped:
            return None
        ahead = len(self._ahead)
        free, credit = max(0, self._free_slots() - ahead), self._credit()
        if not free and not (self.has_backlog and credit > 2 * ahead):
            return None
        unsettled = ahead + len(self._ready) + len(self._running) + self._unanswered
        room = 2 * (self._slots + self._prefetch) - unsettled
        if room <= 0 or (self._may_overtake() and self._is_returning()):
            return None
        free = min(free, room)
        return Wanted(free, max(0, min(credit - ahead, room - free)))

    def start_request(self) -> Wanted | None:
        """Return what to request now. Unless that is None, call `end_request` afterwards."""
        wanted = self.wanted()
        if wanted is not None:
            self._request, self._has_returned = wanted, False
        return wanted

    def end_request(self, messages: list[Message], now: float) -> None:
        """Add the messages of the request; none if it has failed."""
        assert self._request is not None, "a request is in progress"
        self.has_backlog, self._request = len(messages) == sum(self._request), None
        self._ahead += [(message, now + SLOT_WAIT_S + 3 * self.stall_s) for message in messages]
        if self._may_overtake():
            self._return_ahead()
            return
        self._poison.update({receipt_in(one): now + POISON_WAIT_S for one in messages if one._is_poison})
        self._fill_slots(now)
        if self._poison or self.is_stopped:
            self._return_ahead()

    def _may_overtake(self) -> bool:
        """Return whether a request may break the order. With more slots or shards, there is none to keep."""
        return self._has_returned and self._slots == 1 and self.has_one_shard

    def _is_returning(self) -> bool:
        return UNSTARTED in self._ended or UNSTARTED in self.sending or UNSTARTED in self._failed

    def _credit(self) -> int:
        if self._poison or not self._slots:
            return 0
        most, ahead_s = min(self._prefetch, self._earned), AHEAD_S + self.stall_s
        return most if most * self._interval_s <= ahead_s else int(ahead_s / self._interval_s)

    # -- handlers ---------------------------------------------------------------------------------------------

    @property
    def ready_count(self) -> int:
        """The number of messages that have a slot; 0 while the first of them cannot be taken."""
        ready = self._ready
        return 0 if not ready or (self._unanswered and ready[0]._is_poison) else len(ready)

    def take(self, now: float) -> Message | None:
        """Return the next message that has a slot. Call `end` afterwards."""
        if not self.ready_count:
            return None
        message = self._ready.popleft()
        self._running[receipt_in(message)] = now
        if self.refills_on_take:
            self._fill_slots(now)
        return message

    @property
    def refills_on_take(self) -> bool:
        """Whether `take` makes room for another message. Otherwise it gives no other thread anything to do."""
        return self._slots > _READY_MAX

    def adopt(self, message: Message, now: float) -> None:
        """Add a message that was consumed elsewhere, as if it was taken."""
        self._running[receipt_in(message)] = now

    def end(self, message: Message, settlement: Settlement, now: float) -> None:
        """Free the slot of a message that was taken, and settle it with the next batch."""
        receipt, running = receipt_in(message), self._running
        side_by_side = len(running)
        interval_s = (now - running.pop(receipt)) / side_by_side
        self._earned += 1
        self._interval_s += (interval_s - self._interval_s) / min(self._earned, _SAMPLES)
        self._add_ended(receipt, settlement)
        self._fill_slots(now)

    def _free_slots(self) -> int:
        return min(self._slots - len(self._running), _READY_MAX) - len(self._ready)

    def _fill_slots(self, now: float) -> None:
        """Give the free slots to messages, unless they are overdue: after a pause, their leases may have ended."""
        ahead = self._ahead
        if ahead and ahead[0][1] <= now:
            self._return_ahead()
        free = self._free_slots()
        while ahead and free > 0:
            self._ready.append(ahead.popleft()[0])
            free -= 1

    def _return_ahead(self) -> None:
        """Return the messages without a slot to their queue. The credit was too high, and starts at 0 again."""
        while self._ahead:
            self._add_ended(receipt_in(self._ahead.popleft()[0]), UNSTARTED)
            self._earned, self._has_returned = 0, True

    def _add_ended(self, receipt: Receipt, settlement: Settlement) -> None:
        if self._poison:
            self._poison.pop(receipt, None)
        self._ended.setdefault(settlement, []).append(receipt)
        self._unanswered += 1

    # -- settlements ------------------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when to call `start_settling`. A request that is due goes first, so that both can leave together."""
        if self.sending or self.wanted() is not None:
            return math.inf
        return min(-math.inf if self._ended else self._retry_at, self._ahead[0][1] if self._ahead else math.inf)

    def start_settling(self, now: float, *, only_acks: bool = False) -> Settlements:
        """Return the batch to send now. Unless it is empty, call `end_settling` afterwards.

        With `only_acks`, it is empty if there are other settlements, or failures. Only an ack can be sent twice.
        """
        if now < self.next_deadline():
            return {}
        self._fill_slots(now)
        if only_acks and (self._failed or self._ended.keys() != {ACK}):
            return {}
        self.is_retrying = self._retry_at <= now
        if self.is_retrying:
            _merge(self._ended, self._failed)
            self._failed, self._retry_at = {}, math.inf
        self.sending, self._ended = self._ended, {}
        return self.sending

    def end_settling(self, again: Settlements, retry_at: float, now: float) -> None:
        """End the batch. The part `again` has failed, and is sent again at `retry_at`."""
        if self._poison and any(self._poison.get(receipt_in(one), math.inf) <= now for one in self._ready):
            while self._ready:  # the others have waited behind it
                self._add_ended(receipt_in(self._ready.popleft()), UNSTARTED)
        self._unanswered -= sum(map(len, self.sending.values())) - sum(map(len, again.values()))
        self.sending = {}
        if again:
            _merge(self._failed, again)
            self._retry_at = min(self._retry_at, retry_at)


def _merge(target: Settlements, source: Settlements) -> None:
    for settlement, receipts in source.items():
        target.setdefault(settlement, []).extend(receipts)


def receipt_in(message: Message) -> Receipt:
    """Return the receipt of a consumed message."""
    receipt = message._receipt
    assert receipt is not None, "the message was consumed"
    return receipt
