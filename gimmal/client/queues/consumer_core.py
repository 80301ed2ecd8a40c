"""Shared by `Consumer` and `AsyncConsumer`: the flows to run, lease renewals, retries and settlement. No I/O.

A consumer has `concurrency` workers. Each takes one message at a time, calls the handler, and acknowledges the message
or nacks it with the text of the error. The lease of a message is renewed while its handler runs.

While the cluster is unavailable the consumer retries, after pauses of up to 1 s. It logs the first failure and the
recovery. It ends when it is stopped or when its client is closed.
"""

import logging
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from random import SystemRandom
from typing import Any, Final, TypeAlias

from gimmal.backoff import backoff_s
from gimmal.client.arguments import count_of, error_text, lease_to_ms, name_bytes, reason_bytes
from gimmal.client.commands import Key
from gimmal.client.core.calls import GatherCall
from gimmal.client.deliveries import Message, Receipt
from gimmal.client.flows import BackgroundStep, Flow
from gimmal.client.queues import settle
from gimmal.client.queues.consume import consume_one_queue
from gimmal.client.queues.shards import QueueShards
from gimmal.client.values import Values
from gimmal.errors import (
    ClientClosed,
    GimmalError,
    GroupNotFound,
    OperationTimeout,
    QueueNotFound,
    RemoteProtocolError,
    StaleLease,
    Unavailable,
)
from gimmal.store.queues import commands as wire
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS

logger = logging.getLogger("gimmal.client")

Handler: TypeAlias = Callable[[Any], Any]
"""A user's function that a consumer calls with a payload, or with a `Message`."""

CONCURRENCY_MAX: Final = 1_000
_PAUSE_FIRST_S: Final = 0.02
_PAUSE_MAX_S: Final = 1.0
_RENEWALS_PER_LEASE: Final = 3
_ATTEMPTS_WHEN_STOPPED: Final = 2


class ConsumerOptions:
    """The arguments of `start_consumer`. Raises InvalidArgument or TypeError if one is not valid."""

    def __init__(
        self, consumer_id: Key | None, group: Key, concurrency: int, lease: float | None, *, pass_message: bool
    ) -> None:
        if consumer_id is not None:
            name_bytes("consumer_id", consumer_id)
        name_bytes("the name of a group", group)
        self.consumer_id = consumer_id
        self.group = group
        self.concurrency = count_of("concurrency", concurrency, CONCURRENCY_MAX)
        self.lease = lease
        self.lease_ms = 0 if lease is None else lease_to_ms(lease)
        self.pass_message = pass_message


def create_group(shards: QueueShards, options: ConsumerOptions) -> Flow[None]:
    """Create the queue and the group of a consumer, if they do not exist."""
    yield from shards.create_group(name_bytes("the name of a group", options.group))


class LeaseRenewals:
    """The leases that a consumer renews, each after a third of its duration. Times are monotonic seconds.

    A renewal is given up after `timeout_s`, when the next one is due: a shard without a leader does not delay the
    renewals of other shards.
    """

    def __init__(self, lease_s: float) -> None:
        self.lease_ms = max(1, round(lease_s * 1000))
        self.every_s = lease_s / _RENEWALS_PER_LEASE
        self.timeout_s = min(self.every_s, limits.TIMEOUT_MAX_S)
        self._lock = threading.Lock()
        self._due: dict[Receipt, float] = {}

    def begin(self, receipt: Receipt, now: float) -> None:
        """Renew the lease of a delivery from now on."""
        with self._lock:
            self._due[receipt] = now + self.every_s

    def end(self, receipt: Receipt) -> bool:
        """Stop renewing the lease of a delivery; return whether it was being renewed."""
        with self._lock:
            return self._due.pop(receipt, None) is not None

    def take_due(self, now: float) -> list[Receipt]:
        """Return the deliveries whose lease is to be renewed now, and schedule their next renewal."""
        with self._lock:
            due = [receipt for receipt, due_s in self._due.items() if due_s <= now]
            self._due |= dict.fromkeys(due, now + self.every_s)
            return due

    def message_ids(self) -> list[str]:
        """Return the ids of the messages whose handlers run."""
        with self._lock:
            return [receipt.message_id for receipt in self._due]

    def pause_s(self, now: float) -> float:
        """Return the seconds until the next renewal, also for deliveries that begin in the meantime."""
        with self._lock:
            return max(0.0, min([now + self.every_s, *self._due.values()]) - now)

    def on_renewed(self, receipts: Sequence[Receipt], failed: Mapping[Receipt, GimmalError], now: float) -> None:
        """Stop renewing the leases that were lost, and retry those that failed."""
        retry_at = now + min(_PAUSE_MAX_S, self.every_s / 4)
        for receipt in receipts:
            error = failed.get(receipt)
            if isinstance(error, StaleLease):
                if self.end(receipt):  # else the message was settled while the renewal was under way
                    logger.warning("lease lost: %s", error)
            elif error is not None:
                with self._lock:
                    if receipt in self._due:
                        self._due[receipt] = min(retry_at, self._due[receipt])


class RetryBackoff:
    """The pauses of a consumer between attempts that fail. It logs the first failure, and the recovery."""

    def __init__(self, queue: object) -> None:
        self._queue = queue
        self._rng = SystemRandom()
        self._failures = 0

    def next_pause_s(self, operation: str, error: GimmalError) -> float:
        """Return the pause before the next attempt, in seconds."""
        if not self._failures:
            logger.warning("consumer of queue %r: %s failed, retrying: %s", self._queue, operation, error)
        self._failures += 1
        return backoff_s(self._failures, _PAUSE_FIRST_S, _PAUSE_MAX_S, self._rng)

    def reset(self) -> None:
        """Start with the shortest pause again: an attempt has succeeded."""
        if self._failures:
            plural = "s" if self._failures > 1 else ""
            logger.info("consumer of queue %r: recovered after %d failure%s", self._queue, self._failures, plural)
            self._failures = 0


class ConsumerCore:
    """The flows, renewals and retries of one consumer, for all its workers."""

    def __init__(self, shards: QueueShards, values: Values, options: ConsumerOptions) -> None:
        self.shards = shards
        self.renewals = LeaseRenewals(options.lease_ms / 1000 or shards.lease_s)
        self.backoff = RetryBackoff(shards.name)
        self._values = values
        self._options = options

    def consume(self) -> Flow[list[Message]]:
        """Return the flow that waits for the next message."""
        options = self._options
        lease_s = self.renewals.lease_ms / 1000  # also after the queue's setting was changed
        return consume_one_queue(
            self.shards,
            self._values,
            consumer_id=options.consumer_id,
            group=options.group,
            max_messages=1,
            timeout=math.inf,
            lease=lease_s,
        )

    def consumed(self, messages: list[Message]) -> Message | None:
        """Return the message that a consume has returned, if any."""
        self.backoff.reset()
        return messages[0] if messages else None

    def pause_after(self, error: Exception) -> float:
        """Return the pause after a consume that has failed, in seconds.

        Raises:
            ClientClosed: the cluster was replaced by one in which this client cannot work, so the worker has to end.
        """
        if isinstance(error, RemoteProtocolError):
            logger.error("consumer of queue %r ended: %s", self.shards.name, error)
            raise ClientClosed(str(error)) from error
        if isinstance(error, QueueNotFound | GroupNotFound):  # the next consume creates it again
            logger.warning("consumer of queue %r: %s; creating it again", self.shards.name, error)
            return 0.0
        if isinstance(error, GimmalError):
            return self.backoff.next_pause_s("consume", error)
        logger.error("consumer of queue %r: consume failed, retrying", self.shards.name, exc_info=error)
        return _PAUSE_MAX_S

    def log_abandoned(self) -> None:
        """Log which messages are redelivered because the client closes before their handlers have ended."""
        ids = self.renewals.message_ids()
        if ids:
            text = "consumer of queue %r: handlers have not ended in time, redelivering messages %s"
            logger.warning(text, self.shards.name, ", ".join(ids))

    def handler_argument(self, message: Message) -> Any:
        """Return the argument of the handler."""
        return message if self._options.pass_message else message.payload

    def release(self, receipt: Receipt) -> Flow[None]:
        """Release a message in the background."""
        command = wire.RELEASE, receipt.group, receipt.client, ((receipt.number, receipt.token),)
        self.shards.deliveries.remove([receipt])
        yield BackgroundStep(GatherCall([self.shards.part(receipt.shard, command)]))

    def renew(self, receipts: list[Receipt]) -> Flow[dict[Receipt, GimmalError]]:
        """Renew leases and return the failures."""
        lease_ms = self.renewals.lease_ms
        failed = yield from settle.settle(self.shards, wire.EXTEND, receipts, lease_ms)
        for receipt in receipts:
            if receipt not in failed:
                partition = self.shards.partition(receipt.shard)
                self.shards.deliveries.extend_lease(receipt, partition, lease_ms / 1000)
        return failed


class Settlement:
    """Settles one message after its handler has ended: an ack, or a nack with the text of the handler's error.

    While `is_due`, run the flow of `next_attempt`. If that fails, wait for `pause_after(error)` seconds. Attempts are
    not limited while the consumer runs. Of those that begin after it was stopped there are at most two.
    """

    def __init__(self, core: ConsumerCore, receipt: Receipt, error: BaseException | None) -> None:
        self.is_due = True
        self._core = core
        self._receipt = receipt
        self._code, self._details = settlement_for(error)
        self._attempts_left = _ATTEMPTS_WHEN_STOPPED
        if error is not None and not isinstance(error, Exception):
            logger.warning("consumer of queue %r: handler raised %s", core.shards.name, type(error).__name__)

    def next_attempt(self, *, is_stopped: bool) -> Flow[None]:
        """Return the flow that settles the message, unless the handler has done so."""
        self.is_due = False
        self._attempts_left -= is_stopped
        self._core.renewals.end(self._receipt)
        return self._settle()

    def _settle(self) -> Flow[None]:
        if self._core.shards.deliveries.contains(self._receipt):  # an ack would undo a nack of the handler
            yield from settle.settle_one(self._core.shards, self._code, self._receipt, *self._details)

    def pause_after(self, error: GimmalError, now: float) -> float:
        """Return the pause before the next attempt in seconds, 0 if there is none.

        Raises:
            ClientClosed: the client was closed, so the worker has to end.
        """
        if isinstance(error, StaleLease):
            logger.warning("lease lost: %s", error)
            return 0.0
        name, queue = COMMANDS[self._code].name, self._core.shards.name
        if self._attempts_left and isinstance(error, Unavailable | OperationTimeout):
            self.is_due = True
            self._core.renewals.begin(self._receipt, now)
            return self._core.backoff.next_pause_s(name, error)
        is_closed = isinstance(error, ClientClosed)
        level = logging.WARNING if is_closed else logging.ERROR
        logger.log(
            level, "consumer of queue %r: %s of message %s failed: %s", queue, name, self._receipt.message_id, error
        )
        if is_closed:
            raise error
        return 0.0


def settlement_for(error: BaseException | None) -> tuple[int, tuple[object, ...]]:
    """Return ACK for a handler that has returned, or NACK for one that has raised `error`, with its arguments."""
    if error is None:
        return wire.ACK, ()
    return wire.NACK, ((True, None), reason_bytes(error_text(error)))


def receipt_in(message: Message) -> Receipt:
    """Return the receipt of a consumed message."""
    receipt = message._receipt
    assert receipt is not None, "the message was consumed"
    return receipt
