"""The callers of `gimmal bench`. Each uses its own keys, queue or channel, and passes all replies to a checker."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import count, cycle
from typing import Final, NamedTuple, TypeVar

from gimmal.bench.checkers import ChannelChecker, KeyChecker, QueueChecker
from gimmal.bench.plan import NUMBER_BYTES, Plan, Workload
from gimmal.bench.verdict import Finding
from gimmal.client.aio.client import AsyncClient
from gimmal.client.aio.subscription import AsyncSubscription
from gimmal.client.pubsub.inbox import Gap
from gimmal.errors import (
    CLUSTER_ERRORS,
    CommandError,
    Conflict,
    GimmalError,
    OperationTimeout,
    QueueNotFound,
    Unavailable,
)
from gimmal.hashing.slots import key_slot, partition_of

T = TypeVar("T")

_LEASE_S: Final = 5.0  # short, because the last check waits for messages whose ack has failed
_PROBE_TTL_S: Final = 60.0
_RECEIVE_S: Final = 0.5


class Context(NamedTuple):
    """What the callers of a process share."""

    db: AsyncClient
    plan: Plan
    partitions: int
    findings: Counter[Finding]

    def partition_of(self, name: str) -> int:
        return partition_of(key_slot(name.encode()), self.partitions)

    def name_for(self, caller: int) -> str:
        """Return a name whose hash tag is in the caller's partition. So few random names would be spread unevenly."""
        return f"{self.plan.prefix}{caller}:{_tags(self.partitions)[caller % self.partitions]}"

    def first_backlog(self, partition: int) -> int:
        """Return how many messages to send in advance, so that the callers soon receive, but not all at once."""
        batch = self.plan.depth // 2
        return batch + partition % batch

    def value_of(self, number: int) -> bytes:
        return number.to_bytes(NUMBER_BYTES).ljust(self.plan.value_bytes, b".")

    def number_in(self, value: int | bytes) -> int:
        """Return the number of a counter or a value, and check the rest of the value."""
        if isinstance(value, int):
            return value
        number = int.from_bytes(value[:NUMBER_BYTES])
        if value != self.value_of(number):
            self.findings[Finding.DAMAGED] += 1
        return number


@cache
def _tags(partitions: int) -> Mapping[int, str]:
    """Return a hash tag for each partition."""
    tags: dict[int, str] = {}
    candidates = map(str, count())
    while len(tags) < partitions:
        tag = next(candidates)
        tags.setdefault(partition_of(key_slot(tag.encode()), partitions), f"{{{tag}}}")
    return tags


async def _write(call: Awaitable[T], on_unknown: Callable[[], None]) -> T:
    """Await a write, and call `on_unknown` if it fails with an error that leaves its outcome open."""
    try:
        return await call
    except (Unavailable, CommandError):
        raise  # certainly not applied
    except GimmalError as error:
        if not isinstance(error, OperationTimeout) or error.maybe_applied:
            on_unknown()
        raise


class Caller(ABC):
    """Makes one call at a time. All methods raise the errors of the client, and can be repeated after them."""

    partition: int
    """Where the latest call has gone."""

    @abstractmethod
    async def open(self) -> None:
        """Prepare the calls, and use each permission once, so that a missing one stops the run before it begins."""

    @abstractmethod
    async def call(self) -> None:
        """Make the call that is counted and timed."""

    @property
    def is_behind(self) -> bool:
        """Whether `catch_up` is due before the next call."""
        return False

    async def catch_up(self) -> None:  # noqa: B027 - keys have no receiver
        """Receive some of what the calls have sent."""

    @abstractmethod
    async def check(self) -> bool:
        """Check what is left after the last call. Return False if some of it has yet to arrive."""

    @abstractmethod
    async def remove(self) -> None:
        """Remove what this caller has created."""


@dataclass
class _Key:
    name: str
    partition: int
    checker: KeyChecker
    last_read: tuple[int, int] | None = (0, 0)  # number and version; None after a write


class KeyCaller(Caller):
    """Writes its keys in turn, and reads the one that it has written last, which is the most likely to be stale.

    A plain `set` would cover a lost write. So a write is an `incr`, or with a size a `set` with `if_version`.
    """

    def __init__(self, context: Context, number: int) -> None:
        self._context, self._db = context, context.db
        names = [f"{context.plan.prefix}{number}:{index}" for index in range(context.plan.depth)]
        self._keys = [_Key(name, context.partition_of(name), KeyChecker(context.findings)) for name in names]
        self._turns, self._key = cycle(self._keys), self._keys[0]
        self._read_share = context.plan.read_share
        self._reads_due = number / context.plan.concurrency  # so that the callers do not all read at the same time
        self._write = self._increment if context.plan.size is None else self._replace

    async def open(self) -> None:
        await self._read(self._key)
        with suppress(*CLUSTER_ERRORS):
            for key in self._keys:
                await self._write(key)

    async def call(self) -> None:
        self._reads_due += self._read_share
        is_read = self._reads_due >= 1
        self._reads_due -= is_read
        if not is_read or self._read_share == 1:
            self._key = next(self._turns)
        self.partition = self._key.partition
        await (self._read if is_read else self._write)(self._key)

    async def _read(self, key: _Key) -> tuple[int, int]:
        value, version = await self._db.get_versioned(key.name) or (0, 0)
        key.checker.read(number := self._context.number_in(value))
        key.last_read = number, version
        return key.last_read

    async def _increment(self, key: _Key) -> None:
        key.checker.confirmed(await _write(self._db.incr(key.name), key.checker.unknown))

    async def _replace(self, key: _Key) -> None:
        number, version = key.last_read or await self._read(key)
        key.last_read = None
        value = self._context.value_of(number + 1)
        if not await _write(self._db.set(key.name, value, if_version=version), key.checker.unknown):
            raise Conflict(f"{key.name} has changed since it was read")  # the next read shows how
        key.checker.confirmed(number + 1)

    async def check(self) -> bool:
        for _ in self._keys:
            key = next(self._turns)  # after an error, the next attempt begins with the other keys
            key.checker.holds(self._context.number_in(await self._db.get(key.name, 0)))
        return True

    async def remove(self) -> None:
        await self._db.delete_many(key.name for key in self._keys)


class QueueCaller(Caller):
    """Produces single messages, and consumes them in batches. It leaves some waiting, for a failure to lose."""

    def __init__(self, context: Context, number: int) -> None:
        self.partition = number % context.partitions
        self._context, self._depth = context, context.plan.depth
        self._checker = QueueChecker(context.findings)
        self._queue = context.db.queue(
            context.name_for(number), max_length=self._depth, lease=_LEASE_S, backoff_max=1.0
        )

    async def open(self) -> None:
        # Only deleting a queue shows whether the client may do that. If it may not, this one expires.
        probe = self._context.db.queue(f"{self._queue.name}:probe", idle_ttl=_PROBE_TTL_S)
        await probe.consume(timeout=0)
        await probe.delete()
        with suppress(*CLUSTER_ERRORS):
            for _ in range(self._context.first_backlog(self.partition)):
                await self.call()

    async def call(self) -> None:
        await _write(self._queue.produce(self._context.value_of(self._checker.next_number)), self._checker.unknown)
        self._checker.confirmed()

    @property
    def is_behind(self) -> bool:
        return self._checker.backlog >= self._depth

    async def catch_up(self) -> None:
        await self._consume(self._depth // 2)

    async def check(self) -> bool:
        return await self._consume(self._depth + 1)

    async def _consume(self, limit: int) -> bool:
        """Consume and acknowledge up to `limit` messages. Return True if the queue has turned out to be empty."""
        messages = await self._queue.consume_many(limit, timeout=0)
        delivered = [(self._context.number_in(message.payload), message) for message in messages]
        for number, message in delivered:
            self._checker.delivered(number, message.id, message.attempts)
        if messages:
            await self._queue.ack_many(messages)
            self._checker.acknowledged((number, message.id) for number, message in delivered)
        if len(messages) == limit:
            return False
        counts = await self._queue.stats()
        if any(counts[state] for state in ("pending", "in_progress", "delayed", "dead_letter")):
            return False
        self._checker.found_empty()
        return True

    async def remove(self) -> None:
        with suppress(QueueNotFound):
            await self._queue.delete()


class ChannelCaller(Caller):
    """Publishes single messages on a channel, and is its only subscriber."""

    def __init__(self, context: Context, number: int) -> None:
        self.partition = number % context.partitions
        self._context, self._depth = context, context.plan.depth
        self._checker = ChannelChecker(context.findings)
        self._channel = context.name_for(number)
        self._sent_before_gap = 0  # these may never arrive, so the next call does not wait for them
        self._subscription: AsyncSubscription

    async def open(self) -> None:
        self._subscription = await self._context.db.subscribe(self._channel)
        with suppress(*CLUSTER_ERRORS):
            for _ in range(self._context.first_backlog(self.partition)):
                await self.call()

    async def call(self) -> None:
        value = self._context.value_of(self._checker.next_number)
        await _write(self._context.db.publish(self._channel, value), self._checker.unknown)
        self._checker.confirmed()

    @property
    def is_behind(self) -> bool:
        return min(self._checker.backlog, self._checker.next_number - self._sent_before_gap) >= self._depth

    async def catch_up(self) -> None:
        await self._receive(leave=self._depth // 2)

    async def check(self) -> bool:
        await self.call()  # only the arrival of a later publication proves that the last ones are missing
        return await self._receive(leave=0)

    async def _receive(self, *, leave: int) -> bool:
        """Receive all but the latest `leave` publications. Return False if they do not arrive in time."""
        while self._checker.backlog > leave:
            event = await self._subscription.get(_RECEIVE_S)
            if event is None:
                return False
            if isinstance(event, Gap):
                self._checker.gap(event.missed)
                self._sent_before_gap = self._checker.next_number
            else:
                self._checker.received(self._context.number_in(event.payload))
        return True

    async def remove(self) -> None:
        """A channel stores nothing, and the subscription ends with its client."""


CALLERS: Final[Mapping[Workload, Callable[[Context, int], Caller]]] = {
    "keys": KeyCaller,
    "queue": QueueCaller,
    "pubsub": ChannelCaller,
}
