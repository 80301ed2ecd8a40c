"""A consumer for threads. `gimmal.client.queues.consumer_core` decides; the threads here wait, and call the handler.

There is one thread for each worker, and one more that renews leases.
"""

import math
import os
import threading
import time
from collections.abc import Sequence

from gimmal.client.arguments import ProcessBound, check_outcome
from gimmal.client.deliveries import Message, Receipt
from gimmal.client.flows import CancelToken, FlowCancelled, FlowRunner, QueueClient
from gimmal.client.numbers import wait_limit_s
from gimmal.client.queues.consumer_core import ConsumerCore, ConsumerOptions, Handler, Settlement, receipt_in
from gimmal.client.queues.shards import QueueShards
from gimmal.errors import ClientClosed, GimmalError


class Consumer(ProcessBound):
    """Worker threads on one queue. Made by `Queue.start_consumer`; ends with `stop`, or with its client."""

    def __init__(
        self, client: QueueClient[FlowRunner], shards: QueueShards, options: ConsumerOptions, handler: Handler
    ) -> None:
        self._client = client
        self._pid = os.getpid()
        self._queue = shards.name
        self._core = ConsumerCore(shards, client.values, options)
        self._handler = handler
        self._cancel_tokens = [CancelToken() for _ in range(options.concurrency)]
        self._is_stopped = threading.Event()
        self._is_over = threading.Event()
        self._lock = threading.Lock()
        self._running_count = options.concurrency
        name = f"gimmal-consumer-{shards.name}"
        self._threads = [
            threading.Thread(target=self._work, args=(token,), name=f"{name}-{index}", daemon=True)
            for index, token in enumerate(self._cancel_tokens, 1)
        ]
        self._renewer = threading.Thread(target=self._renew_leases, name=f"{name}-leases", daemon=True)
        self._threads.append(self._renewer)

    def __repr__(self) -> str:
        state = "stopped" if self._is_stopped.is_set() else "running"
        return f"<consumer of queue {self._queue!r}, {state}>"

    def start(self) -> None:
        """Start the threads; `Queue.start_consumer` has done so."""
        self._client.consumers[self] = None
        try:
            for thread in self._threads:
                thread.start()
        except RuntimeError:  # the system has too many threads: stop those that have started
            self._threads = [thread for thread in self._threads if thread.ident is not None]
            self._client.consumers.pop(self, None)
            self.stop()
            raise

    def stop(self, timeout: float | None = None) -> bool:
        """Stop taking messages. Running handlers finish, and their messages are settled; other messages are released.

        With a `timeout` this waits as `join` does, without one it does not. Returns whether the consumer has ended.
        """
        wait_s = 0.0 if timeout is None else wait_limit_s(timeout)
        if self._pid == os.getpid():
            self._is_stopped.set()
            for token in self._cancel_tokens:
                token.stop()
        return self.join(wait_s)

    def join(self, timeout: float | None = None) -> bool:
        """Wait until the consumer has ended, for at most `timeout` seconds; return whether it has.

        If a handler calls this, it does not wait for itself.
        """
        wait_s = wait_limit_s(timeout)
        if self._pid != os.getpid():  # its threads are the parent's
            return True
        give_up_at = None if wait_s is None else time.monotonic() + wait_s
        current = threading.current_thread()
        skipped = (current, self._renewer) if current in self._threads else ()  # the renewer ends after all handlers
        for thread in self._threads:
            if thread not in skipped:
                thread.join(None if give_up_at is None else max(0.0, give_up_at - time.monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    def _abandon(self) -> None:
        """Log which messages the client gives up: it closes while their handlers run."""
        self._core.log_abandoned()

    # -- threads ----------------------------------------------------------------------------------------------

    def _work(self, token: CancelToken) -> None:
        try:
            while not self._is_stopped.is_set():
                message = self._next(token)
                if message is not None and self._is_stopped.is_set():
                    self._client.run(self._core.release(receipt_in(message)), None)
                elif message is not None:
                    self._handle(message)
        except (ClientClosed, FlowCancelled):
            pass
        finally:
            with self._lock:
                self._running_count -= 1
                is_last = not self._running_count
            if is_last:
                self._is_over.set()
                self._client.consumers.pop(self, None)

    def _next(self, token: CancelToken) -> Message | None:
        """Return the next message; None after a failure and a pause."""
        try:
            messages = self._client.run(self._core.consume(), None, extra_s=math.inf, cancel_token=token)
        except (ClientClosed, FlowCancelled):
            raise
        except Exception as error:  # noqa: BLE001 - a user's serializer may raise anything
            self._is_stopped.wait(self._core.pause_after(error))
            return None
        return self._core.consumed(messages)

    def _handle(self, message: Message) -> None:
        receipt = receipt_in(message)
        self._core.renewals.begin(receipt, time.monotonic())
        error: BaseException | None = None
        try:
            check_outcome(self._handler(self._core.handler_argument(message)))
        except BaseException as raised:  # noqa: BLE001 - whatever a handler raises is the failure of its message
            error = raised
        self._settle(receipt, error)

    def _settle(self, receipt: Receipt, error: BaseException | None) -> None:
        settlement = Settlement(self._core, receipt, error)
        while settlement.is_due:
            try:
                self._client.run(settlement.next_attempt(is_stopped=self._is_stopped.is_set()), None)
            except GimmalError as failure:
                time.sleep(settlement.pause_after(failure, time.monotonic()))

    def _renew_leases(self) -> None:
        renewals = self._core.renewals
        while not self._is_over.wait(renewals.pause_s(time.monotonic())):
            due = renewals.take_due(time.monotonic())
            if not due:
                continue
            try:
                failed = self._client.run(self._core.renew(due), renewals.timeout_s)
            except ClientClosed:
                return
            except GimmalError as error:
                failed = dict.fromkeys(due, error)
            renewals.on_renewed(due, failed, time.monotonic())


def stop_all(consumers: Sequence[Consumer], timeout: float) -> bool:
    """Stop consumers, wait up to `timeout` seconds for their handlers, and return whether all have ended."""
    for consumer in consumers:
        consumer.stop()
    give_up_at = time.monotonic() + timeout
    for consumer in consumers:
        left_s = max(0.0, give_up_at - time.monotonic())
        if not consumer.join(left_s if left_s < threading.TIMEOUT_MAX else None):
            consumer._abandon()
    return all(consumer.join(0.0) for consumer in consumers)
