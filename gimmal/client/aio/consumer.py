"""A consumer for asyncio. `gimmal.client.queues.consumer_core` decides; the tasks here wait, and call the handler.

A handler is a coroutine function, or a plain function, which runs in a thread so that it does not block the event loop.
"""

import asyncio
import contextvars
import inspect
import logging
import math
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

from gimmal.client.arguments import ProcessBound, check_outcome
from gimmal.client.deliveries import Message, Receipt
from gimmal.client.flows import AsyncFlowRunner, QueueClient
from gimmal.client.numbers import wait_limit_s
from gimmal.client.queues.consumer_core import ConsumerCore, ConsumerOptions, Handler, Settlement, receipt_in
from gimmal.client.queues.shards import QueueShards
from gimmal.errors import ClientClosed, GimmalError

logger = logging.getLogger("gimmal.client")

_CANCELLED_WITHIN_S: Final = 1.0
_T = TypeVar("_T")


class AsyncConsumer(ProcessBound):
    """Worker tasks on one queue. Made by `AsyncQueue.start_consumer`; ends with `stop`, or with its client."""

    def __init__(
        self, client: QueueClient[AsyncFlowRunner], shards: QueueShards, options: ConsumerOptions, handler: Handler
    ) -> None:
        self._client = client
        self._queue = shards.name
        self._core = ConsumerCore(shards, client.values, options)
        self._handler = handler
        self._concurrency = options.concurrency
        self._is_stopped = asyncio.Event()
        self._consumes: set[asyncio.Task[list[Message]]] = set()
        self._workers: list[asyncio.Task[None]] = []
        self._renewer: asyncio.Task[None] | None = None
        self._executor: ThreadPoolExecutor | None = None
        self._is_abandoned = False

    def __repr__(self) -> str:
        state = "stopped" if self._is_stopped.is_set() else "running"
        return f"<consumer of queue {self._queue!r}, {state}>"

    def start(self) -> None:
        """Start the tasks; `AsyncQueue.start_consumer` has done so."""
        self._client.consumers[self] = None
        loop = asyncio.get_running_loop()
        self._workers = [loop.create_task(self._work()) for _ in range(self._concurrency)]
        self._renewer = loop.create_task(self._renew_leases())
        for worker in self._workers:
            worker.add_done_callback(self._on_ended)

    async def stop(self, timeout: float | None = None) -> bool:
        """Stop taking messages. Running handlers finish, and their messages are settled; other messages are released.

        With a `timeout` this waits as `join` does, without one it does not. Returns whether the consumer has ended.
        """
        wait_s = 0.0 if timeout is None else wait_limit_s(timeout)
        self._is_stopped.set()
        for consume in self._consumes:
            consume.cancel()
        return await self.join(wait_s)

    async def join(self, timeout: float | None = None) -> bool:
        """Wait until the consumer has ended, for at most `timeout` seconds; return whether it has.

        If a handler calls this, it does not wait for itself.
        """
        wait_s = wait_limit_s(timeout)
        others = [worker for worker in self._workers if worker is not asyncio.current_task()]
        if others:
            await asyncio.wait(others, timeout=wait_s)
        return all(worker.done() for worker in self._workers)

    async def _abandon(self) -> None:
        """Cancel the handlers, and log which messages are given up."""
        self._core.log_abandoned()
        self._is_abandoned = True
        for worker in self._workers:
            if worker is not asyncio.current_task():
                worker.cancel()
        await self.join(_CANCELLED_WITHIN_S)

    def _on_ended(self, worker: "asyncio.Task[None]") -> None:
        if not worker.cancelled() and worker.exception() is not None:
            logger.error("consumer of queue %r: worker failed", self._queue, exc_info=worker.exception())
        if all(one.done() for one in self._workers):
            self._client.consumers.pop(self, None)
            if self._renewer is not None:
                self._renewer.cancel()
            if self._executor is not None:
                self._executor.shutdown(wait=False)

    # -- tasks ------------------------------------------------------------------------------------------------

    async def _work(self) -> None:
        try:
            while not self._is_stopped.is_set():
                message = await self._next()
                if message is not None and self._is_stopped.is_set():
                    await self._client.run(self._core.release(receipt_in(message)), None)
                elif message is not None:
                    await self._handle(message)
        except ClientClosed:
            pass

    async def _next(self) -> Message | None:
        """Return the next message; None after a failure and a pause, or when the consumer was stopped."""
        consume = asyncio.ensure_future(self._client.run(self._core.consume(), None, extra_s=math.inf))
        self._consumes.add(consume)
        try:
            messages = await consume
        except asyncio.CancelledError:
            if self._is_stopped.is_set() and not _is_cancelled():
                return None
            raise
        except ClientClosed:
            raise
        except Exception as error:  # noqa: BLE001 - a user's serializer may raise anything
            await self._pause(self._core.pause_after(error))
            return None
        finally:
            self._consumes.discard(consume)
        return self._core.consumed(messages)

    async def _pause(self, seconds: float) -> None:
        """Wait for so many seconds, or until the consumer is stopped."""
        try:
            async with asyncio.timeout(seconds):
                await self._is_stopped.wait()
        except TimeoutError:
            pass

    async def _handle(self, message: Message) -> None:
        receipt = receipt_in(message)
        self._core.renewals.begin(receipt, time.monotonic())
        error: BaseException | None = None
        try:
            await self._call_handler(self._core.handler_argument(message))
        except BaseException as raised:
            if _is_cancelled():
                self._core.renewals.end(receipt)
                await self._client.run(self._core.release(receipt), None)
                raise
            error = raised
        await self._settle(receipt, error)
        if _is_cancelled():
            raise asyncio.CancelledError

    async def _call_handler(self, argument: Any) -> None:
        if inspect.iscoroutinefunction(self._handler):
            check_outcome(await self._handler(argument))
            return
        if self._executor is None:
            self._executor = ThreadPoolExecutor(self._concurrency, thread_name_prefix="gimmal-handler")
        context = contextvars.copy_context()
        loop = asyncio.get_running_loop()
        thread = loop.run_in_executor(self._executor, context.run, _outcome, self._handler, argument)
        outcome, error = await self._result_of(thread)
        if error is not None:
            raise error
        check_outcome(await outcome if inspect.isawaitable(outcome) else outcome)

    async def _result_of(self, thread: "asyncio.Future[_T]") -> _T:
        """Return the result of a thread, also if this task is cancelled because the event loop ends.

        A thread cannot be cancelled, and the process waits for it: its message must not go to another consumer.
        """
        while True:
            try:
                return await asyncio.shield(thread)
            except asyncio.CancelledError:
                if self._is_abandoned:
                    raise

    async def _settle(self, receipt: Receipt, error: BaseException | None) -> None:
        settlement = Settlement(self._core, receipt, error)
        while settlement.is_due:
            try:
                await self._client.run(settlement.next_attempt(is_stopped=self._is_stopped.is_set()), None)
            except GimmalError as failure:
                await asyncio.sleep(settlement.pause_after(failure, time.monotonic()))

    async def _renew_leases(self) -> None:
        while True:
            try:
                await self._renew_due_leases()
            except ClientClosed:
                return
            except asyncio.CancelledError:
                if all(worker.done() for worker in self._workers):  # else handlers still run in threads
                    raise

    async def _renew_due_leases(self) -> None:
        renewals = self._core.renewals
        await asyncio.sleep(renewals.pause_s(time.monotonic()))
        due = renewals.take_due(time.monotonic())
        if not due:
            return
        try:
            failed = await self._client.run(self._core.renew(due), renewals.timeout_s)
        except ClientClosed:
            raise
        except GimmalError as error:
            failed = dict.fromkeys(due, error)
        renewals.on_renewed(due, failed, time.monotonic())


def _outcome(handler: Handler, argument: Any) -> tuple[Any, BaseException | None]:
    """Return the result of a handler, or its error: a SystemExit must not end the thread or the event loop."""
    try:
        return handler(argument), None
    except BaseException as error:  # noqa: BLE001 - `_call_handler` raises it again
        return None, error


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def stop_all(consumers: Sequence[AsyncConsumer], timeout: float) -> bool:
    """Stop consumers, wait up to `timeout` seconds for their handlers, and return whether all have ended.

    Handlers that have not ended are cancelled, and their messages released.
    """
    for consumer in consumers:
        await consumer.stop()
    give_up_at = time.monotonic() + timeout
    have_ended = True
    for consumer in consumers:
        left_s = max(0.0, give_up_at - time.monotonic())
        if not await consumer.join(left_s if left_s < math.inf else None):
            have_ended = False
            await consumer._abandon()
    return have_ended
