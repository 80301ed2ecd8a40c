"""The kombu channel of the Celery broker: maps AMQP operations to gimmal's queues.

The publisher routes each message by the stored bindings.

A message is kombu's envelope as JSON. It stays in its queue until it is settled, so the channel restores nothing.
"""

import logging
import os
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import UTC, datetime
from itertools import count
from json import JSONDecoder
from typing import Any, Final, NamedTuple
from uuid import uuid4

from celery.signals import worker_process_shutdown
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils import json

from gimmal import Queue
from gimmal.client.core.workers import as_worker
from gimmal.contrib.celery import deduplication
from gimmal.contrib.celery.topology import Binding, Declaration, Topology
from gimmal.contrib.prefetch import Delivery, Prefetcher
from gimmal.errors import GimmalError, QueueNotFound

logger = logging.getLogger(__name__)

Envelope = dict[str, Any]

_AUTO_DELETE_AFTER_S: Final = 60.0
_DEDUP_ID: Final = "gimmal_dedup_id"

# kombu's `dumps` and `loads` build these again for each message.
_encode: Final = json.JSONEncoder().encode
_decode: Final = JSONDecoder(object_hook=json.object_hook).decode
_delivery_tags: Final = count(1)


class _Consumer(NamedTuple):
    queue: str
    prefetcher: Prefetcher
    callback: Callable[[virtual.Message], object]
    no_ack: bool


class Channel(virtual.Channel):
    """A channel of `Transport`. The prefetch count applies to each of its consumers."""

    supports_fanout = True
    from_transport_options = ("body_encoding", "confirm_publish", "priority_steps")
    confirm_publish = True
    priority_steps: Sequence[int] | None = None

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._pid = os.getpid()
        self._topology: Topology = connection.topology
        self._lease_s: float = connection.lease_s
        self._consumer_by_tag: OrderedDict[str, _Consumer] = OrderedDict()
        self._poller_by_queue: dict[str, Prefetcher] = {}  # for the messages of `basic_get`
        self._unconfirmed: dict[str, Queue] = {}  # the queues of the messages that were not waited for
        self._delivery_by_tag: dict[str, Delivery] = {}
        if not self.confirm_publish:  # a process of the prefork pool neither closes its channels nor runs `atexit`
            worker_process_shutdown.connect(self._flush, dispatch_uid=id(self))

    def close(self) -> None:
        """Flush, cancel the consumers and requeue unsettled messages, unless they belong to the parent process."""
        if os.getpid() == self._pid:
            self._flush()
            for tag in list(self._consumer_by_tag):
                self.basic_cancel(tag)
            self.basic_recover(requeue=True)
            while self._poller_by_queue:
                self._poller_by_queue.popitem()[1].stop()
        super().close()

    def _flush(self, **_: Any) -> None:
        """Wait for the messages that were published without confirmation."""
        while self._unconfirmed:
            name, queue = self._unconfirmed.popitem()
            try:
                queue.flush()
            except GimmalError as error:
                logger.error("queue %r: published messages may be lost: %s", name, error)

    # -- queues and bindings ----------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        """Convert options such as `expires` to arguments such as `x-expires`."""
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Create a queue, or with `passive` check that it exists. Return its name and length."""
        queue = queue or f"amq.gen-{uuid4()}"
        if not passive:
            self._topology.declare(queue, _declaration_from(options))
        return super().queue_declare(queue, passive, **options)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        """Delete a queue. `if_unused` has no effect."""
        if not (if_empty and self._size(queue)):
            self._topology.delete(queue)
            if (poller := self._poller_by_queue.pop(queue, None)) is not None:
                poller.stop()

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **__: Any) -> None:
        """Bind a queue to an exchange."""
        self._topology.bind(exchange, Binding(queue, self.typeof(exchange).type, routing_key or ""))

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **__: Any) -> None:
        """Remove a binding."""
        for binding in self._topology.routes(exchange):
            if (binding.queue, binding.routing_key) == (queue, routing_key or ""):
                self._topology.unbind(exchange, binding)

    def exchange_delete(self, exchange: str, *_: Any, **__: Any) -> None:
        """Remove all bindings of an exchange. Its queues stay."""
        for binding in self._topology.routes(exchange):
            self._topology.unbind(exchange, binding)
        self.state.exchanges.pop(exchange, None)

    def get_table(self, exchange: str) -> list[Any]:
        """Return the bindings of an exchange in kombu's form."""
        return [self._row_of(exchange, binding) for binding in self._topology.routes(exchange)]

    def _row_of(self, exchange: str, binding: Binding) -> Any:
        return self.exchange_types[binding.exchange_type].prepare_bind(binding.queue, exchange, binding.routing_key, {})

    def _has_queue(self, queue: str, **_: Any) -> bool:
        return self._topology.declaration_of(queue) is not None

    def _size(self, queue: str) -> int:
        try:
            return int(self._topology.queue(queue).stats()["pending"])
        except QueueNotFound:
            return 0

    def _purge(self, queue: str) -> int:
        try:
            return self._topology.queue(queue).purge()
        except QueueNotFound:
            return 0

    # -- publishing -------------------------------------------------------------------------------------------

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        """Add a message to each queue that it is routed to. Without `confirm_publish`, do not wait for the reply."""
        properties = message["properties"]
        dedup_id = properties.pop(_DEDUP_ID, None) or deduplication.id_for(_name_of(message))
        self._inplace_augment_message(message, exchange, routing_key)
        payload, delay_s, priority = _encode(message), _delay_s(message), self._priority_of(message)
        properties[_DEDUP_ID] = dedup_id  # kombu retries with the same properties, also if the write was applied
        for name, declaration in self._destinations(exchange, routing_key).items():
            ttl_s = _ttl_s(message, declaration)
            expires = None if ttl_s is None else delay_s + ttl_s
            queue = self._topology.queue(name, declaration)
            add = queue.produce if self.confirm_publish else queue.submit
            # Temporary queues carry remote control and events, without which no worker would start on a full node.
            is_control = declaration.idle_ttl_s is not None and "task" not in (message.get("headers") or {})
            with as_worker() if is_control else nullcontext():
                add(payload, delay=delay_s, expires=expires, priority=priority, dedup_id=dedup_id)
            if not self.confirm_publish:
                self._unconfirmed[name] = queue
        del properties[_DEDUP_ID]

    def _priority_of(self, message: Envelope) -> int:
        """Return the priority in the queue. With `priority_steps` it is rounded down, and 0 is first, as with Redis."""
        priority: int = self._get_message_priority(message)
        if self.priority_steps is None:
            return priority
        return int(self.max_priority - max(step for step in self.priority_steps if step <= priority))

    def _destinations(self, exchange: str, routing_key: str) -> dict[str, Declaration]:
        def matches(binding: Binding) -> bool:
            table = [self._row_of(exchange, binding)]
            return bool(self.exchange_types[binding.exchange_type].lookup(table, exchange, routing_key, None))

        if exchange:
            return {binding.queue: found for binding, found in self._topology.routes(exchange, matches).items()}
        if declaration := self._topology.declaration_of(routing_key):
            return {routing_key: declaration}
        logger.warning("message dropped: queue %r is not declared", routing_key)
        return {}

    # -- consuming --------------------------------------------------------------------------------------------

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Limit the unsettled messages of each consumer."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        for consumer in self._consumer_by_tag.values():
            consumer.prefetcher.set_limit(prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[virtual.Message], object], consumer_tag: str, **_: Any
    ) -> None:
        """Start a consumer. `deliver_next` calls its callback."""
        self.basic_cancel(consumer_tag)
        self._topology.keep(queue)
        source = self._topology.queue(queue)
        prefetcher = Prefetcher(source, self._lease_s, self.qos.prefetch_count, self.connection.wake)
        self._consumer_by_tag[consumer_tag] = _Consumer(queue, prefetcher, callback, no_ack)
        self.connection.wake()

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop a consumer. Messages that its callback has received can still be settled."""
        consumer = self._consumer_by_tag.pop(consumer_tag, None)
        if consumer is not None and os.getpid() == self._pid:
            consumer.prefetcher.stop()
            is_last = all(other.queue != consumer.queue for other in self._consumer_by_tag.values())
            if is_last and self._topology.declared.get(consumer.queue, Declaration()).is_auto_delete:
                self._topology.abandon(consumer.queue)

    def deliver_next(self) -> bool:
        """Pass one prefetched message to its callback; return False if there is none. Consumers take turns."""
        for tag, consumer in list(self._consumer_by_tag.items()):
            while (delivery := consumer.prefetcher.take()) is not None:
                if (message := self._accept(delivery, no_ack=consumer.no_ack)) is not None:
                    self._consumer_by_tag.move_to_end(tag)
                    consumer.callback(message)
                    return True
        return False

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        """Return the next message of a queue, or None."""
        if queue not in self._poller_by_queue:
            self._poller_by_queue[queue] = Prefetcher(self._topology.queue(queue), self._lease_s, None)
        while (delivery := self._poller_by_queue[queue].poll()) is not None:
            if (message := self._accept(delivery, no_ack=no_ack)) is not None:
                return message
        return None

    def _next_delivery_tag(self) -> str:
        """Return a tag that is unique in this process. A consumer replaces that of the publisher."""
        return str(next(_delivery_tags))

    def _accept(self, delivery: Delivery, *, no_ack: bool) -> Any:
        """Return kombu's message for a delivery. If it is malformed, make it a dead letter and return None."""
        payload = delivery.message.payload
        try:
            envelope = _decode(payload.decode() if isinstance(payload, bytes) else payload)
            envelope["properties"]["delivery_tag"] = self._next_delivery_tag()
            envelope["properties"]["delivery_info"]["redelivered"] = delivery.message.attempts > 1
            message = self.Message(envelope, channel=self)
        except Exception as error:  # noqa: BLE001 - registered JSON decoders may raise anything
            logger.warning("queue %r: malformed message %s rejected", delivery.message.queue, delivery.message.id)
            delivery.reject(f"not a kombu message: {error!r}")
            return None
        if no_ack:
            delivery.ack()
        else:
            self._delivery_by_tag[message.delivery_tag] = delivery
        return message

    # -- settling ---------------------------------------------------------------------------------------------

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Acknowledge a message, and with `multiple` all earlier ones."""
        tags = list(self._delivery_by_tag) if multiple and delivery_tag in self._delivery_by_tag else [delivery_tag]
        for tag in tags[: tags.index(delivery_tag) + 1]:
            if (delivery := self._delivery_by_tag.pop(tag, None)) is not None:
                delivery.ack()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Requeue a message, or make it a dead letter."""
        if (delivery := self._delivery_by_tag.pop(delivery_tag, None)) is None:
            return
        if requeue:
            delivery.release()
        else:
            delivery.reject("rejected by the consumer")

    def basic_recover(self, requeue: bool = False) -> None:
        """Requeue all unsettled messages. Any consumer may receive them, also without `requeue`."""
        for tag in list(self._delivery_by_tag):
            self.basic_reject(tag, requeue=True)


def _declaration_from(options: dict[str, Any]) -> Declaration:
    arguments = options.get("arguments") or {}
    is_exclusive, is_auto_delete = bool(options.get("exclusive")), bool(options.get("auto_delete"))
    default_s = _AUTO_DELETE_AFTER_S if is_exclusive or is_auto_delete else None
    idle_ttl_s = _seconds(arguments.get("x-expires")) or default_s
    return Declaration(idle_ttl_s, _seconds(arguments.get("x-message-ttl")), is_exclusive, is_auto_delete)


def _seconds(duration_ms: float | str | None) -> float | None:
    """Convert a duration of AMQP, which can be 0, to one of at least 10 ms."""
    return None if duration_ms is None else max(float(duration_ms), 10.0) / 1000


def _name_of(message: Envelope) -> str | None:
    """Return what distinguishes a task from the others of a workflow; None for other messages."""
    task_id = message["properties"].get("correlation_id")
    return None if task_id is None else f"{task_id} {message['headers'].get('group_index')}"


def _delay_s(message: Envelope) -> float:
    """Return the time until the ETA of a task. An ETA without a time zone is left to the worker."""
    headers = message["headers"]
    if "task" not in headers or not isinstance(headers.get("eta"), str):
        return 0.0
    eta = datetime.fromisoformat(headers["eta"])
    return 0.0 if eta.tzinfo is None else max(0.0, (eta - datetime.now(UTC)).total_seconds())


def _ttl_s(message: Envelope, declaration: Declaration) -> float | None:
    """Return how long a message may wait. An expired task is delivered, so that a worker records it as revoked."""
    own_s = None if "task" in message["headers"] else _seconds(message["properties"].get("expiration"))
    return min(filter(None, (own_s, declaration.message_ttl_s)), default=None)
