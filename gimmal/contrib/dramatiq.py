"""A broker and a result backend for dramatiq. Delayed messages wait in the cluster, so there are no delay queues."""

import math
import time
from collections.abc import Iterable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

import dramatiq
from dramatiq.results import Missing, ResultBackend, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT

import gimmal
from gimmal.client.core.workers import become_worker
from gimmal.contrib.outages import result_pauses
from gimmal.contrib.prefetch import FULL_ERRORS, LEASE_S, TRANSIENT_ERRORS, Delivery, Prefetcher
from gimmal.errors import GimmalError, QueueNotFound

_JOIN_POLL_S: Final = 0.1

_processed: Final[ContextVar[Delivery | None]] = ContextVar("processed", default=None)
"""The delivery whose actor has ended, while middleware enqueues its retry, its callback or its next step."""


class GimmalBroker(dramatiq.Broker):
    """A dramatiq broker. Each dramatiq queue is the gimmal queue `NAMESPACE:QUEUE`.

    `queue_settings` are passed to `Client.queue` for each of them.
    """

    def __init__(
        self,
        url: str,
        *,
        middleware: list[dramatiq.Middleware] | None = None,
        namespace: str = "dramatiq",
        queue_settings: dict[str, Any] | None = None,
    ) -> None:
        self._url = url
        self._namespace = namespace
        self._queue_settings: dict[str, Any] = {"lease": LEASE_S, **(queue_settings or {})}
        super().__init__(middleware=middleware)

    def declare_queue(self, queue_name: str) -> None:
        """Register a queue. This sends nothing, so actors can be imported without a cluster."""
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = None
            self.emit_after("declare_queue", queue_name)

    def enqueue(self, message: dramatiq.Message[Any], *, delay: int | None = None) -> dramatiq.Message[Any]:
        """Add a message, to be delivered after `delay` milliseconds. Its option `broker_priority` can be 0 to 9."""
        self.emit_before("enqueue", message, delay)
        delay_s, priority = max(delay or 0, 0) / 1000, message.options.get("broker_priority") or 0
        cause = _processed.get()  # after an error here, a worker would only log it, and acknowledge that message
        try:
            self._queue(message.queue_name).produce(message.encode(), delay=delay_s, priority=priority)
        except TRANSIENT_ERRORS as error:
            if cause is not None:
                cause.release()
            raise dramatiq.ConnectionFailed(str(error)) from error
        except GimmalError as error:
            if cause is not None and isinstance(error, FULL_ERRORS):
                cause.postpone(error)
            elif cause is not None:
                cause.reject(f"cannot enqueue the retry, callback or next step: {error!r}")
            raise
        self.emit_after("enqueue", message, delay)
        return message

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Call a hook of all middleware. A thread that processes messages may use the headroom of a full node."""
        if signal == "process_message":
            become_worker()
        super().emit_before(signal, *args, **kwargs)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Call a hook of all middleware."""
        if signal != "process_message":
            super().emit_after(signal, *args, **kwargs)
            return
        token = _processed.set(getattr(args[0], "delivery", None))
        try:
            super().emit_after(signal, *args, **kwargs)
        finally:
            _processed.reset(token)

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30_000) -> dramatiq.Consumer:
        """Return a consumer that yields up to `prefetch` unsettled messages, and None after `timeout` milliseconds."""
        try:
            prefetcher = Prefetcher(self._queue(queue_name), self._queue_settings["lease"], prefetch)
        except TRANSIENT_ERRORS as error:
            raise dramatiq.ConnectionFailed(str(error)) from error
        return _Consumer(queue_name, prefetcher, timeout / 1000)

    def flush(self, queue_name: str) -> None:
        """Delete the waiting and delayed messages of a queue, and its dead letters."""
        with suppress(QueueNotFound):
            self._queue(queue_name).purge()
            self._queue(queue_name).purge_dead_letters()

    def flush_all(self) -> None:
        """Flush all declared queues."""
        for queue_name in self.get_declared_queues():
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Wait until all messages of a queue are settled. Raises QueueJoinTimeout after `timeout` milliseconds."""
        give_up_at = math.inf if timeout is None else time.monotonic() + timeout / 1000
        with suppress(QueueNotFound):
            while any(map(self._queue(queue_name).stats().get, ("pending", "delayed", "in_progress"))):
                if time.monotonic() >= give_up_at:
                    raise dramatiq.QueueJoinTimeout(queue_name)
                time.sleep(_JOIN_POLL_S)

    def _queue(self, queue_name: str) -> gimmal.Queue:
        return gimmal.shared(self._url).queue(f"{self._namespace}:{queue_name}", **self._queue_settings)


class _Proxy(dramatiq.MessageProxy):
    """Carries its delivery, because a worker may settle it through a later consumer."""

    def __init__(self, delivery: Delivery, queue_name: str) -> None:
        super().__init__(dramatiq.Message.decode(delivery.message.payload).copy(queue_name=queue_name))
        if not isinstance(self.actor_name, str):
            raise TypeError("the name of the actor is not a string")
        self.delivery = delivery


class _Consumer(dramatiq.Consumer):
    def __init__(self, queue_name: str, prefetcher: Prefetcher, timeout_s: float) -> None:
        self._queue_name = queue_name
        self._prefetcher = prefetcher
        self._timeout_s = timeout_s

    def __next__(self) -> dramatiq.MessageProxy | None:
        if (delivery := self._prefetcher.take(self._timeout_s)) is None:
            return None
        try:
            return _Proxy(delivery, self._queue_name)
        except Exception as error:  # noqa: BLE001 - a user's encoder may raise anything
            delivery.reject(f"not a dramatiq message: {error!r}")
            return None

    def ack(self, message: dramatiq.MessageProxy) -> None:
        message.delivery.ack()

    def nack(self, message: dramatiq.MessageProxy) -> None:
        message.delivery.reject("failed by a middleware" if message._exception is None else repr(message._exception))

    def requeue(self, messages: Iterable[dramatiq.MessageProxy]) -> None:
        self._prefetcher.stop()  # a worker requeues only before it closes the consumer
        for message in messages:
            message.delivery.release()

    def close(self) -> None:
        self._prefetcher.stop()


class GimmalResultBackend(ResultBackend):
    """A dramatiq result backend. It stores results under keys that start with `NAMESPACE:`."""

    def __init__(
        self, url: str, *, namespace: str = "dramatiq-results", encoder: dramatiq.Encoder | None = None
    ) -> None:
        super().__init__(namespace=namespace, encoder=encoder)
        self._url = url

    def store_result(self, message: Any, result: Any, ttl: int) -> None:
        """Store a result for `ttl` milliseconds, retrying for 60 s while the cluster is unavailable.

        dramatiq would acknowledge a message even though its result could not be stored. To prevent that, the message is
        requeued if the cause is an outage or a full node, and fails on any other error.
        """
        try:
            super().store_result(message, result, ttl)
        except Exception as error:
            if isinstance(message, _Proxy) and isinstance(error, TRANSIENT_ERRORS):
                message.delivery.release()
            elif isinstance(message, _Proxy) and isinstance(error, FULL_ERRORS):
                message.delivery.postpone(error)
            elif isinstance(message, dramatiq.MessageProxy):
                message.stuff_exception(error)
                message.fail()
            raise

    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        """Return a result. With `block`, wait for it for `timeout` milliseconds, and then raise ResultTimeout."""
        if not block:
            return super().get_result(message)
        key = f"{self.namespace}:{self.build_message_key(message)}"
        wait_s = max(0, DEFAULT_TIMEOUT if timeout is None else timeout) / 1000
        change = next(gimmal.shared(self._url).watch(key, after=0, timeout=wait_s), None)
        if change is None:
            raise ResultTimeout(message)
        return self.unwrap_result(self.encoder.decode(change.value))

    def _get(self, message_key: str) -> Any:
        data = gimmal.shared(self._url).get(f"{self.namespace}:{message_key}")
        return Missing if data is None else self.encoder.decode(data)

    def _store(self, message_key: str, result: Any, ttl: int) -> None:
        key, data = f"{self.namespace}:{message_key}", self.encoder.encode(result)
        for pause_s in result_pauses():
            with suppress(*TRANSIENT_ERRORS):
                gimmal.shared(self._url).set(key, data, ttl=ttl / 1000)
                return
            time.sleep(pause_s)
        gimmal.shared(self._url).set(key, data, ttl=ttl / 1000)
