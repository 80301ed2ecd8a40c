"""Consumes for frameworks that take a message in one call and settle it in another, in any thread.

`Prefetcher` receives messages in the order of their queue. `Leases` renews their leases until they are settled. Each
has one thread, whatever the number of messages. Both retry while the cluster is unavailable.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from gimmal import Message, Queue
from gimmal.errors import ClientClosed, GimmalError, OperationTimeout, Unavailable

logger = logging.getLogger(__name__)

LEASE_S: Final = 600.0
"""The default lease. It can be long, because nodes detect a failed worker by its connections."""
TRANSIENT_ERRORS: Final = (Unavailable, OperationTimeout)
_BUFFER_MAX: Final = 100
_CONSUME_TIMEOUT_S: Final = 1.0
_RETRY_AFTER_S: Final = 1.0


class Delivery:
    """A message that this process holds. Only the first call that settles it counts, and none raises an error."""

    def __init__(self, queue: Queue, message: Message, on_settled: Callable[["Delivery"], None]) -> None:
        self.message = message
        self.is_held = True
        self._queue = queue
        self._on_settled = on_settled
        self._renewed_at = time.monotonic()
        self._is_settled = False
        self._failed_settlement: Callable[[Message], None] | None = None

    def ack(self) -> None:
        """Acknowledge the message."""
        self._settle(self._queue.ack)

    def reject(self, reason: str) -> None:
        """Make the message a dead letter."""
        self._settle(partial(self._queue.nack, requeue=False, reason=reason))

    def release(self) -> None:
        """Requeue the message."""
        self._settle(self._queue.release)

    def maintain(self, lease_s: float) -> None:
        """Retry a settlement that has failed, or renew the lease if a third of it has passed."""
        now = time.monotonic()
        if self._failed_settlement is not None:
            self.is_held = not self._send(self._failed_settlement)
        elif now >= self._renewed_at + lease_s / 3 and self._send(partial(self._queue.extend, lease=lease_s)):
            self._renewed_at = now

    def _settle(self, settlement: Callable[[Message], None]) -> None:
        if self._is_settled:
            return
        self._is_settled = True
        try:
            self.is_held = not self._send(settlement)
        finally:
            if self.is_held:
                self._failed_settlement = settlement
            self._on_settled(self)

    def _send(self, operation: Callable[[Message], None]) -> bool:
        """Apply an operation to the message; return False if it has to be retried."""
        try:
            operation(self.message)
        except TRANSIENT_ERRORS:
            return False
        except GimmalError as error:
            if self.is_held:
                logger.warning("queue %r: lease of message %s lost: %s", self._queue.name, self.message.id, error)
            self.is_held = False
        return True


class Leases:
    """Maintains deliveries from queues with a lease of `lease_s`. Its thread runs only while there are some."""

    def __init__(self, lease_s: float) -> None:
        self._lease_s = lease_s
        self._lock = threading.Lock()
        self._deliveries: list[Delivery] = []

    def hold(self, queue: Queue, message: Message, on_settled: Callable[[Delivery], None] = lambda _: None) -> Delivery:
        """Return the delivery of a message that was just consumed."""
        delivery = Delivery(queue, message, on_settled)
        with self._lock:
            if not self._deliveries:
                threading.Thread(target=self._run, name="gimmal-leases", daemon=True).start()
            self._deliveries.append(delivery)
        return delivery

    def _run(self) -> None:
        while deliveries := self._held_after_pause():
            for delivery in deliveries:
                if delivery.is_held:
                    delivery.maintain(self._lease_s)

    def _held_after_pause(self) -> list[Delivery]:
        time.sleep(min(_RETRY_AFTER_S, self._lease_s / 10))
        with self._lock:
            self._deliveries = [delivery for delivery in self._deliveries if delivery.is_held]
            return self._deliveries.copy()


class Prefetcher:
    """Consumes until `limit` messages are unsettled (0: no limit), or until 100 wait for `take`.

    Its thread calls `on_ready` when `take` has a new result.
    """

    def __init__(self, queue: Queue, leases: Leases, limit: int, on_ready: Callable[[], None] = lambda: None) -> None:
        self._queue = queue
        self._leases = leases
        self._limit = limit
        self._on_ready = on_ready
        self._changed = threading.Condition()
        self._buffer: deque[Delivery] = deque()
        self._unsettled: set[Delivery] = set()
        self._is_stopped = False
        self._error: ClientClosed | None = None
        threading.Thread(target=self._run, name=f"gimmal-prefetch-{queue.name}", daemon=True).start()

    def take(self, timeout_s: float = 0.0) -> Delivery | None:
        """Return the next delivery, or None after the timeout. Raises ClientClosed if the client was closed."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._buffer or self._error, timeout_s):
                return None
            if self._error is not None:
                raise self._error
            self._changed.notify_all()
            return self._buffer.popleft()

    def set_limit(self, limit: int) -> None:
        """Change the number of messages that can be unsettled."""
        with self._changed:
            self._limit = limit
            self._changed.notify_all()

    def stop(self) -> None:
        """Stop consuming, and requeue the messages that were not taken. The others can still be settled."""
        with self._changed:
            self._is_stopped = True
            untaken, self._buffer = self._buffer, deque()
            self._changed.notify_all()
        for delivery in untaken:
            delivery.release()

    def _run(self) -> None:
        while count := self._wait_for_room():
            try:
                messages = self._consume(count)
            except ClientClosed as error:
                self._error = error
                self._on_ready()
                break
            with self._changed:
                deliveries = [self._leases.hold(self._queue, message, self._on_settled) for message in messages]
                self._unsettled.update(deliveries)
                self._buffer.extend(deliveries)
                self._changed.notify_all()
            if deliveries:
                self._on_ready()
        self.stop()  # the last request may have returned messages after the first call

    def _consume(self, count: int) -> list[Message]:
        is_logged = False
        while not self._is_stopped:
            try:
                return self._queue.consume_many(count, timeout=_CONSUME_TIMEOUT_S)
            except ClientClosed:
                raise
            except GimmalError as error:
                with self._changed:
                    if not self._changed.wait_for(lambda: self._is_stopped, _RETRY_AFTER_S) and not is_logged:
                        logger.warning("consumer of queue %r: consume failed, retrying: %s", self._queue.name, error)
                        is_logged = True
        return []

    def _wait_for_room(self) -> int:
        """Return the number of messages to consume next; 0 after `stop`."""
        with self._changed:
            while not self._is_stopped:
                room = _BUFFER_MAX - len(self._buffer)
                if self._limit:
                    room = min(room, self._limit - len(self._unsettled))
                if room > 0:
                    return room
                self._changed.wait()
        return 0

    def _on_settled(self, delivery: Delivery) -> None:
        with self._changed:
            self._unsettled.discard(delivery)
            self._changed.notify_all()
