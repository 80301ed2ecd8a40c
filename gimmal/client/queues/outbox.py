"""The producer's send buffer: keeps the messages of `submit` until each has its id or its error. No I/O, no locks.

One batch is in progress at a time, so messages keep their order. What is submitted meanwhile leaves with the next
batch. No failure is silent: it is in the future of its message, it is logged, and the next `flush` raises it.
"""

import logging
from collections import deque
from collections.abc import Iterator
from typing import Final, Generic, NamedTuple, TypeAlias, TypeVar

from gimmal.client.calls.flows import Flow, with_role
from gimmal.client.queues.produce import DeliveryOptions, EncodedMessage, produce_many
from gimmal.client.queues.shards import QueueShards
from gimmal.errors import ClientClosed, GimmalError, OperationTimeout, OutOfMemory, Overloaded, Unavailable
from gimmal.wire import limits

logger = logging.getLogger("gimmal.client")

F = TypeVar("F")

MESSAGES_MAX = 10_000
BYTES_MAX: Final = 32 * 1024 * 1024
CLOSED: Final = "this client was closed: connect a new one"


BatchOutcome: TypeAlias = list[str] | Exception
"""The ids of the messages of a batch, or why it has failed."""


class Submitted(NamedTuple, Generic[F]):
    """A message, the handle that it was submitted to, the future of its id, and whether a worker has submitted it."""

    shards: QueueShards
    options: DeliveryOptions
    message: EncodedMessage
    future: F
    is_from_worker: bool


class Outbox(Generic[F]):
    """The submitted messages of one queue. Of the `added_count` so far, the first `done_count` have a result."""

    def __init__(self, queue: object) -> None:
        self.added_count = self.done_count = 0
        self.stored_count = 0  # the messages of the batches that have succeeded
        self.may_give_up = False  # while an exit or a `close` waits without a limit: not one timeout for each batch
        self._outage: Exception | None = None  # of a batch that has timed out since; no further one is sent
        self._queue = queue
        self._unsent: deque[Submitted[F]] = deque()
        self._batch: list[Submitted[F]] = []
        self._size_bytes = 0  # of the messages without a result
        self._error: Exception | None = None  # the first one that no `flush` has raised

    @property
    def open_count(self) -> int:
        """The number of messages without a result."""
        return self.added_count - self.done_count

    @property
    def is_clean(self) -> bool:
        """Whether each message has its id, or an error that `flush` has raised."""
        return not self.open_count and self._error is None

    def has_room(self) -> bool:
        """Return whether another message can be added."""
        return self.open_count < MESSAGES_MAX and self._size_bytes < BYTES_MAX

    def add(self, submitted: Submitted[F]) -> None:
        """Add a message behind all others."""
        self._unsent.append(submitted)
        self._size_bytes += len(submitted.message[0])
        self.added_count += 1

    # -- batches ----------------------------------------------------------------------------------------------

    def start_batch(self) -> Flow[list[str]]:
        """Return the flow that produces the next messages: those with the same settings as the first."""
        unsent = self._unsent
        if self._outage is not None:
            self.batch_all()
            return _not_sent(self._outage)
        given = unsent[0].shards.given
        while unsent and len(self._batch) < limits.PRODUCE_MAX and unsent[0].shards.given == given:
            self._batch.append(unsent.popleft())
        return _produce(self._batch)

    def batch_all(self) -> None:
        """Add the unsent messages to the batch, so that they fail with it."""
        self._batch += self._unsent
        self._unsent.clear()

    def keep_trying(self) -> None:
        """Undo `may_give_up`, for the messages that are added later."""
        self.may_give_up, self._outage = False, None

    def results(self, outcome: BatchOutcome) -> Iterator[tuple[F, str | Exception]]:
        """Yield each future of the batch with its id or its error, for the outcome of its flow."""
        futures = [submitted.future for submitted in self._batch]
        if isinstance(outcome, list):
            yield from zip(futures, outcome, strict=True)
            return
        results = _results_of(outcome, len(futures))
        for error in results:
            if isinstance(error, GimmalError):
                error.done, error.failed = (), {}  # their indexes mean nothing to the user
        failed_count = sum(isinstance(result, Exception) for result in results)
        logger.error("queue %r: submit failed for %s: %s", self._queue, _messages(failed_count), outcome)
        yield from zip(futures, results, strict=True)

    def end_batch(self, outcome: BatchOutcome) -> None:
        """End the batch, after its futures have their results."""
        if isinstance(outcome, list):
            self.stored_count += len(outcome)
        elif self._error is None:
            self._error = outcome
        if self.may_give_up and isinstance(outcome, OperationTimeout | Unavailable):
            self._outage = outcome
        self._size_bytes -= sum([len(submitted.message[0]) for submitted in self._batch])
        self.done_count += len(self._batch)
        self._batch = []

    # -- errors -----------------------------------------------------------------------------------------------

    def raise_failure(self) -> None:
        """Raise the first error since the last call, if there is one."""
        error, self._error = self._error, None
        if error is not None:
            raise error

    def no_room(self, timeout_s: float) -> Overloaded:
        """Return the error of a `submit` that has found no room."""
        return Overloaded(
            f"submit: queue {self._queue!r} still has {_messages(self.open_count)} without a reply after "
            f"{timeout_s:g} s; retry, or use a longer timeout"
        )

    def not_flushed(self, timeout_s: float) -> OperationTimeout:
        """Return the error of a `flush` whose time has passed."""
        text = f"flush: queue {self._queue!r} still has {_messages(self.open_count)} without a reply"
        return OperationTimeout(f"{text} after {timeout_s:g} s; call flush again", maybe_applied=True)

    def log_abandoned(self) -> None:
        """Log the messages that may be lost because the client or the program ends."""
        if self.open_count:
            logger.error("queue %r: giving up %s without a reply", self._queue, _messages(self.open_count))


def _produce(batch: list[Submitted[F]]) -> Flow[list[str]]:
    """Produce a batch as `produce_many` does.

    Workers and producers share a batch, which would be tiny if it ended wherever they take turns. If a full node
    refuses it, the messages of the workers are sent again by themselves.
    """
    is_of_workers = all(submitted.is_from_worker for submitted in batch)
    options, messages = [one.options for one in batch], [one.message for one in batch]
    flow = produce_many(batch[0].shards, options, messages, fills_up=True)
    try:
        return (yield from with_role(flow, is_worker=is_of_workers))
    except GimmalError as error:
        results = _results_of(error, len(batch))
        again = [
            at for at, result in enumerate(results) if batch[at].is_from_worker and isinstance(result, OutOfMemory)
        ]
        if is_of_workers or not again:
            raise
    outcome: BatchOutcome
    try:
        outcome = yield from _produce([batch[at] for at in again])
    except GimmalError as error:
        outcome = error
    for at, result in zip(again, _results_of(outcome, len(again)), strict=True):
        results[at] = result
    ids = {at: result for at, result in enumerate(results) if isinstance(result, str)}
    if failed := {at: result for at, result in enumerate(results) if isinstance(result, GimmalError)}:
        first = failed[min(failed)]
        first.done, first.failed = ids, failed
        raise first
    return list(ids.values())


def _results_of(outcome: BatchOutcome, count: int) -> list[str | Exception]:
    """Return the id or the error of each of the `count` messages of a batch."""
    if isinstance(outcome, list):
        return [*outcome]
    if isinstance(outcome, GimmalError) and isinstance(outcome.done, dict):
        by_index = {**outcome.done, **outcome.failed}
        return [by_index.get(index, outcome) for index in range(count)]
    return [outcome] * count


def _not_sent(outage: Exception) -> Flow[list[str]]:
    yield from ()
    raise ClientClosed(f"submit: not sent, because the client is closing and earlier messages have failed: {outage}")


def _messages(count: int) -> str:
    return f"{count} submitted message{'s' * (count != 1)}"
