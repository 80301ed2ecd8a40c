"""Commits the transactions that the jobs of one queue have left to their consumer, one batch at a time.

A job that has returned may have sent an email. So its commit is never given up because of the state of the store.

| a commit ends with | then |
|---|---|
| success | its jobs are completed |
| an unreachable partition | it is repeated until that answers, and the queue fetches no further jobs meanwhile |
| a first conflict | the jobs with outdated reads run again within the batch: `SecondRuns` |
| a refusal, a further conflict or a bug | each half is tried, until one job is left: `Batches.end_commit` |
| no room, for that one job | its commit is repeated each second, and the others go on |
| a stale lease or a closed client | the job is left to its queue |
| any other error | the job is settled as if it had raised that error |
"""

import asyncio
import contextvars
import logging
import time
from collections.abc import Callable
from typing import Final

from gimmal.client.calls.arguments import error_text
from gimmal.client.calls.commands import Commands
from gimmal.client.calls.flows import AsyncFlowRunner, Flow, QueueClient, with_role
from gimmal.client.deliveries import Message
from gimmal.client.queues.consumer_core import ConsumerCore, RetryBackoff, logger
from gimmal.client.queues.feed import UNSTARTED, receipt_in
from gimmal.client.transactions.advisory_locks import random_id
from gimmal.errors import ClientClosed, Conflict, StaleLease
from gimmal.worker.pool.batches import (
    DISCARDED,
    HAS_CHECKPOINT,
    NO_ROOM,
    SEQUENTIAL,
    UNREACHABLE,
    Batch,
    Batches,
    Handling,
    fits_batch,
)
from gimmal.worker.pool.second_runs import SecondRuns
from gimmal.worker.pool.turns import SharedFeed

_POLL_S: Final = 0.005
_REPEAT_AFTER_S: Final = 1.0
_LOCK_WAIT_S: Final = 15.0
"""How long a commit may wait for locks, besides its timeout. A repetition would start at the end of their line."""
_READER_S_MAX: Final = 1.0  # a slower handler would hold up its batch with a second run
_TURN_S: Final = 1.5  # if the reservation of a batch ended before its commit, all its second runs would be in vain
_STALL_S_MAX: Final = 0.5
_ALONE_S: Final = 10.0
"""If second runs are slow or find no thread, transactions that read commit by themselves for this long."""
_DISCARDED_MAX: Final = 10_000
"""How many jobs a consumer remembers whose second runs keep being discarded. They commit by themselves from then on.
Their deliveries alone would not tell, because each `Snooze` is one too."""


class Committer:
    """The uncommitted transactions of one consumer. The leases of their messages are renewed until they end.

    Commits run in the event loop in which this object was created. Other threads may use the public methods, except
    `start`. `wake` tells the consumer that its feed or `is_due` has changed.
    """

    def __init__(
        self, client: QueueClient[AsyncFlowRunner], core: ConsumerCore, feed: SharedFeed, wake: Callable[[], None]
    ) -> None:
        self._client = client
        self._core = core
        self._lock = core.lock
        self._feed = feed
        self._wake = wake
        self._loop, self._context = asyncio.get_running_loop(), contextvars.copy_context()
        self._batches = Batches(random_id)
        self._backoff = RetryBackoff(core.shards.name)
        self._alone_until = 0.0
        self._discarded: dict[str, None] = {}  # ids of jobs, the oldest first
        self._explained: set[str] = set()
        self._grows_until = 0.0
        self._commit_s = 0.0  # of the last batch, with its waits: how slow the store is
        self._task: asyncio.Task[None] | None = None

    @property
    def is_due(self) -> bool:
        """Whether to call `start`: a batch waits, and no commit is in progress."""
        return self._task is None and bool(self._batches.waiting)

    @property
    def is_idle(self) -> bool:
        """Whether all transactions have ended."""
        return self._task is None and not (self._batches.waiting or self._feed.without_room)

    def limit_reads(self, handling: Handling) -> None:
        """Tell a job by when it has to end to get a second run if it reads, or why it cannot join a batch then."""
        handling.reads_until = handling.started_at + _READER_S_MAX + self._commit_s
        if handling.started_at <= self._alone_until:
            handling.no_second_run = "it reads, and after conflicts such jobs were slow or found no free thread"
        elif handling.message._is_poison:
            handling.no_second_run = "it reads, and may have crashed its workers"
        elif self._discarded and handling.message.id in self._discarded:
            handling.no_second_run = "it reads, and has had conflicts in several batches"

    def explain_alone(self, reason: str) -> None:
        """Log why a job has committed by itself, once for each kind of reason."""
        if reason not in self._explained:
            self._explained.add(reason)
            level = logging.INFO if reason in (SEQUENTIAL, HAS_CHECKPOINT) else logging.WARNING  # these are chosen
            text = "a job of queue %r commits by itself, which is many times slower than in a batch: %s"
            logger.log(level, text, self._core.shards.name, reason)

    def add(self, handling: Handling) -> None:
        """Take the transaction of a job that has returned. The caller holds the lock."""
        self._batches.add(handling, alone=not fits_batch(handling.message, handling.steps))
        self._feed.awaits_commit = handling.holds_up_next
        self._feed.member_bytes = handling.steps.size_bytes
        self._feed.uncommitted_bytes += handling.steps.size_bytes

    def end_second_run(self, message: Message, run: Handling | None) -> None:
        """Give a second run to its batch, or else return its job to the queue. `run` is None if it was interrupted."""
        with self._lock:
            if not self._feed.end_second_run(receipt_in(message), run, time.monotonic()):
                self._fail(message, DISCARDED)
        self._wake()

    def start(self) -> None:
        """Start to commit the oldest batch."""
        self._task = self._loop.create_task(self._commit(), context=self._context)
        self._task.add_done_callback(self._on_task_ended)

    def _on_task_ended(self, task: "asyncio.Task[None]") -> None:
        """Go on with the next commit. After a bug outside the commit itself, pause first, because it may recur."""
        if task.cancelled() or task.exception() is None:
            self._continue()
        else:
            logger.error("consumer of queue %r: commit task failed", self._core.shards.name, exc_info=task.exception())
            self._loop.call_later(_REPEAT_AFTER_S, self._continue)

    def _continue(self) -> None:
        with self._lock:
            self._task = None
            self._feed.uncommitted_bytes = self._batches.size_bytes
            if not self._batches.waiting:  # a commit that waits for room holds up no job, because it may never fit
                self._feed.awaits_commit = False
        self._wake()

    # -- one batch --------------------------------------------------------------------------------------------

    async def _commit(self) -> None:
        await self._let_grow()
        with self._lock:
            batch = self._batches.close()
        while isinstance(error := await self._try_commit(batch), UNREACHABLE):
            self._feed.awaits_store = True
            await asyncio.sleep(self._backoff.next_pause_s("commit", error))
        self._backoff.reset()
        with self._lock:
            self._feed.awaits_store = False
            ended = self._batches.end_commit(error)
        for handling, its_error in ended.items():
            self._end(handling, its_error)

    async def _let_grow(self) -> None:
        """Give a backlog time to fill the next batch, because a small one costs nearly as much as a large one.

        Handlers that read need longer, because the locks of the last commit have stopped them.
        """
        feed, busy_at, count = self._feed, time.monotonic(), 0
        while (now := time.monotonic()) < self._grows_until and feed.has_backlog and self._batches.should_grow:
            if feed.running_count() or count != self._batches.waiting[0].added_count:
                busy_at, count = now, self._batches.waiting[0].added_count
            elif now > busy_at + feed.stall_s / 2:  # the backlog has ended, and the request waits for new jobs
                return
            await asyncio.sleep(_POLL_S)

    async def _try_commit(self, batch: Batch) -> Exception | None:
        """Return the error of one attempt, and note how slow the store has been."""
        began, batch.advisory_lock.attempt_s = time.monotonic(), self._commit_s
        try:
            if batch.needs_order:
                await self._order(batch)
            await self._run(self._batches.commit())
        except Exception as error:  # noqa: BLE001 - a bug fails the job that causes it, instead of being repeated
            return error
        finally:
            now = time.monotonic()
            self._commit_s = now - began
            has_readers = batch.buffer.has_checks and now > self._alone_until
            self._feed.stall_s = min(self._commit_s, _STALL_S_MAX) if has_readers else 0.0
            self._grows_until = now + (2 if has_readers else 1) * min(self._commit_s, _STALL_S_MAX)
        return None

    async def _run(self, flow: Flow[None]) -> None:
        await self._client.run(with_role(flow, is_worker=True), None, extra_s=_LOCK_WAIT_S)

    async def _order(self, batch: Batch) -> None:
        """Let the feed start the second runs of a batch, and wait for them. The rest follow in the next batch."""
        runs = SecondRuns(batch, Commands(self._core.shards.deliveries.partition_count, self._client.values))
        batch.advisory_lock.attempt_s += _TURN_S
        await self._run(runs.prepare())
        for member in runs.too_slow:
            self._fail(member.message, DISCARDED)
        runs.began_at = runs.idle_since = time.monotonic()
        self._feed.second_runs = runs
        self._wake()
        while True:
            with self._lock:
                if runs.is_over(time.monotonic()):
                    self._feed.second_runs = None
                    break
            await asyncio.sleep(_POLL_S)
        with self._lock:
            if runs.are_slow or (runs.outdated and not batch.second_runs):
                self._alone_until = time.monotonic() + _ALONE_S
                # Their deliveries do not count, because the batch was too slow through no fault of theirs.
                for member in runs.outdated:
                    self._feed.end_commit(receipt_in(member.message), UNSTARTED)
            elif runs.outdated:
                self._batches.carry_over(runs.outdated)

    # -- one job ----------------------------------------------------------------------------------------------

    def _end(self, handling: Handling, error: BaseException | None) -> None:
        message = handling.message
        if error is None:
            self._core.outcomes.completed(message, handling.started_at)
            self._forget(message)
        elif isinstance(error, NO_ROOM):
            self._wait_for_room(handling, error)
        elif isinstance(error, StaleLease | ClientClosed):
            self._core.outcomes.left(message, error)
            self._forget(message)
        else:
            self._fail(message, error)

    def _forget(self, message: Message) -> None:
        """End a delivery that needs no settlement."""
        self._core.renewals.end([receipt_in(message)])
        with self._lock:
            self._feed.end_commit(receipt_in(message), None)

    def _fail(self, message: Message, error: BaseException) -> None:
        """Settle a job as if its function had raised the error."""
        settlement, _ = self._core.end_handler(message, error, time.monotonic())
        with self._lock:
            self._feed.end_commit(receipt_in(message), settlement)
            if isinstance(error, Conflict) and message.attempts - message.retry_count > 1:
                self._discarded[message.id] = None
                if len(self._discarded) > _DISCARDED_MAX:
                    del self._discarded[next(iter(self._discarded))]

    def _wait_for_room(self, handling: Handling, error: Exception) -> None:
        """Repeat a commit later, and by itself. The others go on meanwhile, because they may fit."""

        def repeat() -> None:
            with self._lock:
                self._batches.add(handling, alone=True)
            self._wake()

        if (receipt := receipt_in(handling.message)) not in self._feed.without_room:
            self._feed.without_room.add(receipt)
            cause = f"has returned, and only its commit is repeated: {error_text(error)}"
            self._core.outcomes.log(logging.WARNING, handling.message, "waits for room in the store", cause)
        self._loop.call_later(_REPEAT_AFTER_S, repeat)
