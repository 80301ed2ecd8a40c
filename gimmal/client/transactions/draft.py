"""Collects the steps of a transaction until its commit. Both clients use it; it checks the limits of each new step."""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from gimmal.client.core.calls import Call
from gimmal.client.deliveries import Receipt
from gimmal.client.flows import Flow
from gimmal.client.queues.produce import DeliveryOptions, EncodedMessage, shard_of
from gimmal.client.queues.settle import revoked
from gimmal.client.queues.shards import ATTEMPTS_MAX, QueueInfo, QueueShards
from gimmal.client.transactions.commit import PlacedStep, TooManySteps, check_size, commit, not_applied
from gimmal.errors import (
    ClientClosed,
    Conflict,
    DataLost,
    InvalidArgument,
    OperationTimeout,
    QueueNotFound,
    StaleLease,
    Unavailable,
)
from gimmal.store.keys import CHECK
from gimmal.store.queues.commands import ACK, DECLARE, DECLARE_FOR_ACK, PRODUCE
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS, size_of

_NOT_FROM_READS: Final = Conflict, Unavailable, OperationTimeout, ClientClosed, DataLost, StaleLease
"""Errors that say nothing about the values of keys."""


class _Message(NamedTuple):
    """A message to produce. Its shard is known only when its queue is declared."""

    shards: QueueShards
    options: DeliveryOptions
    message: EncodedMessage


class Draft:
    """The steps of one transaction. A method that raises an error adds nothing."""

    def __init__(self) -> None:
        self._checks: dict[tuple[bytes, int], PlacedStep] = {}  # by key and version
        self._writes: list[PlacedStep] = []
        self._messages: list[_Message] = []
        self._acks: dict[Receipt, QueueShards] = {}
        self._count = 0
        self._size_bytes = 0

    @property
    def key_steps(self) -> list[PlacedStep]:
        """The checks, and then the writes to keys."""
        return [*self._checks.values(), *self._writes]

    def check(self, call: Call[Any]) -> None:
        """Add the CHECK of a call."""
        (check,) = call.parts
        _, key, version = step = check[1]
        if (key, version) not in self._checks:
            self._reserve(step)
            self._checks[key, version] = check

    def depend_on(self, checks: Iterable[PlacedStep]) -> None:
        """Add the `checks` of a stamped read. The earliest one covers all other checks of its key and version."""
        for check in checks:
            _, key, version, _ = step = check[1]
            other = self._checks.get((key, version))
            if other is None:
                self._reserve(step)
            if other is None or other[1][0] == CHECK or check < other:
                self._checks[key, version] = check

    def write(self, call: Call[Any]) -> None:
        """Add the write of a call on one key."""
        (step,) = call.parts
        self._reserve(step[1])
        self._writes.append(step)

    def produce(self, shards: QueueShards, options: DeliveryOptions, message: EncodedMessage) -> None:
        """Add a message for a queue."""
        self._reserve((PRODUCE, b"", options, (message,)))
        self._messages.append(_Message(shards, options, message))

    def ack(self, shards: QueueShards, receipt: Receipt) -> None:
        """Add the acknowledgement of a delivery."""
        first = next(iter(self._acks), receipt)
        if (first.queue, first.shard) != (receipt.queue, receipt.shard):
            raise InvalidArgument(
                f"ack of message {receipt.message_id!r} of queue {shards.name!r}: all messages that a transaction "
                "acknowledges must be from one shard of one queue"
            )
        if receipt not in self._acks:
            self._reserve((ACK, b"", *_ack_arguments(receipt)))
            self._acks[receipt] = shards

    def leave_room(self, step: Command) -> None:
        """Count a step that the commit will add."""
        self._reserve(step)

    def _reserve(self, step: Command) -> None:
        count, size_bytes = self._count + COMMANDS[step[0]].step_count(step), self._size_bytes + size_of(step)
        check_step_count(count)
        check_size(size_bytes)
        self._count, self._size_bytes = count, size_bytes

    def commit(self, new_id: Callable[[], bytes]) -> Flow[None]:
        """Apply all steps or none. Queues are declared first, and again if one was deleted."""
        acks = [shards.part(one.shard, (ACK, *_ack_arguments(one))) for one, shards in self._acks.items()]
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            infos = yield from self._declare()
            for error in revoked(ACK, self._acks).values():
                raise error
            try:
                yield from commit([*self.key_steps, *self._placed_messages(infos), *acks], new_id)
                break
            except QueueNotFound:
                if not attempts_left:
                    raise
                for shards, info in infos.items():
                    shards.forget(info)
        for receipt, shards in self._acks.items():
            shards.deliveries.remove([receipt])  # so its consumer does not settle it again

    def may_have_caused(self, error: BaseException) -> bool:
        """Return whether an error may come from reads that do not fit together."""
        return isinstance(error, Exception) and not isinstance(error, _NOT_FROM_READS) and bool(self._checks)

    def check_reads(self, new_id: Callable[[], bytes]) -> Flow[None]:
        """Raise Conflict unless all reads are right at one moment. This commits the checks alone.

        Plain reads could not show that: a key that is missing before and after another one is read may exist between.
        """
        try:
            yield from commit(list(self._checks.values()), new_id)
        except OperationTimeout as error:
            raise not_applied(error) from None

    def _declare(self) -> Flow[dict[QueueShards, QueueInfo]]:
        infos: dict[QueueShards, QueueInfo] = {}
        try:
            for shards in dict.fromkeys(message.shards for message in self._messages):
                infos[shards] = yield from shards.ensure_declared(DECLARE_FOR_ACK if self._acks else DECLARE)
        except OperationTimeout as error:
            raise not_applied(error) from None
        return infos

    def _placed_messages(self, infos: dict[QueueShards, QueueInfo]) -> list[PlacedStep]:
        """Return the PRODUCE steps. Messages that may go to any shard share one, so that few partitions take part."""
        shard_by_keys: dict[tuple[bytes, ...], int] = {}
        steps: list[PlacedStep] = []
        for shards, options, message in self._messages:
            keys = shards.queue_name.name, *message[1:]
            if keys not in shard_by_keys:
                shard_by_keys[keys] = shard_of(infos[shards], message)
            steps.append(shards.part(shard_by_keys[keys], (PRODUCE, options, (message,))))
        return steps


def check_step_count(count: int) -> None:
    """Raise InvalidArgument if a transaction cannot have so many steps."""
    if count > limits.TRANSACTION_STEPS_MAX:
        raise TooManySteps(f"a transaction can have at most {limits.TRANSACTION_STEPS_MAX:,} steps: use several")


def _ack_arguments(receipt: Receipt) -> tuple[object, ...]:
    return receipt.group, receipt.client, ((receipt.number, receipt.token),)
