"""The asyncio client. All operations that start in one turn of the event loop travel as one message for each node."""

import asyncio
import math
import warnings
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable
from random import SystemRandom
from types import TracebackType
from typing import Any, Final, Self, TypeAlias, TypeVar

from gimmal.client.aio.consumer import AsyncConsumer, stop_all
from gimmal.client.aio.keys import AsyncKeys
from gimmal.client.aio.network import AsyncNetworkClient
from gimmal.client.aio.queue import AsyncQueue
from gimmal.client.aio.subscription import AsyncSubscription
from gimmal.client.arguments import DEFAULT_GROUP, ProcessBound, parse_queue_name, settings_of, wait_seconds
from gimmal.client.cluster_info import Cluster
from gimmal.client.commands import Commands, Key
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.deliveries import Deliveries, Message, QueueSummary
from gimmal.client.flows import Flow, QueueClient, StepTimeout
from gimmal.client.hooks import HOOKS, observe
from gimmal.client.net.transport import check_timeout
from gimmal.client.options import KeySource, options_of
from gimmal.client.pubsub.inbox import Gap, Overflow, channel_bytes, check_callbacks, inbox_for
from gimmal.client.pubsub.receiver import Receiver
from gimmal.client.queues import admin
from gimmal.client.queues.consume import consume_any
from gimmal.client.queues.shards import QueueCache, QueueShards
from gimmal.client.serializer import Serializer
from gimmal.client.values import Values
from gimmal.errors import ClientClosed

T = TypeVar("T")


class AsyncClient(AsyncKeys, ProcessBound):
    """A connection to a cluster, for one event loop. Created by `gimmal.connect_async`; `await` it or use `async with`.

    Every operation takes `timeout` in seconds (default: the client's), and raises errors of `gimmal.errors`:
    `InvalidArgument` or `TypeError` before anything is sent, a `CommandError` if the cluster refused it, `Unavailable`
    if it was not applied, `OperationTimeout` if no reply arrived in time.
    """

    def __init__(
        self,
        seeds: str | Iterable[str],
        *,
        timeout: float | None = None,
        network: str | None = None,
        serializer: Serializer | None = None,
        key: KeySource = None,
    ) -> None:
        self._seeds, self._timeout, self._network, self._key = options_of(seeds, timeout, network, key)
        self._values = Values(serializer)
        self._commands_of_cluster: Commands
        self._queue_cache = QueueCache(SystemRandom())
        self._consumers: dict[AsyncConsumer, None] = {}
        self._network_client: AsyncNetworkClient | None = None
        self._receiver: Receiver | None = None
        self._connecting: asyncio.Future[None] | None = None
        self._is_closed = False
        self._why_closed = "this client is not connected: use `await gimmal.connect_async(...)` or `async with`"

    # -- connection -------------------------------------------------------------------------------------------

    async def _connect(self) -> Self:
        if self._is_closed:
            raise ClientClosed(self._why_closed)
        if self._network_client is None:
            if self._connecting is None or self._connecting.done():
                self._connecting = asyncio.ensure_future(self._open())
            try:
                await asyncio.shield(self._connecting)  # several tasks may wait for the same connection
            except asyncio.CancelledError:
                if self._is_closed:
                    raise ClientClosed(self._why_closed) from None
                raise
        return self

    async def _open(self) -> None:
        network_client = AsyncNetworkClient(self._seeds, self._network, self._key)
        try:
            partitions = await network_client.connect(self._seeds, self._timeout)
        except BaseException:
            network_client.close("the client could not connect")
            raise
        self._commands_of_cluster = Commands(partitions, self._values)
        self._network_client = network_client

    def __await__(self) -> Generator[Any, None, Self]:
        return self._connect().__await__()

    async def __aenter__(self) -> Self:
        return await self._connect()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self, timeout: float | None = None) -> bool:
        """Close the client; calls under way end with `ClientClosed`. Further calls do nothing.

        Its consumers stop first. This waits until their handlers have ended, for at most `timeout` seconds (None: no
        limit), while the leases of their messages are renewed. It returns whether all have ended. If not, it cancels
        them, and logs the messages that are redelivered. Other messages that the client holds are redelivered at once,
        without a failure.
        """
        have_ended = await stop_all(list(self._consumers), math.inf if timeout is None else wait_seconds(timeout))
        self._is_closed = True
        self._why_closed = "this client was closed: connect a new one"
        if self._connecting is not None and not self._connecting.done():
            self._connecting.cancel()
        network_client, self._network_client = self._network_client, None
        if network_client is not None:
            network_client.close(self._why_closed)
        return have_ended

    def __del__(self) -> None:
        network_client = getattr(self, "_network_client", None)
        if network_client is not None:
            warnings.warn(f"{self!r} was never closed", ResourceWarning, source=self, stacklevel=2)
            network_client.close_from_anywhere("this client was dropped without close()")

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._is_closed

    def _current_core(self) -> ClientCore:
        if self._network_client is None:
            raise ClientClosed(self._why_closed)
        return self._network_client.core

    @property
    def _commands(self) -> Commands:  # type: ignore[override] # read-only
        """Builds calls for the connected cluster. Raises ClientClosed without a connection."""
        if self._network_client is None:
            raise ClientClosed(self._why_closed)
        return self._commands_of_cluster

    def _run(self, call: Call[T], timeout: float | None) -> Coroutine[Any, Any, T]:
        if self._network_client is None:
            raise ClientClosed(self._why_closed)
        work = self._network_client.run(call, self._timeout if timeout is None else check_timeout(timeout))
        return observe(work, self._network_client.core, lambda: call) if HOOKS else work

    async def _carry_out(
        self, make: Callable[[Deliveries], Flow[T]], timeout: float | None, *, is_waiting: bool = False
    ) -> T:
        """Run a plan. `timeout` is for the whole plan, or for each of its steps with `is_waiting`."""
        network_client = self._network_client
        if network_client is None:
            raise ClientClosed(self._why_closed)
        timeout = self._timeout if timeout is None else check_timeout(timeout)
        steps = StepTimeout(timeout, is_for_each=is_waiting)
        work = network_client.run_flow(make(network_client.deliveries), steps)
        return await (observe(work, network_client.core, lambda: steps.last_call) if HOOKS else work)

    # -- queues -----------------------------------------------------------------------------------------------

    def queue(
        self,
        name: Key,
        *,
        max_retries: int | None = None,
        lease: float | None = None,
        backoff: float | None = None,
        backoff_max: float | None = None,
        shards: int | None = None,
        max_length: int | None = None,
        idle_ttl: float | None = None,
        max_lost_consumers: int | None = None,
    ) -> AsyncQueue:
        """Return a queue by its name. Nothing is sent yet: the first produce or consume creates it if necessary.

        A setting that is None is as the queue has it. A new queue has `max_retries=3`, `lease=30.0`, `backoff=0.5`,
        `backoff_max=300.0` (seconds), `shards=1`, `max_lost_consumers=10`, no `max_length` and no `idle_ttl`. If a
        given setting differs from that of the queue, its operations raise `QueueSettingsMismatch`; `Queue.update`
        changes the queue. A name with a `{tag}` requires `shards=1`, and is placed like a key of that name.
        """
        queue_name = parse_queue_name(name)
        counts, times = (max_retries, shards, max_length), (lease, backoff, backoff_max)
        given = settings_of(queue_name, counts, times, idle_ttl, max_lost_consumers)
        client = QueueClient(self._carry_out, self._values, self._consumers)
        return AsyncQueue(client, QueueShards(queue_name, given, self._queue_cache))

    async def queues(self, *, timeout: float | None = None) -> list[QueueSummary]:
        """Return all queues with their settings, and the counts of their consumer groups."""
        return await self._carry_out(admin.queues, timeout)

    async def consume(
        self, queues: Iterable[Any], consumer_id: Key | None = None, timeout: float = 5.0, *, group: Key = DEFAULT_GROUP
    ) -> Message | None:
        """Return the next message of one of several queues, given as objects or names; otherwise as `Queue.consume`.

        Messages of the first queues come first. `Message.queue` is the name of the queue, which settles the message:
        `db.queue(message.queue).ack(message)`.
        """
        if isinstance(queues, str | bytes | AsyncQueue):
            raise TypeError(f"expected several queues, not {queues!r}: use its own `consume` for a single queue")
        shards = [(queue if isinstance(queue, AsyncQueue) else self.queue(queue))._shards for queue in queues]
        make = consume_any(shards, self._values, (consumer_id, group, timeout))
        messages = await self._carry_out(make, None, is_waiting=True)
        return messages[0] if messages else None

    # -- channels ---------------------------------------------------------------------------------------------

    async def publish(self, channel: Key, message: Any, *, timeout: float | None = None) -> int:
        """Publish a message to the current subscribers of a channel; return their number.

        It is delivered at most once. If the leader fails meanwhile, `OperationTimeout` has `maybe_applied=True`.
        """
        return await self._run(self._commands.publish(channel_bytes(channel), (message,)), timeout)

    async def publish_many(self, channel: Key, messages: Iterable[Any], *, timeout: float | None = None) -> int:
        """Publish up to 1,000 messages at once, in their order; otherwise as `publish`."""
        return await self._run(self._commands.publish(channel_bytes(channel), messages), timeout)

    async def subscribe(
        self,
        channel: Key,
        callback: Callable[[Any], Any] | None = None,
        *,
        pattern: bool = False,
        on_gap: Callable[[Gap], Any] | None = None,
        max_pending: int = 10_000,
        overflow: Overflow = "drop_oldest",
        timeout: float | None = None,
    ) -> AsyncSubscription:
        """Subscribe to a channel; return when every message published from now on will arrive.

        Iterate over the subscription for `ChannelMessage(channel, payload)` and `Gap(channel, missed)`, in order. With
        a `callback`, the client calls it with each payload instead, in the background, and logs its exceptions.

        With `pattern` the channel is a glob pattern (`*`, `?`, `[a-z]`). `on_gap` is called with each `Gap`, which
        otherwise is iterated over, or logged. The client keeps up to `max_pending` messages that were not taken. Beyond
        that, `overflow` drops the oldest, or the newest with "drop_newest", and adds a `Gap` in their place.

        Raises:
            NoRoute: not all leaders of the channel or pattern replied within `timeout`.
            Overloaded: a node accepts no more subscriptions, or no more different patterns.
            PermissionDenied: the key of this client has no right to subscribe.
        """
        check_callbacks(callback, on_gap, awaits=True)
        topic, inbox = inbox_for(channel, max_pending, overflow, pattern=pattern)
        timeout = self._timeout if timeout is None else check_timeout(timeout)
        if self._network_client is None:
            raise ClientClosed(self._why_closed)
        subscription = AsyncSubscription(self, inbox, self._values, on_gap)
        await subscription.begin(self._receiver_for(self._network_client), topic, timeout)
        if callback is not None:
            subscription.call(callback)
        return subscription

    def _receiver_for(self, network_client: AsyncNetworkClient) -> Receiver:
        """Return the receiver of this client's subscriptions. The first call creates it."""
        network_client.check_loop()
        if self._receiver is None:
            self._receiver = Receiver(weakref.ref(network_client))
            network_client.call_on_close(self._receiver.close)
        return self._receiver

    # -- the cluster ------------------------------------------------------------------------------------------

    async def cluster(self, *, timeout: float | None = None) -> Cluster:
        """Return the nodes and partitions, by the newest table that this client or a node that it asks has.

        If a node does not reply, the client asks another one.
        """
        if self._network_client is None:
            raise ClientClosed(self._why_closed)
        return await self._network_client.cluster_info(self._timeout if timeout is None else check_timeout(timeout))

    async def counters(self) -> dict[str, int]:
        """Return the counters of this client by name.

        `redirects` and `overloaded` count refusals, `resent_reads` and `resent_writes` attempts after the first,
        `sessions_opened` and `sessions_expired` write sessions, `problems` and `protocol_errors` errors reported by
        nodes and invalid messages.
        """
        if self._network_client is None:
            raise ClientClosed(self._why_closed)
        return dict(self._network_client.core.counters)


def connect_async(
    seeds: str | Iterable[str],
    *,
    timeout: float | None = None,
    network: str | None = None,
    serializer: Serializer | None = None,
    key: KeySource = None,
) -> AsyncClient:
    """Return a client for asyncio: `async with gimmal.connect_async("127.0.0.1:7700") as db`, or `await` it.

    `seeds` are client addresses of any nodes, or a URL with the options below: `gimmal://a:7700,b:7700/?timeout=2`.
    `timeout` is the default of every operation, in seconds: 5 unless it is given, and at most 60.
    `network` selects one of the nodes' named address sets; the default is the one that contains a seed. `serializer`
    has `dumps` to bytes and `loads`; the default is msgpack. `key` is the key file of this client, for a cluster that
    requires keys; the default is `?key=FILE` in a URL, GIMMAL_KEY_FILE, or the content of GIMMAL_KEY.

    Raises:
        NoRoute: no seed returned a cluster table within `timeout` (when awaited).
        AuthenticationFailed: the cluster requires another key.
        ConfigError: the key file cannot be read, or is invalid.
        InvalidArgument: a seed is not `host:port`, or the timeout is out of range.
    """
    return AsyncClient(seeds, timeout=timeout, network=network, serializer=serializer, key=key)


# One asyncio client for each URL and event loop.


_Clients: TypeAlias = dict[str, AsyncClient]

_clients_by_loop: Final[dict[asyncio.AbstractEventLoop, tuple[_Clients, AsyncIterator[None]]]] = {}


async def shared_async(url: str) -> AsyncClient:
    """Return the client of the running event loop for a URL; connect at the first call, and after it was closed.

    It is closed at the end of `asyncio.run`. It raises the errors of `gimmal.connect_async`.
    """
    loop = asyncio.get_running_loop()
    if loop not in _clients_by_loop:
        for closed in [other for other in list(_clients_by_loop) if other.is_closed()]:
            _clients_by_loop.pop(closed, None)
        closer = _close_with(loop)
        _clients_by_loop[loop] = {}, closer
        await anext(closer)
    clients, _ = _clients_by_loop[loop]
    if url not in clients or clients[url].is_closed:
        clients[url] = AsyncClient(url)
    return await clients[url]


async def _close_with(loop: asyncio.AbstractEventLoop) -> AsyncIterator[None]:
    """Close the clients of a loop when it ends its generators. asyncio has no other hook for the end of a loop."""
    try:
        yield
    finally:
        clients, _ = _clients_by_loop.pop(loop)
        for client in clients.values():
            await client.close()
