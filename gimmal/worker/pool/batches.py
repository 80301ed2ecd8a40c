"""Group commit for consumers: the transactions of many handlers commit as one, in place of their acks. No I/O.

A commit takes up to three rounds of replication, however many steps it has. So a consumer has one commit in progress,
and the transactions that end meanwhile form the next. A lone transaction commits at once.

This is strictly serializable. A batch is an ordinary transaction, which takes effect at one moment, and checks all that
its members have read. Their steps are applied member by member. That is a serial order at that moment, unless a member
has read what an earlier one writes. Then, and after a conflict, the batch `needs_order`, which `second_runs` gives it.
Each member has the ack of its delivery, so it cannot be applied twice.

A commit without a reply is therefore simply repeated. If it was applied, its own acks and writes make the repetition
fail. The queue then tells that the messages are completed, so no handler runs again.

A commit that meets the locks or writes of others has prepared in vain in all its partitions. So the next batches of
that consumer first wait for their turn on the locks that they have in common with it. After a conflict, they also get
their order before their first attempt.
"""

from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass
from typing import Final, Self

from gimmal.client.calls.flows import Flow
from gimmal.client.deliveries import Message
from gimmal.client.queues.feed import receipt_in
from gimmal.client.transactions.advisory_locks import AdvisoryLock
from gimmal.client.transactions.buffer import TransactionBuffer
from gimmal.client.transactions.view import View
from gimmal.errors import (
    CommandError,
    Conflict,
    DataLost,
    GimmalError,
    OperationTimeout,
    OutOfDisk,
    OutOfMemory,
    Unavailable,
)
from gimmal.types import PlacedCommand
from gimmal.wire import limits
from gimmal.worker.pool.merging import merged

_BATCH_BYTES_MAX: Final = limits.DELIVERIES_MAX * limits.STEP_BYTES_MIN
"""At this size a batch is full. Its last member may exceed that by as much, so that it is not left half empty."""

CONTENDED_BYTES_MAX: Final = 2 * _BATCH_BYTES_MAX
"""Workers that take turns cannot commit more often than a single one, so they make up for their waits by size."""

_UNREAD_BYTES_MAX: Final = 4 * _BATCH_BYTES_MAX
"""The size of a batch that has read nothing, and so needs no second runs. Each partition that it meets costs as much as
dozens of steps, and a few hundred keys meet them all."""

_READER_S_PER_BYTE: Final = 0.01 / limits.STEP_BYTES_MIN
"""A large job is slow while a hundred others share its process, although its second run would not be."""

_REMEMBERED_BATCHES: Final = 32
"""For so many batches, a consumer expects what it has met. It learns that others have left only by trying."""

SEQUENTIAL: Final = "its concurrency is 1, so the next job has to see its writes"
HAS_CHECKPOINT: Final = "it reads, and has a checkpoint"

UNREACHABLE: Final = Unavailable, OperationTimeout
NO_ROOM: Final = OutOfMemory, OutOfDisk

DISCARDED: Final = Conflict("its reads were outdated, and it could not run again within its batch; nothing was applied")


@dataclass(slots=True, eq=False)
class Handling:
    """One call of a handler in a pool, from the monotonic time `started_at` on."""

    message: Message
    started_at: float
    buffer: TransactionBuffer | None = None  # the transaction, with the ack, that the handler leaves to its consumer
    is_sequential: bool = False  # the consumer runs one handler at a time
    holds_up_next: bool = False  # the next handler has to see the writes of this one, so it waits for the commit
    is_stopping: Callable[[], bool] = lambda: False
    is_terminating: Callable[[], bool] = lambda: False  # its process will not wait for it to finish
    suspend_time_limit: Callable[[], object] = lambda: None
    restart_time_limit: Callable[[], None] = lambda: None  # raises StaleLease if the limit was exceeded before
    reads_until: float = 0.0  # a small transaction that has read, and ends later, is too slow for a second run
    is_slow: bool = False  # so it was
    no_second_run: str = ""  # why a transaction that has read commits by itself in any case
    alone_because: str = ""  # why its transaction has committed by itself
    view: View | None = None  # set in a second run, which must use it, and must commit nothing by itself
    error: BaseException | None = None  # what a second run has raised

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        """Hold back the error of a second run, because it counts only if the batch commits."""
        if self.view is not None:
            self.error = error
        return self.error is not None

    @property
    def steps(self) -> TransactionBuffer:
        assert self.buffer is not None, "the handler has left a transaction"
        return self.buffer

    def note_end(self, buffer: TransactionBuffer, now: float) -> None:
        """Note when the handler has returned with these steps."""
        self.is_slow = buffer.has_checks and now > self.reads_until + buffer.size_bytes * _READER_S_PER_BYTE

    def reason_to_commit_alone(self, buffer: TransactionBuffer) -> str:
        """Return why the handler has to commit its transaction by itself; nothing if it may leave it to a batch."""
        if self.holds_up_next:
            return SEQUENTIAL
        if not fits_batch(self.message, buffer):
            return "it uses tx.check or tx.ttl, or acknowledges another message"
        if buffer.has_checks and self.no_second_run:
            return self.no_second_run
        # On a busy machine all jobs are slow. If they committed alone at once, they would slow down each other further.
        if self.is_slow and self.message.attempts - self.message.retry_count > 1:
            return "it reads, and has taken over a second. Move its slow work into a job that does not read"
        return ""


def fits_batch(message: Message, buffer: TransactionBuffer) -> bool:
    """Return whether the transaction that acknowledges a message may commit together with others."""
    return not buffer.may_be_applied and buffer.has_only_plain_checks and buffer.acks == [receipt_in(message)]


class Batch:
    """Transactions that commit together. Their acks are for one `shard`, whose partition decides."""

    def __init__(self, shard: int, members: Iterable[Handling], new_id: Callable[[], bytes]) -> None:
        self.shard = shard
        self.members: list[Handling] = []  # with their first runs
        self.second_runs: list[Handling] = []  # they follow the `members`
        self.added_count = 0  # `buffer` keeps the checks of the members that have left
        self.buffer = TransactionBuffer()
        self.advisory_lock = AdvisoryLock(new_id)
        self.contended_locks: Set[PlacedCommand] = frozenset()  # at which it expects others
        self.is_open = False  # it takes further members
        self.is_contended = False  # the reads of a first run are outdated
        self.is_ordered = False  # it gets no second runs, or no further ones
        self._written: set[bytes] = set()
        for member in members:
            has_room = self.add(member, CONTENDED_BYTES_MAX)
            assert has_room, "a single transaction fits, and so does a part of a batch"

    @property
    def needs_order(self) -> bool:
        return self.is_contended and not self.is_ordered

    @property
    def acknowledged(self) -> list[Message]:
        """The messages that its commit completes."""
        return [run.message for run in self.members + self.second_runs if run.error is None]

    def add(self, member: Handling, bytes_max: int) -> bool:
        """Add a transaction, unless the batch would become too large. An empty batch takes any."""
        steps = member.steps
        if not (steps.has_checks or self.buffer.has_checks):
            bytes_max = _UNREAD_BYTES_MAX
        room = bytes_max - self.buffer.size_bytes if len(self.members) < limits.DELIVERIES_MAX else 0
        if self.members and (room <= 0 or steps.size_bytes > room + _BATCH_BYTES_MAX):
            return False
        self.is_contended |= any(key in self._written for key, _ in steps.read_versions)
        self._written.update([step[1] for _, step in steps.writes])
        self.members.append(member)
        self.added_count += 1
        self.buffer.extend(steps)
        return True

    def take_turn(self, *, on_all_locks: bool) -> Flow[None]:
        """Wait for a turn on the contended locks, or on all."""
        lock, contended = self.advisory_lock, self.contended_locks
        lock.include((yield from self.buffer.steps_to_reserve()), None if on_all_locks else contended)
        lock.expect_others(partition for partition, _ in lock.needed.keys() & contended)
        yield from lock.take()


class Batches:
    """The uncommitted transactions of a consumer. While some are `waiting`, call `close`, `commit` and `end_commit`."""

    def __init__(self, new_id: Callable[[], bytes]) -> None:
        self.waiting: list[Batch] = []  # the first one may be in progress
        self._new_id = new_id
        self._contended_locks: Set[PlacedCommand] = frozenset()
        self._turns_left = 0  # batches that wait for a turn on these
        self._orders_left = 0  # batches that expect outdated reads

    @property
    def size_bytes(self) -> int:
        return sum([batch.buffer.size_bytes for batch in self.waiting])

    @property
    def should_grow(self) -> bool:
        """Whether the next batch has room for more members."""
        oldest, *later = self.waiting
        return oldest.is_open and not later

    def add(self, member: Handling, *, alone: bool = False) -> None:
        """Add a transaction. One that is `alone` gets no second run either."""
        shard = receipt_in(member.message).shard
        last = next((batch for batch in reversed(self.waiting) if batch.shard == shard), None)
        bytes_max = CONTENDED_BYTES_MAX if self._contended_locks else _BATCH_BYTES_MAX
        if alone or last is None or not (last.is_open and last.add(member, bytes_max)):
            batch = Batch(shard, [member], self._new_id)
            batch.is_open, batch.is_ordered = not alone, alone
            self.waiting.append(batch)

    def carry_over(self, outdated: Iterable[Handling]) -> None:
        """Let members that have left the oldest batch form the next one. Behind newer ones they could starve."""
        batch = Batch(self.waiting[0].shard, outdated, self._new_id)
        batch.is_contended = True
        self.waiting.insert(1, batch)

    def close(self) -> Batch:
        """Return the oldest batch, which takes no more members from now on."""
        batch = self.waiting[0]
        batch.is_open, batch.contended_locks = False, self._contended_locks
        batch.is_contended |= self._orders_left > 0 and batch.buffer.has_checks
        return batch

    def commit(self) -> Flow[None]:
        """Commit the oldest batch. Without an `end_commit` in between, the next call repeats that."""
        batch = self.waiting[0]
        assert not batch.needs_order, "its members are in a serial order"
        try:
            yield from batch.advisory_lock.released_after(self._commit_in_turn(batch))
        except (CommandError, Conflict) as refusal:
            if batch.buffer.may_be_applied and (yield from batch.buffer.was_applied(batch.acknowledged)):
                return
            # One partition may refuse a step before another has made its checks.
            if batch.buffer.may_have_caused(refusal):
                yield from batch.buffer.check_reads()
            raise

    def _commit_in_turn(self, batch: Batch) -> Flow[None]:
        batch.buffer.writes = merged(batch.buffer.writes)
        if batch.contended_locks and not batch.advisory_lock.token:
            yield from batch.take_turn(on_all_locks=False)
        yield from batch.buffer.commit(self._new_id, batch.advisory_lock)

    def _learn_from(self, batch: Batch) -> None:
        """Note what the next batches have to expect. The contended locks shrink to those that each of them needs."""
        lock = batch.advisory_lock
        self._turns_left = _REMEMBERED_BATCHES if lock.has_met_others else self._turns_left - 1
        self._orders_left = _REMEMBERED_BATCHES if batch.second_runs else self._orders_left - 1
        needed, was_alone = lock.needed.keys(), not self._contended_locks
        self._contended_locks = (needed & self._contended_locks or set(needed)) if self._turns_left > 0 else frozenset()
        if was_alone and self._contended_locks:
            self._regroup()

    def _regroup(self) -> None:
        """Give the waiting batches the size for turns. There may be a dozen, and each would need its own turn."""
        earlier, self.waiting = self.waiting, []
        for batch in earlier:
            if batch.is_open:
                for member in batch.members:
                    self.add(member)
            else:
                self.waiting.append(batch)

    def end_commit(self, error: Exception | None) -> dict[Handling, BaseException | None]:
        """Return the transactions whose outcome is final, with their errors.

        If one member may have caused the error, both halves of the batch are tried next. So in the end it fails alone.
        Second runs are not part of them, because they depend on all members before them.
        """
        batch = self.waiting[0]
        if isinstance(error, Conflict) and not (batch.is_contended or batch.is_ordered):
            batch.is_contended = True
            return {}
        del self.waiting[0]
        self._learn_from(batch)
        if not (_may_be_of_one_member(error) and (batch.added_count > 1 or batch.second_runs)):
            return {run: error or run.error for run in batch.members + batch.second_runs}
        middle = len(batch.members) // 2
        halves = batch.members[:middle], batch.members[middle:]
        self.waiting[:0] = [Batch(batch.shard, half, self._new_id) for half in halves if half]
        return dict.fromkeys(batch.second_runs, DISCARDED)


def _may_be_of_one_member(error: Exception | None) -> bool:
    """Return whether an error is a refused step or a bug, and not the state of the store or of the client."""
    if isinstance(error, GimmalError):
        return isinstance(error, CommandError | Conflict) and not isinstance(error, DataLost)
    return error is not None
