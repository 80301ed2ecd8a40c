"""Group commit for consumers: the transactions of many handlers commit as one, in place of their acks. No I/O.

A commit takes three rounds of replication, however many steps it has. So a consumer has one commit in progress, and the
transactions that end meanwhile form the next. No timer is involved, and a lone transaction commits at once.

This is strictly serializable. A batch is an ordinary transaction, which takes effect at one moment. Its members have
read nothing, and their steps are applied member by member, which is a serial order at that moment. Each member has the
ack of its delivery, so it cannot be applied twice.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from gimmal.client.deliveries import Message
from gimmal.client.flows import Flow, with_role
from gimmal.client.queues.feed import receipt_in
from gimmal.client.transactions.buffer import TransactionBuffer
from gimmal.errors import CommandError, DataLost, GimmalError, OutOfDisk, OutOfMemory, Overloaded
from gimmal.wire import limits

_MEMBER_BYTES_MAX: Final = 32 * limits.STEP_BYTES_MIN  # a consumer holds hundreds of them
_BATCH_BYTES_MAX: Final = limits.DELIVERIES_MAX * limits.STEP_BYTES_MIN
_PARTITIONS_MAX: Final = 64  # if keys are contended, each one may cost a round trip
_ATTEMPTS_MAX: Final = 2
"""A later delivery commits by itself. It may need a partition that is down, and would hold up each of its batches.
Deliveries that have ended with a failure of the handler do not count, because they say nothing about the store."""

NO_ROOM: Final = OutOfMemory, OutOfDisk
POSTPONED: Final = *NO_ROOM, Overloaded
"""After these errors the same commit can succeed later: when there is room, or when a backup has ended."""


@dataclass(slots=True, eq=False)
class Handling:
    """One call of a handler in a pool, from the monotonic time `started_at` on."""

    message: Message
    started_at: float
    buffer: TransactionBuffer | None = None  # the transaction, with the ack, that the handler leaves to its consumer
    is_sequential: bool = False  # the consumer runs one handler at a time
    is_stopping: Callable[[], bool] = lambda: False
    is_terminating: Callable[[], bool] = lambda: False  # its process will not wait for it to finish
    suspend_time_limit: Callable[[], object] = lambda: None
    restart_time_limit: Callable[[], None] = lambda: None  # raises StaleLease if the limit was exceeded before


def fits_batch(message: Message, buffer: TransactionBuffer) -> bool:
    """Return whether the transaction that acknowledges a message may commit together with others."""
    if buffer.has_checks or message.attempts - message.retry_count > _ATTEMPTS_MAX:
        return False
    return buffer.size_bytes <= _MEMBER_BYTES_MAX and buffer.acks == [receipt_in(message)]


class Batch:
    """Transactions that commit together. Their acks are for one `shard`, whose partition decides."""

    def __init__(self, shard: int) -> None:
        self.shard = shard
        self.members: list[Handling] = []
        self.buffer = TransactionBuffer()
        self.partitions: set[int] = set()  # of the keys
        self.is_open = True  # it has not been tried, and is no half of one that was

    def add(self, member: Handling) -> bool:
        """Add a transaction, unless the batch would become too large. An empty batch takes any."""
        assert member.buffer is not None, "the handler has left a transaction"
        partitions = self.partitions.union([partition for partition, _ in member.buffer.key_steps])
        size_bytes = self.buffer.size_bytes + member.buffer.size_bytes
        if self.members and (size_bytes > _BATCH_BYTES_MAX or len(partitions) > _PARTITIONS_MAX):
            return False
        self.members.append(member)
        self.buffer.extend(member.buffer)
        self.partitions = partitions
        return True


class Batches:
    """The uncommitted transactions of a consumer. Call `start_commit` and `end_commit` while some are `waiting`."""

    def __init__(self) -> None:
        self.waiting: list[Batch] = []  # the first one may be in progress

    def add(self, member: Handling, *, alone: bool = False) -> None:
        shard = receipt_in(member.message).shard
        last = next((batch for batch in reversed(self.waiting) if batch.shard == shard), None)
        if alone or last is None or not (last.is_open and last.add(member)):
            self.waiting.append(_batch_of([member], shard, is_open=not alone))

    def start_commit(self, new_id: Callable[[], bytes]) -> Flow[None]:
        """Return the commit of the oldest batch. Without an `end_commit` in between, the next call repeats it."""
        batch = self.waiting[0]
        batch.is_open = False
        return with_role(batch.buffer.commit(new_id), is_worker=True)

    def end_commit(self, error: GimmalError | None) -> list[Handling]:
        """Return the transactions for which this outcome is final.

        If a step was refused, both halves of the batch are tried next. So in the end only its own transaction fails.
        """
        batch = self.waiting.pop(0)
        middle = len(batch.members) // 2
        if not (middle and isinstance(error, CommandError)) or isinstance(error, DataLost):  # that is no refusal
            return batch.members
        halves = batch.members[:middle], batch.members[middle:]
        self.waiting[:0] = [_batch_of(half, batch.shard, is_open=False) for half in halves]
        return []


def _batch_of(members: list[Handling], shard: int, *, is_open: bool) -> Batch:
    batch = Batch(shard)
    batch.is_open = is_open
    for member in members:
        has_room = batch.add(member)
        assert has_room, "a single transaction fits, and so does a part of a batch"
    return batch
