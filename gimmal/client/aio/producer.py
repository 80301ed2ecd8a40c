"""The background producer behind `AsyncQueue.submit`: one task for each queue sends its messages in batches.

The end of `asyncio.run` waits for these tasks, as the exit of a process waits for the messages of threads.
"""

import asyncio
import math
import os
from asyncio import Future
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import partial
from types import AsyncGeneratorType
from typing import Any, Final, cast

from gimmal.client.calls.flows import AsyncFlowRunner
from gimmal.client.calls.numbers import Duration
from gimmal.client.core.workers import is_worker
from gimmal.client.net.transport import check_timeout
from gimmal.client.queues.outbox import CLOSED, BatchOutcome, Outbox, Submitted
from gimmal.client.queues.produce import DeliveryOptions, EncodedMessage
from gimmal.client.queues.shards import QueueShards
from gimmal.errors import ClientClosed, OperationTimeout

_INTERRUPTED: Final = "submit: interrupted before the reply, by a signal handler or in a forked process"


class _Sender(asyncio.Task[None]):
    """The task of an outbox. A cancellation only makes it give up in an outage, after the timeout of one batch.

    Catching the cancellation would be too late: the client would have dropped the batch that is on its way.
    """

    def __init__(self, work: Coroutine[Any, Any, None], outbox: Outbox[Future[str]]) -> None:
        super().__init__(work, loop=asyncio.get_running_loop())
        self._outbox = outbox
        self._pid = os.getpid()

    def cancel(self, msg: Any = None) -> bool:
        if self._pid != os.getpid():  # the messages and the sockets are those of the parent
            return super().cancel(msg)
        if not self.done():
            self._outbox.may_give_up = True
        return False


async def _delay_end_of_loop(sender: "asyncio.Task[None]") -> AsyncGenerator[None, None]:
    """Make the loop wait for a task when it closes its generators, unless this one was run to its end before.

    `asyncio.run` waits only for the tasks that it has cancelled, and these may submit messages as they clean up.
    """
    try:
        yield
    except GeneratorExit:
        sender.cancel()
        await asyncio.wait([sender])


class AsyncProducer:
    """The submitted messages of one client. `timeout_s` is the default timeout of the client."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._has_results = asyncio.Event()
        self._outbox_by_queue: dict[bytes, Outbox[Future[str]]] = {}  # those with a task or an error
        self._task_by_queue: dict[bytes, asyncio.Task[None]] = {}
        self._is_closed = False

    async def submit(
        self,
        run: AsyncFlowRunner,
        shards: QueueShards,
        options: DeliveryOptions,
        message: EncodedMessage,
        timeout: Duration | None,
    ) -> Future[str]:
        """Add a message to the outbox of its queue, as soon as that has room."""
        timeout_s = self._timeout_s if timeout is None else check_timeout(timeout)
        name, loop = shards.queue_name.name, asyncio.get_running_loop()
        full = self._outbox_by_queue.get(name)
        if full is not None and not await self._wait_for(full.has_room, timeout_s):
            raise full.no_room(timeout_s)
        if self._is_closed:
            raise ClientClosed(CLOSED)
        outbox = self._outbox_by_queue.get(name) or self._outbox_by_queue.setdefault(name, Outbox(shards.name))
        future: Future[str] = loop.create_future()
        outbox.add(Submitted(shards, options, message, future, is_worker()))
        if name not in self._task_by_queue:
            self._task_by_queue[name] = _Sender(self._send(run, name, outbox), outbox)
            self._task_by_queue[name].add_done_callback(partial(self._on_ended, name, outbox))
        return future

    async def flush(self, shards: QueueShards, timeout: Duration | None) -> None:
        """Wait until the messages so far of a queue have their results, and raise the first error."""
        timeout_s = self._timeout_s if timeout is None else check_timeout(timeout)
        outbox = self._outbox_by_queue.get(shards.queue_name.name)
        if outbox is not None:
            goal, stored_count = outbox.added_count, outbox.stored_count
            while not await self._wait_for(lambda: outbox.done_count >= goal, timeout_s):
                if timeout is not None or outbox.stored_count == stored_count:
                    raise outbox.not_flushed(timeout_s)
                stored_count = outbox.stored_count
            outbox.raise_failure()

    async def close(self, limit_s: float) -> bool:
        """Accept no more messages, and wait for the results. Return False if there is an error that no flush raised."""
        self._is_closed = True
        outboxes = list(self._outbox_by_queue.values())
        for outbox in outboxes:
            outbox.may_give_up = limit_s == math.inf
        await self._wait_for(lambda: not any(outbox.open_count for outbox in outboxes), limit_s)
        for outbox in outboxes:
            outbox.log_abandoned()
        return all(outbox.is_clean for outbox in outboxes)

    async def _wait_for(self, is_met: Callable[[], bool], timeout_s: float) -> bool:
        if is_met():
            return True
        try:
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                while not is_met():
                    self._has_results.clear()
                    await self._has_results.wait()
        except TimeoutError:
            return False
        return True

    async def _send(self, run: AsyncFlowRunner, name: bytes, outbox: Outbox[Future[str]]) -> None:
        delay = _delay_end_of_loop(self._task_by_queue[name])
        await anext(delay)
        while outbox.open_count:
            try:
                self._end_batch(outbox, await run(outbox.start_batch(), None, extra_s=math.inf))
            except Exception as error:  # noqa: BLE001 - each future needs a result
                self._end_batch(outbox, error)
        del self._task_by_queue[name]
        outbox.keep_trying()  # an application may cancel all its tasks, and go on
        if outbox.is_clean:
            del self._outbox_by_queue[name]
        if not cast("AsyncGeneratorType[None, None]", delay).ag_running:  # else it waits for this task
            await anext(delay, None)

    def _on_ended(self, name: bytes, outbox: Outbox[Future[str]], task: "asyncio.Task[None]") -> None:
        """Fail the messages of a task that was interrupted, as by Ctrl-C. Else `close` would wait for them for ever."""
        if (task.cancelled() or task.exception() is not None) and self._task_by_queue.get(name) is task:
            del self._task_by_queue[name]
            outbox.batch_all()
            self._end_batch(outbox, OperationTimeout(_INTERRUPTED, maybe_applied=True))
            outbox.keep_trying()

    def _end_batch(self, outbox: Outbox[Future[str]], outcome: BatchOutcome) -> None:
        for future, result in outbox.results(outcome):
            if future.done():
                continue
            if isinstance(result, str):
                future.set_result(result)
            else:
                future.set_exception(result)
                future.exception()  # it is logged once for the batch, not again by asyncio for each future
        outbox.end_batch(outcome)
        self._has_results.set()
