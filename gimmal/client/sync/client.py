"""The client for threads: the same methods as `gimmal.client.aio.client`, which return when the reply has arrived."""

import math
import os
import threading
from collections.abc import Callable, Iterable, MutableMapping
from concurrent.futures import Future
from contextlib import nullcontext
from random import SystemRandom
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from gimmal.client.arguments import DEFAULT_GROUP, ProcessBound, parse_queue_name, settings_of, wait_seconds
from gimmal.client.cluster_info import Cluster
from gimmal.client.commands import Commands, Key
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.deliveries import Deliveries, Message, QueueSummary
from gimmal.client.flows import CancelToken, Flow, QueueClient, StepTimeout
from gimmal.client.hooks import HOOKS, observed
from gimmal.client.net.transport import check_timeout
from gimmal.client.options import KeySource, options_of
from gimmal.client.pubsub.inbox import Gap, Overflow, channel_bytes, check_callbacks, inbox_for
from gimmal.client.queues import admin
from gimmal.client.queues.consume import consume_any
from gimmal.client.queues.shards import QueueCache, QueueShards
from gimmal.client.serializer import Serializer
from gimmal.client.sync.consumer import Consumer, stop_all
from gimmal.client.sync.keys import Keys
from gimmal.client.sync.mapping import KeyMap
from gimmal.client.sync.network import NetworkClient
from gimmal.client.sync.queue import Queue
from gimmal.client.sync.subscription import Subscription, Subscriptions
from gimmal.client.values import Values
from gimmal.errors import ClientClosed, NoRoute

T = TypeVar("T")


class Client(Keys, ProcessBound):
    """A connection to a cluster, for any number of threads. Created by `gimmal.connect`; a context manager.

    After a fork, the child process connects again. Every operation takes `timeout` in seconds (default: the client's),
    and raises errors of `gimmal.errors`: `InvalidArgument` or `TypeError` before anything is sent, a `CommandError` if
    the cluster refused it, `Unavailable` if it was not applied, `OperationTimeout` if no reply arrived in time.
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
        self._is_closed = False
        self._network_client = NetworkClient(self._seeds, self._network, self._timeout, self._key)
        self._subscriptions = Subscriptions(self._network_client)
        self._pid = os.getpid()
        self._fork_locks: dict[int, threading.Lock] = {}  # by process: a child may inherit a locked lock
        self._values = Values(serializer)
        self._commands = Commands(self._network_client.partitions, self._values)
        self._queue_cache = QueueCache(SystemRandom())
        self._consumers: dict[Consumer, None] = {}

    # -- connection -------------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self, timeout: float | None = None) -> bool:
        """Close the client; calls of other threads end with `ClientClosed`. Further calls do nothing.

        Its consumers stop first. This waits until their handlers have ended, for at most `timeout` seconds (None: no
        limit), while the leases of their messages are renewed. It returns whether all have ended. If not, it logs the
        messages that are redelivered. Other messages that the client holds are redelivered at once, without a failure.

        If a signal handler calls this during a call of the same thread, another thread closes the client, and the
        interrupted call ends with `ClientClosed`.
        """
        if self._pid == os.getpid() and self._network_client.is_in_a_call():
            threading.Thread(target=self.close, args=(timeout,), name="gimmal-close").start()
            return False
        limit_s = math.inf if timeout is None else wait_seconds(timeout)
        have_ended = self._pid != os.getpid() or stop_all(list(self._consumers), limit_s)
        self._is_closed = True
        if self._pid == os.getpid():
            self._subscriptions.close()
            self._network_client.close("this client was closed: connect a new one")
        return have_ended

    def _current_network_client(self, timeout: float | None = None) -> NetworkClient:
        if self._is_closed:
            raise ClientClosed("this client was closed: connect a new one")
        pid = os.getpid()
        if self._pid != pid:
            with self._fork_locks.setdefault(pid, threading.Lock()):
                if self._pid != pid:
                    self._network_client = self._network_client.replacement_after_fork(
                        self._seeds, self._network, self._timeout if timeout is None else timeout
                    )
                    self._subscriptions = self._subscriptions.replacement_after_fork(self._network_client)
                    self._consumers.clear()  # their threads are the parent's
                    self._pid = pid
        return self._network_client

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._is_closed

    def _current_core(self) -> ClientCore:
        return self._current_network_client().core

    def _run(self, call: Call[T], timeout: float | None) -> T:
        timeout = self._timeout if timeout is None else check_timeout(timeout)
        network_client = self._current_network_client(timeout)
        if not HOOKS:
            return network_client.run(call, timeout)
        with observed(network_client.core, lambda: call):
            return network_client.run(call, timeout)

    def _carry_out(
        self,
        make: Callable[[Deliveries], Flow[T]],
        timeout: float | None,
        *,
        is_waiting: bool = False,
        stopper: CancelToken | None = None,
    ) -> T:
        """Run a plan. `timeout` is for the whole plan, or for each of its steps with `is_waiting`."""
        timeout = self._timeout if timeout is None else check_timeout(timeout)
        network_client = self._current_network_client(timeout)
        steps = StepTimeout(timeout, is_for_each=is_waiting)
        with observed(network_client.core, lambda: steps.last_call) if HOOKS else nullcontext():
            return network_client.run_flow(make(network_client.deliveries), steps, stopper)

    def map(self, prefix: str = "") -> MutableMapping[str, Any]:
        """Return the keys under a prefix as a mutable mapping. Its keys do not include the prefix."""
        return KeyMap(self, prefix)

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
    ) -> Queue:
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
        return Queue(client, QueueShards(queue_name, given, self._queue_cache))

    def queues(self, *, timeout: float | None = None) -> list[QueueSummary]:
        """Return all queues with their settings, and the counts of their consumer groups."""
        return self._carry_out(admin.queues, timeout)

    def consume(
        self, queues: Iterable[Any], consumer_id: Key | None = None, timeout: float = 5.0, *, group: Key = DEFAULT_GROUP
    ) -> Message | None:
        """Return the next message of one of several queues, given as objects or names; otherwise as `Queue.consume`.

        Messages of the first queues come first. `Message.queue` is the name of the queue, which settles the message:
        `db.queue(message.queue).ack(message)`.
        """
        if isinstance(queues, str | bytes | Queue):
            raise TypeError(f"expected several queues, not {queues!r}: use its own `consume` for a single queue")
        shards = [(queue if isinstance(queue, Queue) else self.queue(queue))._shards for queue in queues]
        make = consume_any(shards, self._values, (consumer_id, group, timeout))
        messages = self._carry_out(make, None, is_waiting=True)
        return messages[0] if messages else None

    # -- channels ---------------------------------------------------------------------------------------------

    def publish(self, channel: Key, message: Any, *, timeout: float | None = None) -> int:
        """Publish a message to the current subscribers of a channel; return their number.

        It is delivered at most once. If the leader fails meanwhile, `OperationTimeout` has `maybe_applied=True`.
        """
        return self._run(self._commands.publish(channel_bytes(channel), (message,)), timeout)

    def publish_many(self, channel: Key, messages: Iterable[Any], *, timeout: float | None = None) -> int:
        """Publish up to 1,000 messages at once, in their order; otherwise as `publish`."""
        return self._run(self._commands.publish(channel_bytes(channel), messages), timeout)

    def subscribe(
        self,
        channel: Key,
        callback: Callable[[Any], Any] | None = None,
        *,
        pattern: bool = False,
        on_gap: Callable[[Gap], Any] | None = None,
        max_pending: int = 10_000,
        overflow: Overflow = "drop_oldest",
        timeout: float | None = None,
    ) -> Subscription:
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
        check_callbacks(callback, on_gap, awaits=False)
        topic, inbox = inbox_for(channel, max_pending, overflow, pattern=pattern)
        timeout = self._timeout if timeout is None else check_timeout(timeout)
        self._current_network_client(timeout)  # connects anew after a fork
        subscriptions = self._subscriptions
        subscription = Subscription(subscriptions, inbox, self._values, on_gap)
        subscription.begin(topic, timeout)
        if callback is not None:
            subscriptions.callbacks.serve(subscription, inbox, callback)
        return subscription

    # -- the cluster ------------------------------------------------------------------------------------------

    def cluster(self, *, timeout: float | None = None) -> Cluster:
        """Return the nodes and partitions, by the newest table that this client or a node that it asks has.

        If a node does not reply, the client asks another one.
        """
        timeout = self._timeout if timeout is None else check_timeout(timeout)
        return self._current_network_client(timeout).cluster_info(timeout)

    def counters(self) -> dict[str, int]:
        """Return the counters of this client by name.

        `redirects` and `overloaded` count refusals, `resent_reads` and `resent_writes` attempts after the first,
        `sessions_opened` and `sessions_expired` write sessions, `problems` and `protocol_errors` errors reported by
        nodes and invalid messages.
        """
        return dict(self._current_network_client().core.counters)


def connect(
    seeds: str | Iterable[str],
    *,
    timeout: float | None = None,
    network: str | None = None,
    serializer: Serializer | None = None,
    key: KeySource = None,
) -> Client:
    """Connect to a cluster and return a thread-safe client: `gimmal.connect("127.0.0.1:7700,127.0.0.1:7710")`.

    `seeds` are client addresses of any nodes, or a URL with the options below: `gimmal://a:7700,b:7700/?timeout=2`.
    `timeout` is the default of every operation, in seconds: 5 unless it is given, and at most 60.
    `network` selects one of the nodes' named address sets; the default is the one that contains a seed. `serializer`
    has `dumps` to bytes and `loads`; the default is msgpack. `key` is the key file of this client, for a cluster that
    requires keys; the default is `?key=FILE` in a URL, GIMMAL_KEY_FILE, or the content of GIMMAL_KEY.

    Raises:
        NoRoute: no seed returned a cluster table within `timeout`.
        AuthenticationFailed: the cluster requires another key.
        ConfigError: the key file cannot be read, or is invalid.
        InvalidArgument: a seed is not `host:port`, or the timeout is out of range.
    """
    return Client(seeds, timeout=timeout, network=network, serializer=serializer, key=key)


# One client for each URL in a process, for frameworks that create their objects in each thread or request.


_client_by_url: Final[dict[str, Client]] = {}
_attempt_by_url: Final[dict[str, Future[Client]]] = {}
os.register_at_fork(after_in_child=_attempt_by_url.clear)  # their threads are the parent's


def shared(url: str) -> Client:
    """Return the client of this process for a URL; connect at the first call, and after the client was closed.

    All threads may use it. After a fork, it connects again. It raises the errors of `gimmal.connect`.
    """
    return _open_client(url) or _connect(url)


def _open_client(url: str) -> Client | None:
    client = _client_by_url.get(url)
    return None if client is None or client.is_closed else client


def _connect(url: str) -> Client:
    """Connect, or wait for the thread that does. With a lock, each thread would wait for the timeouts of all others."""
    own = Future[Client]()
    attempt = _attempt_by_url.setdefault(url, own)
    if attempt is not own:
        return attempt.result()
    try:
        client = _client_by_url[url] = _open_client(url) or Client(url)
        own.set_result(client)
    except BaseException as error:
        own.set_exception(error if isinstance(error, Exception) else NoRoute("cannot connect: interrupted; retry"))
        raise
    finally:
        del _attempt_by_url[url]
    return client
