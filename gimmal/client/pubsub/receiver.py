"""The network I/O of a client's subscriptions: connects to nodes, and receives their published messages.

It runs in the application's event loop, or for threads in that of a `ReceiverThread`.

If the inbox of a subscription is more than half full, the receiver pauses, so that messages wait at the nodes. If the
user has not caught up within `PAUSE_MAX_S`, the receiver continues, and that subscription drops messages instead.

A client with a key subscribes at the client addresses of nodes, by `RelayLinks`. A node replies to the first
`Subscribe` of each connection. A client that may subscribe to all channels then continues at the pub/sub address. Other
clients send all their receivers, and from then on the changes. ZeroMQ reconnects without notice, so a link sends a
`Subscribe` every second. Protocol: `docs/explanation/channels.md`.
"""

import asyncio
import contextlib
import logging
import math
import os
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from random import SystemRandom
from typing import Final, Protocol

import zmq

from gimmal.client.core.machine import ClientCore
from gimmal.client.net.sockets import NodeSockets, Socket
from gimmal.client.pubsub.inbox import Inbox
from gimmal.client.pubsub.subscriber import Action, SocketAction, Subscriber, SubscriptionState
from gimmal.errors import ClientClosed, NoRoute, RemoteProtocolError
from gimmal.security.key_pairs import ClientKey
from gimmal.wire import limits, topics
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import FROM_RELAYS, TO_SUBSCRIBERS, Message, Relayed, Subscribe, SubscribeReply


@dataclass(slots=True)
class RelayLink:
    """The connection to one node. `subscribed` has the topics that a SUB socket would have."""

    client_address: str
    socket: Socket
    subscribed: set[bytes] = field(default_factory=set)
    is_relaying: bool = False
    _events: list[bytes] = field(default_factory=list)

    def change(self, topic: bytes, *, is_subscribed: bool) -> None:
        """Add or remove a topic with the next `flush`."""
        (self.subscribed.add if is_subscribed else self.subscribed.discard)(topic)
        if self.is_relaying and topic[:1] == topics.RECEIVER:
            self._events.append(bytes([is_subscribed]) + topic)

    def subscribe_all(self) -> None:
        """Send all receivers, for a new connection."""
        self.is_relaying = True
        self._events += [b"\1" + topic for topic in self.subscribed if topic[:1] == topics.RECEIVER]
        self.flush()

    def flush(self) -> None:
        """Send the changes; without any, an empty message."""
        events, self._events = self._events, []
        for begin in range(0, max(1, len(events)), limits.SUBSCRIBE_MAX):
            message = Subscribe(b"", 0, 0, 0, tuple(events[begin : begin + limits.SUBSCRIBE_MAX]))
            with contextlib.suppress(zmq.Again):  # there is no connection, and the next one gets all receivers
                self.socket.send(encode(message), zmq.NOBLOCK)


class RelayLinks:
    """The links of one client, `by_address`: the pub/sub address of the node. Arguments are those of `NodeSockets`."""

    def __init__(
        self, options: Mapping[zmq.SocketOption, int], on_found: Callable[[], None], key: ClientKey | None
    ) -> None:
        self.sockets = NodeSockets(zmq.DEALER, options, on_found, key)
        self.by_address: dict[str, RelayLink] = {}

    def open(self, address: str, client_address: str) -> Socket:
        """Open a link to a client address that has none. Raises NoRoute if no descriptor is left."""
        link = self.by_address[address] = RelayLink(client_address, self.sockets.open(client_address))
        return link.socket

    def addresses_at(self, client_address: str) -> list[str]:
        """Return the pub/sub addresses whose links use a client address."""
        return [address for address, link in self.by_address.items() if link.client_address == client_address]

    def close(self, address: str) -> None:
        """Close a link, if there is one."""
        link = self.by_address.pop(address, None)
        if link is not None:
            self.sockets.close(link.client_address)


logger = logging.getLogger("gimmal.client")

PAUSE_MAX_S: Final = 0.5
_RESUME_AFTER_S: Final = 0.002
_MESSAGES_PER_TURN: Final = 500
"""Takes some milliseconds. With a low limit, a busy event loop would receive too slowly."""
_WAITING_MAX: Final = 4_096
_REFRESH_EVERY_S: Final = 1.0
_REFRESH_WITHIN_S: Final = 0.05
_WARN_EVERY_S: Final = 60.0
_OPTIONS: Final = {
    zmq.SNDHWM: 0,  # subscriptions are messages: a limit would drop some after a reconnect
    zmq.RCVHWM: _WAITING_MAX,
    zmq.MAXMSGSIZE: limits.PLAIN_FRAME_BYTES_MAX + limits.ENCRYPTION_BYTES,
}
_NOBLOCK: Final = int(zmq.NOBLOCK)
_RCVMORE: Final = int(zmq.RCVMORE)


class TableSource(Protocol):
    """What a receiver needs of its client: the cluster table, the address set, and a way to refresh the table."""

    core: ClientCore
    key: ClientKey | None

    def request_table_refresh(self) -> None:
        """Ask a node for a newer table, without waiting for it."""


class Receiver:
    """Receives for all subscriptions of one client, in the running event loop.

    `find_source` returns the source of the cluster table; None if the client no longer exists.
    """

    def __init__(self, find_source: Callable[[], TableSource | None]) -> None:
        source = find_source()
        if source is None or source.core.table is None:
            raise ClientClosed("this client was closed: connect a new one")
        self._find_source = find_source
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._subscriber = Subscriber(source.core.table, source.core.network, SystemRandom(), time.monotonic())
        self._sockets = NodeSockets(zmq.SUB, _OPTIONS, partial(_wake, weakref.ref(self)), source.key)
        self._relays = RelayLinks(_OPTIONS, partial(_wake, weakref.ref(self)), source.key)
        self._key = source.key
        self._confirmations: dict[SubscriptionState, asyncio.Future[None]] = {}
        self._half_full: dict[Inbox, float] = {}  # until when each may pause the receiver
        self._paused: set[str] = set()  # nodes that are not read from at present
        self._timer: asyncio.TimerHandle | None = None
        self._refresh_at = self._warn_at = -math.inf
        self._is_closed = False

    # -- subscriptions --------------------------------------------------------------------------------------------

    async def listen(self, topic: bytes, inbox: Inbox, timeout: float) -> SubscriptionState:
        """Subscribe an inbox to a topic; return when every later message will reach it.

        Raises:
            NoRoute: not all leaders replied within `timeout` seconds.
            Overloaded: a node accepts no more subscriptions.
            PermissionDenied: the key of the client has no permission to this topic.
        """
        if self._is_closed:
            raise ClientClosed("this client was closed: connect a new one")
        inbox.on_half_full = self._on_half_full
        subscription = self._subscriber.listen(topic, inbox, time.monotonic())
        confirmation = self._confirmations[subscription] = self._loop.create_future()
        self._finish_turn()
        try:
            async with asyncio.timeout(timeout):
                await confirmation
        except TimeoutError:
            if subscription.is_confirmed:
                return subscription  # the loop was busy, and read the reply after the deadline
            self.end(subscription)
            missing = sorted(subscription.unconfirmed)
            leaders = (
                f"the leader of partition {missing[0]}"
                if len(missing) == 1
                else f"the leaders of {len(missing)} partitions"
            )
            raise NoRoute(
                f"subscribe {inbox.name!r}: no reply from {leaders} within {timeout:g} s; check that the nodes run and "
                "that their pub/sub addresses are reachable from here"
            ) from None
        except BaseException:
            self.end(subscription)
            raise
        finally:
            self._confirmations.pop(subscription, None)
        return subscription

    def end(self, subscription: SubscriptionState) -> None:
        """End a subscription."""
        if self._loop.is_closed() or self._pid != os.getpid():
            return  # a child process shares the selector, and would end the parent's subscription
        subscription.inbox.end()
        self._half_full = {inbox: until for inbox, until in self._half_full.items() if inbox is not subscription.inbox}
        if not self._is_closed:
            self._subscriber.end(subscription)
            self._finish_turn()

    def forget(self, subscription: SubscriptionState) -> None:
        """End a subscription in the next turn of the loop. The garbage collector may call this in any thread."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self.end, subscription)

    def close(self) -> None:
        """End all subscriptions. Unconfirmed ones fail with `ClientClosed`."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        for address in [*self._sockets.by_address, *self._relays.by_address]:
            self._disconnect(address)
        self._sockets.close_all()
        self._relays.sockets.close_all()
        if self._loop.is_closed():
            return  # and with it all futures
        for inbox in self._subscriber.inboxes():
            inbox.end()
        for confirmation in self._confirmations.values():
            if not confirmation.done():
                confirmation.set_exception(ClientClosed("this client was closed"))

    # -- turns ----------------------------------------------------------------------------------------------------

    def _finish_turn(self) -> None:
        """Apply the actions on sockets, and set the timer for the next turn."""
        actions = self._subscriber.take_actions()
        for action in actions:
            self._apply(action)
        self._flush({action.address: None for action in actions})
        at = self._subscriber.next_deadline()
        if self._subscriber.needs_table_refresh:
            at = min(at, time.monotonic() + _REFRESH_WITHIN_S)
        if self._timer is not None:
            if self._timer.when() <= at:  # the clock of a loop is the monotonic one
                return
            self._timer.cancel()
            self._timer = None
        if at < math.inf:
            self._timer = self._loop.call_at(at, self._tick)

    def _flush(self, addresses: Iterable[str]) -> None:
        for address in addresses:
            if address in self._relays.by_address:
                self._relays.by_address[address].flush()
            self._loop.call_soon(self._receive, address)  # using a socket may consume the signal of a message

    def _tick(self) -> None:
        self._timer = None
        if self._is_closed:
            return
        source = self._find_source()
        if source is None:
            self.close()
            return
        now = time.monotonic()
        table = source.core.table
        if table is not None and table is not self._subscriber.table:
            self._subscriber.adopt(table)
        check = source.core.cluster_check
        for subscription in self._subscriber.fail_all(check.conflict) if check.conflict else ():
            self._settle(subscription)
        # A client for threads reads from its seeds only during a call.
        if (self._subscriber.needs_table_refresh or check.unchecked) and now >= self._refresh_at:
            self._refresh_at = now + _REFRESH_EVERY_S
            source.request_table_refresh()
        self._subscriber.tick(now)
        self._flush(self._relays.by_address)
        self._finish_turn()

    def _receive(self, address: str) -> None:
        """Handle the messages of a node, unless an inbox requires a pause."""
        socket = self._socket_of(address)
        if socket is None:
            return
        now = time.monotonic()
        receive, get = socket.recv, socket.getsockopt
        link = self._relays.by_address.get(address)
        try:
            for _ in range(_MESSAGES_PER_TURN):
                if self._half_full and self._must_pause(now):
                    self._pause_reading(address, socket)
                    return
                if link is not None:
                    self._take_relayed(address, link, receive(_NOBLOCK), now)
                    if socket.closed:
                        break
                    continue
                topic = receive(_NOBLOCK)
                frame = receive(_NOBLOCK) if get(_RCVMORE) else b""
                while get(_RCVMORE):
                    receive(_NOBLOCK)
                    frame = b""
                self._take(address, topic, frame, now)
        except zmq.Again:
            return
        self._loop.call_soon(self._receive, address)

    def _take_relayed(self, address: str, link: RelayLink, frame: bytes, now: float) -> None:
        try:
            message = decode(frame, FROM_RELAYS)
        except RemoteProtocolError as error:
            self._on_invalid(address, error, now)
            return
        if isinstance(message, Relayed):
            self._take(address, message.topic, message.frame, now)
        elif isinstance(message, SubscribeReply) and message.may_use_pubsub and not link.is_relaying:
            self._use_pubsub(address, link)
        else:
            link.subscribe_all()

    def _on_invalid(self, address: str, error: RemoteProtocolError, now: float) -> None:
        if now >= self._warn_at:
            self._warn_at = now + _WARN_EVERY_S
            logger.warning("invalid publication from node at %s: %s", address, error)

    def _take(self, address: str, topic: bytes, frame: bytes, now: float) -> None:
        try:
            message = decode(frame, TO_SUBSCRIBERS)
            subscription = self._subscriber.receive(address, topic, message, now)
        except RemoteProtocolError as error:
            self._on_invalid(address, error, now)
            return
        if subscription is not None:
            self._settle(subscription)
        if topic == topics.HEARTBEAT:
            self._on_heartbeat(address, message, now)

    def _on_heartbeat(self, address: str, heartbeat: Message, now: float) -> None:
        if not self._subscriber.is_right_node(address, heartbeat.source):
            if (link := self._relays.by_address.get(address)) is not None:
                self._relays.sockets.check_name(link.client_address, heartbeat.cluster, heartbeat.source, now)
            else:
                self._sockets.check_name(address, heartbeat.cluster, heartbeat.source, now)
        if self._subscriber.needs_table_refresh:
            self._finish_turn()

    def _settle(self, subscription: SubscriptionState) -> None:
        """Confirm a subscription, or end it with its error."""
        confirmation = self._confirmations.get(subscription)
        if confirmation is not None and not confirmation.done():
            if subscription.error is not None:
                confirmation.set_exception(subscription.error)
            else:
                confirmation.set_result(None)
        elif subscription.error is not None:
            self.forget(subscription)

    # -- slow subscriptions ---------------------------------------------------------------------------------------

    def _on_half_full(self, inbox: Inbox) -> None:
        """Allow an inbox to pause the receiver for up to `PAUSE_MAX_S`."""
        self._half_full.setdefault(inbox, time.monotonic() + PAUSE_MAX_S)

    def _must_pause(self, now: float) -> bool:
        """Return whether an inbox is more than half full and may still pause the receiver."""
        for inbox in [inbox for inbox in self._half_full if not inbox]:
            del self._half_full[inbox]
        return any(now < until and inbox.is_half_full for inbox, until in self._half_full.items())

    def _pause_reading(self, address: str, socket: "zmq.Socket[bytes]") -> None:
        """Stop reading from a node for 2 ms. Its descriptor is not watched meanwhile: it would signal all the time."""
        if address not in self._paused:
            self._paused.add(address)
            self._loop.remove_reader(_descriptor(socket))
            self._loop.call_later(_RESUME_AFTER_S, self._resume_reading, address)

    def _resume_reading(self, address: str) -> None:
        self._paused.discard(address)
        socket = self._socket_of(address)
        if socket is not None:
            self._loop.add_reader(_descriptor(socket), self._receive, address)
            self._receive(address)

    # -- sockets --------------------------------------------------------------------------------------------------

    def _apply(self, action: SocketAction) -> None:
        kind, address, topic = action
        if kind is Action.CONNECT:
            self._connect(address)
            return
        socket = self._socket_of(address)
        if socket is None:
            return  # its address is invalid
        if kind is not Action.DISCONNECT and address in self._relays.by_address:
            self._relays.by_address[address].change(topic, is_subscribed=kind is Action.SUBSCRIBE)
        elif kind is Action.SUBSCRIBE:
            socket.setsockopt(zmq.SUBSCRIBE, topic)
        elif kind is Action.UNSUBSCRIBE:
            socket.setsockopt(zmq.UNSUBSCRIBE, topic)
        else:
            self._disconnect(address)

    def _socket_of(self, address: str) -> "zmq.Socket[bytes] | None":
        link = self._relays.by_address.get(address)
        return link.socket if link is not None else self._sockets.by_address.get(address)

    def _connect(self, address: str) -> None:
        """Connect to a pub/sub address; with a key, first to the client address of its node."""
        try:
            if self._key is None:
                socket = self._sockets.open(address)
            elif (client_address := self._subscriber.client_address_of(address)) is not None:
                for previous in self._relays.addresses_at(client_address):
                    self._disconnect(previous)
                socket = self._relays.open(address, client_address)
            else:
                return
        except NoRoute as error:
            logger.warning("subscribe: %s", error)
            return
        self._loop.add_reader(_descriptor(socket), self._receive, address)

    def _use_pubsub(self, address: str, link: RelayLink) -> None:
        """Replace a link by a socket to the pub/sub address, unless no descriptor is left."""
        try:
            socket = self._sockets.open(address)
        except NoRoute:
            link.subscribe_all()
            return
        self._loop.remove_reader(_descriptor(link.socket))
        self._relays.close(address)
        for topic in sorted(link.subscribed):  # receivers come last
            socket.setsockopt(zmq.SUBSCRIBE, topic)
        self._loop.add_reader(_descriptor(socket), self._receive, address)

    def wake(self) -> None:
        """Connect to names in the next turn of the event loop. Any thread may call this."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._connect_found)

    def _connect_found(self) -> None:
        self._relays.sockets.connect_found()
        self._flush(self._relays.by_address)
        self._sockets.connect_found()
        for address in self._sockets.by_address:
            self._receive(address)  # connecting may have consumed the signal of a message

    def _disconnect(self, address: str) -> None:
        socket = self._socket_of(address)
        if socket is not None:
            self._loop.remove_reader(_descriptor(socket))
            self._sockets.close(address)
            self._relays.close(address)


def _wake(find: "weakref.ref[Receiver]") -> None:
    receiver = find()
    if receiver is not None:
        receiver.wake()


def _descriptor(socket: "zmq.Socket[bytes]") -> int:
    return socket.getsockopt(zmq.FD)  # type: ignore[return-value] # pyzmq types every option as int or bytes
