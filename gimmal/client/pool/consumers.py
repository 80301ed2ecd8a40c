"""The consumers of a pool: one kind runs coroutines in tasks, the other plain functions in the pool's threads.

Both fetch, settle, renew and commit in tasks of an event loop, so a queue costs no thread. All consumers of a pool
share one lock, under which any thread may change any feed. A thread takes its next message without the event loop,
which only wakes up for a request.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from gimmal.client.aio.consumer import AsyncConsumer
from gimmal.client.aio.queue import AsyncQueue
from gimmal.client.arguments import error_text
from gimmal.client.commands import Commands
from gimmal.client.deliveries import Message, Receipt
from gimmal.client.flows import Flow, with_role
from gimmal.client.pool.turns import UNCOMMITTED, SharedFeed, Turns
from gimmal.client.queues.consumer_core import ConsumerOptions, Handler
from gimmal.client.queues.feed import ACK, UNSTARTED, receipt_in
from gimmal.client.queues.settle import Settlement
from gimmal.client.queues.watchdog import Attempt
from gimmal.client.transactions.advisory_locks import random_id
from gimmal.client.transactions.batches import DISCARDED, NO_ROOM, UNREACHABLE, Batch, Batches, Handling, fits_batch
from gimmal.client.transactions.second_runs import SecondRuns
from gimmal.errors import ClientClosed, GimmalError, Overloaded, StaleLease

_POLL_S: Final = 0.005
_ROOM_EVERY_S: Final = 1.0
_LOCK_WAIT_S: Final = 15.0
"""How long a batch may wait for locks, besides its timeout. If it gave up, all its handlers would run again."""
_READER_S_MAX: Final = 1.0  # a slower handler would hold up its batch with a second run
_TURN_S: Final = 1.5  # if the reservation of a batch ended before its commit, all its second runs would be in vain
_STALL_S_MAX: Final = 0.5
_ALONE_S: Final = 10.0
"""If second runs are slow or find no thread, transactions that read commit by themselves for this long."""


class Shared(NamedTuple):
    """What the consumers of one pool have in common. `has_work` is a condition of `lock`, for the free threads."""

    turns: Turns
    lock: "threading.RLock"
    has_work: threading.Condition
    completed_level: int


class PooledConsumer(AsyncConsumer):
    """A consumer whose handler is a coroutine function. The pool checks its watchdog."""

    def __init__(self, shared: Shared, queue: AsyncQueue, options: ConsumerOptions, handler: Handler) -> None:
        shards = queue._shards
        super().__init__(queue._client._replace(values=queue._values), shards, options, handler)
        self._feed: SharedFeed = SharedFeed(
            shared.turns, options.concurrency, options.prefetch, self._wake, lambda: shards.settings.rate > 0
        )
        self._core.feed, self._core.lock = self._feed, shared.lock
        self._core.gives_up_when_stopped = False  # the worker decides for how long it waits
        self._shared = shared
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()
        self._is_waking = False  # another thread has asked the event loop to call `_wake`
        self._request_scope: asyncio.Timeout | None = None  # set while the open request can be cancelled
        self._handlings: dict[Receipt, Handling] = {}
        self._batches = Batches(random_id)
        self._alone_until = 0.0
        self._grows_until = 0.0
        self._commit_s = 0.0  # of the last batch, with its waits: how slow the store is
        self._committer: asyncio.Task[None] | None = None

    def _wake(self) -> None:
        """Wake the tasks that have something to do. Any thread may call this."""
        with self._shared.lock:
            needs_loop = self._on_changed()
        if needs_loop:
            self._wake_loop()

    def _on_changed(self) -> bool:
        """React to a change of the feed, with the lock. Return whether the caller has to call `_wake_loop`."""
        if threading.get_ident() == self._loop_thread:
            self._wake_tasks()
        elif not self._is_waking and self._needs_loop():
            self._is_waking = True
            return True
        return False

    def _wake_loop(self) -> None:
        """Avoid holding the lock here: the system call lets other threads run, and they would form a lock convoy."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._wake)

    def _needs_loop(self) -> bool:
        """Other threads change the feed of coroutines only for a poison message or a stop."""
        return True

    def _wake_tasks(self) -> None:
        self._is_waking = False
        super()._wake()
        if self._feed.is_stopped:
            self._stop()
        if self._request_scope is not None and self._feed.should_cancel:
            self._request_scope.reschedule(0)
            self._request_scope = None
        if self._batches.waiting and self._committer is None:
            self._committer = self._loop.create_task(self._commit(), context=self._context)
            self._committer.add_done_callback(self._on_commit_ended)

    async def _consume(self, flow: Flow[list[Message]]) -> list[Message]:
        try:
            async with asyncio.timeout(None) as self._request_scope:
                return await super()._consume(flow)
        except TimeoutError:
            return []
        finally:
            self._request_scope = None

    # -- handlers ---------------------------------------------------------------------------------------------

    def _pauses_before(self, message: Message) -> Iterator[float]:
        """Yield the seconds to sleep until a poison message is alone, or the consumer has stopped."""
        while not self._feed.is_stopped:
            with self._shared.lock:
                if self._shared.turns.may_start(message, time.monotonic()):
                    return
            yield _POLL_S

    def _begin(self, attempt: Attempt) -> Handling:
        message, receipt = attempt.message, receipt_in(attempt.message)
        handling = self._handlings[receipt] = Handling(
            message,
            attempt.started_at,
            is_sequential=self._concurrency == 1,
            is_stopping=lambda: self._feed.is_stopped,
            suspend_time_limit=partial(self._watchdog.end, attempt),
            restart_time_limit=partial(self._watchdog.restart, attempt),
            view=self._feed.second_views.get(receipt),
        )
        attempt.is_tentative = handling.view is not None
        if attempt.started_at > self._alone_until and not message._is_poison:
            handling.reads_until = attempt.started_at + _READER_S_MAX + self._commit_s
        return handling

    async def _handle(self, message: Message, worker: "asyncio.Task[None] | None") -> None:
        try:
            for pause_s in self._pauses_before(message) if message._is_poison else ():
                await asyncio.sleep(pause_s)
        except asyncio.CancelledError:
            self._end(message, UNSTARTED)
            raise
        if self._feed.is_stopped:
            self._end(message, UNSTARTED)
        else:
            await super()._handle(message, worker)

    async def _call_handler(self, attempt: Attempt) -> None:
        with self._begin(attempt) as handling:
            await self._handler(handling)

    def _end(self, message: Message, settlement: Settlement) -> None:
        """If the handler has returned and left a transaction, commit that in place of the ack."""
        handling = self._handlings.pop(receipt_in(message), None)
        returned = handling if settlement is ACK else None
        if receipt_in(message) in self._feed.second_views:
            self._end_second_run(message, returned)
            return
        if returned and not returned.buffer:
            self._log_completed(returned)
        with self._shared.lock:
            if returned and returned.buffer:
                self._batches.add(returned, alone=not fits_batch(message, returned.buffer))
                self._feed.awaits_commit = returned.holds_up_next
                settlement = UNCOMMITTED
            self._feed.end(message, settlement, time.monotonic())
            needs_loop = self._on_changed()
        if needs_loop:
            self._wake_loop()

    def _end_second_run(self, message: Message, run: Handling | None) -> None:
        with self._shared.lock:
            if not self._feed.end_second_run(receipt_in(message), run, time.monotonic()):
                self._feed.end_commit(receipt_in(message), self._core.settlement_for(message, DISCARDED))
        self._wake()

    def _log_completed(self, handling: Handling) -> None:
        took = f"took {time.monotonic() - handling.started_at:.3f} s"
        self._core.outcomes.log(self._shared.completed_level, handling.message, "completed", took)

    # -- commits ----------------------------------------------------------------------------------------------

    async def _commit(self) -> None:
        """Commit the oldest batch. The leases of its messages are renewed until then."""
        # The locks of a commit stop the handlers that read. So a backlog then needs time to fill the next batch.
        while time.monotonic() < self._grows_until and self._feed.has_backlog and self._batches.should_grow:
            await asyncio.sleep(_POLL_S)
        error: GimmalError | None = None
        began = time.monotonic()
        with self._shared.lock:
            batch = self._batches.close()
        try:
            if batch.needs_order:
                await self._order(batch)
            await self._run_flow(self._batches.commit())
        except GimmalError as raised:
            error = raised
        now = time.monotonic()
        self._commit_s = now - began
        has_readers = batch.buffer.has_checks and now > self._alone_until
        self._feed.stall_s = min(self._commit_s, _STALL_S_MAX) if has_readers else 0.0
        self._grows_until = now + 2 * self._feed.stall_s
        if isinstance(error, UNREACHABLE) and await self._should_repeat(batch, error):
            await asyncio.sleep(self._core.backoff.next_pause_s("commit", error))
            return
        with self._shared.lock:
            ended = self._batches.end_commit(error)
        pauses_s = [self._end_commit(handling, its_error) for handling, its_error in ended.items()]
        if any(pauses_s) and not self._feed.is_stopped:
            self._wake()
            await asyncio.sleep(max(pauses_s))

    async def _run_flow(self, flow: Flow[None]) -> None:
        await self._client.run(with_role(flow, is_worker=True), None, extra_s=_LOCK_WAIT_S)

    async def _order(self, batch: Batch) -> None:
        """Let the feed start the second runs of a batch, and wait for them. The rest follow in the next batch."""
        runs = SecondRuns(batch, Commands(self._core.shards.deliveries.partition_count, self._client.values))
        batch.advisory_lock.attempt_s = _TURN_S + self._commit_s
        await self._run_flow(runs.prepare())
        runs.began_at = runs.idle_since = time.monotonic()
        self._feed.second_runs = runs
        self._wake()
        while True:
            with self._shared.lock:
                if runs.is_over(time.monotonic()):
                    self._feed.second_runs = None
                    break
            await asyncio.sleep(_POLL_S)
        with self._shared.lock:
            if runs.are_slow or (runs.outdated and not batch.second_runs):
                self._alone_until = time.monotonic() + _ALONE_S
                # Their deliveries do not count. Otherwise they would go on committing alone, and occupy the threads
                # that later second runs need, whose members would then do the same.
                for member in runs.outdated:
                    self._feed.end_commit(receipt_in(member.message), UNSTARTED)
            elif runs.outdated:
                self._batches.carry_over(runs.outdated)

    async def _should_repeat(self, batch: Batch, error: GimmalError) -> bool:
        """Return whether to wait for the store. A batch gives up only if it may hold up jobs that could commit.

        It holds up none during a backup, when no more jobs start, and while the queue's one partition is down. That
        partition has to be up both before and after a failed commit, because an outage may just have ended.
        """
        if isinstance(error, Overloaded) or self._feed.is_stopped:
            return True
        if not self._core.shards.has_one_shard:
            return False
        if batch.partitions <= {self._core.shards.partition(batch.shard)} and not batch.buffer.has_messages:
            return True
        was_up_before, batch.was_shard_up = batch.was_shard_up, await self._is_shard_up(batch)
        return not (was_up_before and batch.was_shard_up)

    async def _is_shard_up(self, batch: Batch) -> bool:
        """Return whether the shard of a batch answers a write. Renewing its leases is one that does no harm."""
        try:
            failed = await self._client.run(self._core.renew(batch.buffer.acks), None)
        except GimmalError:
            return False
        return not any(isinstance(error, UNREACHABLE) for error in failed.values())

    def _wait_for_room(self, handling: Handling, error: GimmalError) -> None:
        """Repeat a commit later, and by itself. The others go on meanwhile, because they may fit."""

        def repeat() -> None:
            with self._shared.lock:
                self._batches.add(handling, alone=True)
            self._wake()

        if (receipt := receipt_in(handling.message)) not in self._feed.without_room:
            self._feed.without_room.add(receipt)
            cause = f"has returned, and only its commit is repeated: {error_text(error)}"
            self._core.outcomes.log(logging.WARNING, handling.message, "waits for room in the store", cause)
        self._loop.call_later(_ROOM_EVERY_S, repeat)

    def _end_commit(self, handling: Handling, error: BaseException | None) -> float:
        """Treat a final error as if the handler had raised it. Return the seconds to pause before the next commit."""
        if isinstance(error, NO_ROOM):
            self._wait_for_room(handling, error)
            return 0.0
        receipt, settlement, pause_s = receipt_in(handling.message), None, 0.0
        if error is None:
            self._log_completed(handling)
        elif isinstance(error, StaleLease | ClientClosed):
            self._core.outcomes.left(handling.message, error)
        else:
            settlement, pause_s = self._core.end_handler(handling.message, error, time.monotonic())
        if settlement is None:
            self._core.renewals.end([receipt])
        with self._shared.lock:
            self._feed.end_commit(receipt, settlement)
        return pause_s

    def _on_commit_ended(self, _: object) -> None:
        self._committer = None
        with self._shared.lock:
            if not self._batches.waiting:  # a commit that waits for room holds up no job, because it may never fit
                self._feed.awaits_commit = False
        self._wake()


class ThreadedConsumer(PooledConsumer):
    """A consumer whose handler is a plain function. It has no worker tasks: the pool's threads call `_run`."""

    def _new_workers(self) -> "set[asyncio.Task[None]]":
        return set()

    def _on_changed(self) -> bool:
        turns = self._shared.turns
        turns.on_changed(self._feed)
        if turns.has_work:
            self._shared.has_work.notify()
        return super()._on_changed()

    def _needs_loop(self) -> bool:
        """While a request or a commit is in progress, most handlers that end give the tasks nothing new to do."""
        feed = self._feed
        if feed.is_stopped or feed.should_cancel or (self._batches.waiting and self._committer is None):
            return True
        return feed.wanted() is not None or feed.next_deadline() < self._settles_at

    def _run(self, message: Message) -> None:
        for pause_s in self._pauses_before(message) if message._is_poison else ():
            time.sleep(pause_s)
        if self._feed.is_stopped:
            self._end(message, UNSTARTED)
            return
        error: BaseException | None = None
        attempt = self._watchdog.begin(message)
        try:
            with self._begin(attempt) as handling:
                self._handler(handling)
        except BaseException as raised:  # noqa: BLE001 - whatever a handler raises is the failure of its message
            error = raised
        if not self._watchdog.end(attempt):
            attempt.has_returned = True
            return
        settlement, pause_s = self._core.end_handler(message, error, time.monotonic())
        if pause_s:
            time.sleep(pause_s)
        self._end(message, settlement)

    def _interrupt_soon(self, attempt: Attempt) -> None:
        """Fail an attempt at its time limit. A thread cannot be stopped, so the pool lacks it until it returns."""
        self._end(attempt.message, self._watchdog.nack)

    async def _abandon(self) -> None:
        self._core.log_abandoned()
