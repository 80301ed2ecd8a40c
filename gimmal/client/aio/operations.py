"""The operations of a client for asyncio on queues, transactions, channels and the cluster."""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Unpack, overload

from gimmal.client.aio.collections import AsyncCollections
from gimmal.client.aio.consumer import AsyncConsumer
from gimmal.client.aio.network import AsyncNetworkClient
from gimmal.client.aio.producer import AsyncProducer
from gimmal.client.aio.queue import AsyncQueue, type_of
from gimmal.client.aio.subscription import AsyncSubscription
from gimmal.client.aio.transaction import AsyncTransaction, run_transaction
from gimmal.client.arguments import (
    DEFAULT_GROUP,
    QueueSettings,
    check_declaration,
    parse_queue_name,
    settings_of,
    wait_seconds,
)
from gimmal.client.cluster_info import Cluster
from gimmal.client.commands import Key
from gimmal.client.core.machine import ClientCore
from gimmal.client.deliveries import Message, QueueSummary
from gimmal.client.flows import QueueClient, T
from gimmal.client.net.transport import check_timeout
from gimmal.client.numbers import Duration
from gimmal.client.per_process import PerProcess
from gimmal.client.pubsub.inbox import Gap, Inbox, Overflow, channel_bytes, check_callbacks, inbox_for
from gimmal.client.queues import admin
from gimmal.client.queues.consume import consume_any
from gimmal.client.queues.shards import QueueCache, QueueShards
from gimmal.client.typed import ANY, TypeForm, Value
from gimmal.client.values import Values


class AsyncOperations(AsyncCollections):
    """The part of the client that has all its operations. `AsyncClient` adds the connection."""

    _queue_cache: QueueCache
    _producer: PerProcess[AsyncProducer]
    _consumers: dict[AsyncConsumer, None]  # those that run, in the order of their start

    def _current_network_client(self, timeout: float | None = None) -> AsyncNetworkClient:
        """Return the connection, or raise ClientClosed. `timeout` limits the time to connect again after a fork."""
        raise NotImplementedError

    async def _subscribe(
        self,
        topic: bytes,
        inbox: Inbox,
        values: Values,
        callback: Callable[[Any], Any] | None,
        on_gap: Callable[[Gap], Any] | None,
        timeout: float,
    ) -> AsyncSubscription:
        raise NotImplementedError

    def _timeout_or_default(self, timeout: Duration | None) -> float:
        return self._timeout if timeout is None else check_timeout(timeout)

    def _current_core(self, timeout: Duration | None = None) -> ClientCore:
        return self._current_network_client(self._timeout_or_default(timeout)).core

    # -- queues -----------------------------------------------------------------------------------------------

    @overload
    def queue(self, name: Key, **settings: Unpack[QueueSettings]) -> AsyncQueue: ...

    @overload
    def queue(self, name: Key, *, type: TypeForm[Value], **settings: Unpack[QueueSettings]) -> AsyncQueue[Value]: ...

    def queue(self, name: Key, *, type: Any = ANY, **settings: Unpack[QueueSettings]) -> AsyncQueue:
        """Return a queue by its name. Nothing is sent yet: the first produce or consume creates it if necessary.

        With `type`, such as a dataclass, the payloads are objects of that type. They are stored as plain values, and
        the cluster does not know the type. A payload that does not fit becomes a dead letter when it is consumed. This
        needs `gimmal[pydantic]`.

        A setting that is None is as the queue has it. A new queue has `max_retries=3`, `lease=30.0`, `backoff=0.5`,
        `backoff_max=300.0` (seconds), `shards=1`, `max_lost_consumers=10`, and no limits. If a given setting differs
        from that of the queue, its operations raise `QueueSettingsMismatch`; `Queue.update` changes the queue. A name
        with a `{tag}` requires `shards=1`, and is placed like a key of that name.

        `rate` (deliveries per second) and `max_in_flight` (leases at a time) limit all consumers of a group together.
        They need `shards=1`, as `idle_ttl` does.

        With `retention` (seconds), messages stay for `Queue.read` and `Queue.create_group(since=...)`, also after they
        are acknowledged. `retention_length` limits their number, in equal parts for the shards. They take memory that
        is never evicted. The default group still keeps each message until it is settled. For a queue without
        workers, give `log_only=True`: its default group keeps no messages of its own until it is first used.

        Raises:
            InvalidArgument: A setting is out of its range, or needs `shards=1` or a `retention`.
            TypeError: pydantic cannot use `type`.

        Example:
            ```python
            calls = db.queue("calls", rate=20, max_in_flight=3)
            await calls.produce("https://example.org")
            ```
        """
        queue_name = parse_queue_name(name)
        given = settings_of(queue_name, **settings)
        check_declaration(queue_name, given)
        client = QueueClient(self._run_flow, self._values, self._consumers)
        return AsyncQueue(client, QueueShards(queue_name, given, self._queue_cache), self._producer, type)

    async def queues(self, *, timeout: Duration | None = None) -> list[QueueSummary]:
        """Return all queues, ordered by name, with their settings and the counts of their consumer groups.

        Each node receives one message.

        Example:
            ```python
            await db.queue("emails").produce("welcome")
            (summary,) = await db.queues()
            assert (summary.name, summary.groups["default"]["pending"]) == ("emails", 1)
            ```
        """
        return await self._run_flow(admin.queues(self._queue_cache), timeout)

    async def consume(
        self,
        queues: Iterable[Any],
        consumer_id: Key | None = None,
        timeout: Duration = 5.0,
        *,
        group: Key = DEFAULT_GROUP,
    ) -> Message | None:
        """Return the next message of one of several queues, given as objects or names; otherwise as `Queue.consume`.

        Messages of the first queues come first. `Message.queue` is the name of the queue, which settles the message:
        `db.queue(message.queue).ack(message)`.

        A busy queue can delay those behind it. A queue object with a `type` delivers objects of that type.

        Example:
            ```python
            await db.queue("newsletters").produce("December")
            message = await db.consume(["invoices", "newsletters"], "worker-1")
            assert message.queue == "newsletters"
            await db.queue(message.queue).ack(message)
            ```
        """
        if isinstance(queues, str | bytes | AsyncQueue):
            raise TypeError(f"expected several queues, not {queues!r}: use its own `consume` for a single queue")
        sources = [(self._shards_of(queue), self._values.typed(type_of(queue))) for queue in queues]
        flow = consume_any(sources, consumer_id=consumer_id, group=group, timeout=timeout)
        messages = await self._run_flow(flow, None, extra_s=wait_seconds(timeout))
        return messages[0] if messages else None

    # -- transactions -----------------------------------------------------------------------------------------

    async def transact(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Duration | None = None
    ) -> T:
        """Call a function with a transaction, apply all its steps or none, and return its result.

        The steps may use any keys and queues. Transactions and calls on single keys are strictly serializable. If a key
        that the function has read changes before the commit, the function runs again: it must have no other effects.
        If it raises an error, nothing is applied. It also runs again then, if its reads are outdated: the error may
        come from a state that never existed.

        Each read and each commit may take `timeout` seconds, and no new attempt starts after `timeout`. After an error
        nothing was applied, except after `DataLost`, `ClientClosed` and an `OperationTimeout` with `maybe_applied`.

        Raises:
            Conflict: each attempt within `timeout` has met a changed key.
            StaleLease: a message to acknowledge was redelivered, or is settled.
            CommandError: a step was refused, with the error of its plain call. The text names the step.
            OperationTimeout: with `maybe_applied`, all steps were applied or none. With an `ack`, a retry is safe.

        Example:
            ```python
            async def sell(tx):
                left = await tx.get("stock", 3) - 1
                tx.set("stock", left)
                tx.produce("orders", {"item": "tea"})
                return left

            assert await db.transact(sell) == 2
            ```
        """
        begin = partial(self.transaction, timeout=timeout)
        return await run_transaction(begin, function, self._timeout_or_default(timeout))

    def transaction(self, *, timeout: Duration | None = None) -> AsyncTransaction:
        """Return a transaction as a context manager. It commits at the end of the block, unless that raises an error.

        This is one attempt of `transact`. It raises `Conflict` if a key that it has read has changed.

        Example:
            ```python
            async with db.transaction() as tx:
                tx.decr("account:ada", 10)
                tx.incr("account:bob", 10)
            assert await db.get("account:bob") == 10
            ```
        """
        client = QueueClient(self._run_flow, self._values, self._consumers)
        return AsyncTransaction(client, self._commands, self._shards_of, self._timeout_or_default(timeout))

    def _shards_of(self, queue: AsyncQueue | Key) -> QueueShards:
        """Return the shards of a queue that is given as an object of any client, or by its name."""
        handle = queue if isinstance(queue, AsyncQueue) else self.queue(queue)
        return handle._shards.for_client(self._queue_cache)

    # -- channels ---------------------------------------------------------------------------------------------

    async def publish(self, channel: Key, message: Any, *, timeout: Duration | None = None) -> int:
        """Publish a message to the current subscribers of a channel; return the number of their subscriptions.

        `channel` is str or bytes, 1 to 256 bytes. `message` is any value that a key can have. The client sends it once.
        If a node refuses it, it has reached no subscriber, and the client retries.

        Raises:
            TooLarge: the message exceeds 8 MiB.
            OperationTimeout: no reply arrived, or the leader has failed. With `maybe_applied`, some or all subscribers
                may have the message. It may still arrive, also after later messages of this client.
        """
        return await self._run(self._commands.publish(channel_bytes(channel), (message,)), timeout)

    async def publish_many(self, channel: Key, messages: Iterable[Any], *, timeout: Duration | None = None) -> int:
        """Publish up to 1,000 messages and 15 MiB at once, in their order; otherwise as `publish`."""
        return await self._run(self._commands.publish(channel_bytes(channel), messages), timeout)

    @overload
    async def subscribe(
        self,
        channel: Key,
        callback: Callable[[Any], Any] | None = None,
        *,
        pattern: bool = False,
        on_gap: Callable[[Gap], Any] | None = None,
        max_pending: int = 10_000,
        overflow: Overflow = "drop_oldest",
        timeout: Duration | None = None,
    ) -> AsyncSubscription: ...

    @overload
    async def subscribe(
        self,
        channel: Key,
        callback: Callable[[Value], Any] | None = None,
        *,
        type: TypeForm[Value],
        pattern: bool = False,
        on_gap: Callable[[Gap], Any] | None = None,
        max_pending: int = 10_000,
        overflow: Overflow = "drop_oldest",
        timeout: Duration | None = None,
    ) -> AsyncSubscription[Value]: ...

    async def subscribe(
        self,
        channel: Key,
        callback: Callable[[Any], Any] | None = None,
        *,
        type: Any = ANY,
        pattern: bool = False,
        on_gap: Callable[[Gap], Any] | None = None,
        max_pending: int = 10_000,
        overflow: Overflow = "drop_oldest",
        timeout: Duration | None = None,
    ) -> AsyncSubscription:
        """Subscribe to a channel; return when every message published from now on will arrive.

        Iterate over the subscription for `ChannelMessage(channel, payload)` and `Gap(channel, missed)`, in order. With
        a `callback`, the client calls it with each payload instead, in the background, and logs its exceptions.

        With `pattern` the channel is a glob pattern (`*`, `?`, `[a-z]`). `on_gap` is called with each `Gap`, which
        otherwise is iterated over, or logged. The client keeps up to `max_pending` messages that were not taken. Beyond
        that, `overflow` drops the oldest, or the newest with "drop_newest", and adds a `Gap` in their place.

        `type` is that of the payloads, as for `get`. A message that does not fit is logged, and becomes a `Gap`.

        Raises:
            NoRoute: not all leaders of the channel or pattern replied within `timeout`.
            Overloaded: a node accepts no more subscriptions, or no more different patterns.
            PermissionDenied: the key of this client has no right to subscribe.

        Example:
            ```python
            async with await db.subscribe("news.*", pattern=True) as news:
                assert await db.publish("news.sport", {"goals": 1}) == 1
                assert await news.get(timeout=5.0) == gimmal.ChannelMessage("news.sport", {"goals": 1})
            ```
        """
        check_callbacks(callback, on_gap, awaits=True)
        topic, inbox = inbox_for(channel, max_pending, overflow, pattern=pattern)
        values = self._values.typed(type)
        return await self._subscribe(topic, inbox, values, callback, on_gap, self._timeout_or_default(timeout))

    # -- the cluster ------------------------------------------------------------------------------------------

    async def cluster(self, *, timeout: Duration | None = None) -> Cluster:
        """Return the nodes and partitions, by the newest table that this client or a node that it asks has.

        If a node does not reply, the client asks another one.

        Raises:
            OperationTimeout: no node replied in time.
            NoRoute: no node can be reached.

        Example:
            ```python
            cluster = await db.cluster()
            assert sum(node.partitions_led for node in cluster.nodes) == len(cluster.partitions)
            ```
        """
        timeout_s = self._timeout_or_default(timeout)
        return await self._current_network_client(timeout_s).cluster_info(timeout_s)

    async def counters(self) -> dict[str, int]:
        """Return the counters of this client by name.

        | counter | counts |
        |---|---|
        | `redirects` | refusals by nodes that do not lead the partition |
        | `overloaded` | refusals by overloaded nodes |
        | `resent_reads`, `resent_writes` | further attempts after an attempt without a reply |
        | `sessions_opened`, `sessions_expired` | write sessions |
        | `problems`, `protocol_errors` | messages rejected by a node, and by this client |
        """
        return dict(self._current_core().counters)
