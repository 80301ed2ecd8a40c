"""The consumers of a pool: one kind runs coroutines in tasks, the other plain functions in the pool's threads.

Both fetch, settle, renew and commit in tasks of an event loop, so a queue costs no thread. All consumers of a pool
share one lock, under which any thread may change any feed. A thread takes its next message without the event loop,
which only wakes up for a request.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Final, NamedTuple

from gimmal.client.aio.consumer import AsyncConsumer
from gimmal.client.aio.queue import AsyncQueue
from gimmal.client.arguments import check_outcome
from gimmal.client.deliveries import Message, Receipt
from gimmal.client.flows import Flow
from gimmal.client.pool.turns import UNCOMMITTED, SharedFeed, Turns
from gimmal.client.queues.consumer_core import ConsumerOptions, Handler
from gimmal.client.queues.feed import ACK, UNSTARTED, receipt_in
from gimmal.client.queues.settle import Settlement
from gimmal.client.queues.watchdog import Attempt
from gimmal.client.transactions.advisory_locks import random_id
from gimmal.client.transactions.batches import HANDLING, Batch, Batches, Handling
from gimmal.errors import ClientClosed, GimmalError, OperationTimeout, StaleLease, Unavailable

logger = logging.getLogger("gimmal.client")

_POLL_S: Final = 0.005
_LOCK_WAIT_S: Final = 15.0
"""How long a batch may wait for locks, besides its timeout. If it gave up, all its handlers would run again."""


class Shared(NamedTuple):
    """What the consumers of one pool have in common. `has_work` is a condition of `lock`, for the free threads."""

    turns: Turns
    lock: "threading.RLock"
    has_work: threading.Condition
    on_completed: Callable[[Message, float], object]


class _InContext:
    """Awaits a coroutine in another context than that of its task. A new task would cost a turn of the event loop."""

    def __init__(self, context: Context, coroutine: Coroutine[Any, Any, None]) -> None:
        self._context = context
        self._coroutine = coroutine

    def __await__(self) -> Any:
        return self

    def send(self, value: object = None) -> Any:
        return self._context.run(self._coroutine.send, value)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._context.run(self._coroutine.throw, *error)

    def __getattr__(self, name: str) -> Any:  # the watchdog follows `cr_await` to show the handler's stack
        return getattr(self._coroutine, name)


class PooledConsumer(AsyncConsumer):
    """A consumer whose handler is a coroutine function. The pool checks its watchdog."""

    def __init__(self, shared: Shared, queue: AsyncQueue, options: ConsumerOptions, handler: Handler) -> None:
        shards = queue._shards
        super().__init__(queue._client._replace(values=queue._values), shards, options, handler)
        self._feed: SharedFeed = SharedFeed(
            shared.turns, options.concurrency, options.prefetch, self._wake, lambda: shards.settings.rate > 0
        )
        self._core.feed, self._core.lock = self._feed, shared.lock
        self._shared = shared
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()
        self._is_waking = False  # another thread has asked the event loop to call `_wake`
        self._request_scope: asyncio.Timeout | None = None  # set while the open request can be cancelled
        self._handlings: dict[Receipt, Handling] = {}
        self._batches = Batches()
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

    def _context_for(self, message: Message) -> Context:
        context = copy_context()
        handling = self._handlings[receipt_in(message)] = Handling(message, time.monotonic())
        context.run(HANDLING.set, handling)
        return context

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
        check_outcome(await _InContext(self._context_for(attempt.message), self._handler(attempt.message)))

    def _end(self, message: Message, settlement: Settlement) -> None:
        """If the handler has returned and left a transaction, commit that in place of the ack."""
        handling = self._handlings.pop(receipt_in(message), None)
        if handling is not None:
            handling.has_ended = True
            if settlement is ACK and handling.buffer is None:
                self._report_completed(handling)
        with self._shared.lock:
            if handling is not None and settlement is ACK and handling.buffer is not None:
                self._batches.add(handling)
                settlement = UNCOMMITTED
            self._feed.end(message, settlement, time.monotonic())
            needs_loop = self._on_changed()
        if needs_loop:
            self._wake_loop()

    def _report_completed(self, handling: Handling) -> None:
        try:
            self._shared.on_completed(handling.message, time.monotonic() - handling.started_at)
        except Exception:
            logger.exception("consumer of queue %r: on_completed failed", self._queue)

    # -- commits ----------------------------------------------------------------------------------------------

    async def _commit(self) -> None:
        """Commit the oldest batch. The leases of its messages are renewed until then."""
        error: GimmalError | None = None
        with self._shared.lock:
            flow = self._batches.start_commit(random_id)
        try:
            await self._client.run(flow, None, extra_s=_LOCK_WAIT_S)
        except GimmalError as raised:
            error = raised
        if isinstance(error, Unavailable | OperationTimeout) and self._should_repeat(self._batches.waiting[0]):
            await asyncio.sleep(self._core.backoff.next_pause_s("commit", error))
            return
        with self._shared.lock:
            ended = self._batches.end_commit(error)
        pauses_s = [self._end_commit(handling, error) for handling in ended]
        if any(pauses_s) and not self._feed.is_stopped:
            self._wake()
            await asyncio.sleep(max(pauses_s))

    def _should_repeat(self, batch: Batch) -> bool:
        """Return whether a batch needs only the queue's one partition. Then it holds up nobody, like a plain ack."""
        is_local = batch.partitions <= {self._core.shards.partition(batch.shard)} and not batch.buffer.has_messages
        return is_local and self._core.shards.has_one_shard and not self._feed.is_stopped

    def _end_commit(self, handling: Handling, error: GimmalError | None) -> float:
        """Treat an error as if the handler had raised it. Return the seconds to pause before the next commit."""
        receipt, settlement, pause_s = receipt_in(handling.message), None, 0.0
        if error is None:
            self._report_completed(handling)
        elif isinstance(error, StaleLease | ClientClosed):
            logger.warning("consumer of queue %r: message %s: %s", self._queue, handling.message.id, error)
        else:
            settlement, pause_s = self._core.end_handler(handling.message, error, time.monotonic())
        if settlement is None:
            self._core.renewals.end([receipt])
        with self._shared.lock:
            self._feed.end_commit(receipt, settlement)
        return pause_s

    def _on_commit_ended(self, _: object) -> None:
        self._committer = None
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
            check_outcome(self._context_for(message).run(self._handler, message))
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
