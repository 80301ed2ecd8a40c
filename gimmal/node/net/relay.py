"""Relays pub/sub messages through the client socket, for clients that may subscribe to some channels only.

The core gets the same events as from the XPUB, and clients get the same frames. A receiver (`gimmal.wire.topics`) also
subscribes to its channel or pattern, and to heartbeats. Frames that do not fit into a queue are dropped, and clients
detect that by the numbers. Protocol: `docs/explanation/channels.md`.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import zmq

from gimmal.node.net.authenticator import AccessControl
from gimmal.node.net.sockets import EFFORT_MAX, ClientSocket
from gimmal.security.access import Principal
from gimmal.wire import limits, topics
from gimmal.wire.codec import encode
from gimmal.wire.messages import ErrorCode, ErrorReply, Relayed, Subscribe, SubscribeReply
from gimmal.wire.permissions import SUBSCRIBE

if TYPE_CHECKING:
    from gimmal.node.core import NodeCore

SENDS_PER_TURN: Final = 2_000
_FRAME_BYTES: Final = 256
"""Approximate memory of a waiting frame besides its content."""

_TEXT_MAX: Final = 300


@dataclass(slots=True)
class _Connection:
    """A connection that has sent a `Subscribe`. Its receivers were checked against the permissions of `client`."""

    descriptor: int
    key: str
    client: Principal
    receivers: set[bytes] = field(default_factory=set)
    is_slow: bool = False


class Relay:
    """The relayed subscriptions of a node. After a call of `wake`, the loop has to call `turn` once.

    `end_connection` ends the connection with a descriptor.
    """

    def __init__(
        self,
        socket: ClientSocket,
        core: "NodeCore",
        end_connection: Callable[[int], object],
        wake: Callable[[], object],
    ) -> None:
        self._socket = socket
        self._core = core
        self._end_connection = end_connection
        self._wake = wake
        self._is_awake = False
        self._connections: dict[bytes, _Connection] = {}  # by peer
        self._routes: dict[bytes, Counter[bytes]] = {}  # numbers of receivers by topic, then by peer
        self._receiver_count = 0
        self._changed: OrderedDict[bytes, None] = OrderedDict()  # receivers whose event the core has yet to get
        self._reported: set[bytes] = set()  # receivers that the core has
        self._unsent: deque[tuple[bytes, bytes]] = deque()  # (topic, frame)
        self._unsent_bytes = 0

    @property
    def descriptors(self) -> list[int]:
        """The descriptors of the connections."""
        return [connection.descriptor for connection in self._connections.values()]

    # -- subscriptions --------------------------------------------------------------------------------------------

    def receive(self, peer: bytes, message: Subscribe, key: str, client: Principal) -> None:
        """Process a message of the client with this public key."""
        connection = self._connections.get(peer)
        if connection is None:
            descriptor = self._socket.connections.descriptor_by_peer.get(peer)
            if descriptor is None:
                return  # the connection has ended
            connection = self._connections[peer] = _Connection(descriptor, key, client)
            self._reply(peer, SubscribeReply(*self._core.data.header(), client.may_subscribe_to_all))
        for event in message.events:
            receiver = event[1:]
            if event[0] and receiver not in connection.receivers:
                self._add(peer, receiver)
            elif not event[0] and receiver in connection.receivers:
                self._remove(peer, receiver)

    def update(self, access: AccessControl) -> None:
        """End the subscriptions that the current permissions do not permit."""
        for peer, connection in list(self._connections.items()):
            client = access.client_of(connection.key)
            if client is None:
                self.on_connection_ended(peer)  # the authorizer ends it
            elif client != connection.client:
                connection.client = client
                for receiver in list(connection.receivers):
                    if not self._check_permission(peer, receiver):
                        self._remove(peer, receiver)

    def on_connection_ended(self, peer: bytes) -> None:
        """End the subscriptions of a connection."""
        if peer in self._connections:
            for receiver in list(self._connections[peer].receivers):
                self._remove(peer, receiver)
            del self._connections[peer]

    def _add(self, peer: bytes, receiver: bytes) -> None:
        if not self._check_permission(peer, receiver):
            return
        connection = self._connections[peer]
        if len(connection.receivers) >= limits.RELAYED_RECEIVERS_MAX:
            reason = f"this connection has reached {limits.RELAYED_RECEIVERS_MAX} subscriptions"
        elif self._receiver_count >= limits.RECEIVERS_MAX:
            reason = f"the node has reached {limits.RECEIVERS_MAX} subscriptions"
        else:
            connection.receivers.add(receiver)
            self._count(peer, receiver, 1)
            return
        self._refuse(peer, receiver, ErrorCode.TOO_MANY, reason)

    def _remove(self, peer: bytes, receiver: bytes) -> None:
        self._connections[peer].receivers.remove(receiver)
        self._count(peer, receiver, -1)

    def _count(self, peer: bytes, receiver: bytes, change: int) -> None:
        """Add or remove the routes of a receiver, and queue its event for the core."""
        self._receiver_count += change
        for topic in (receiver, topics.topic_received(receiver), topics.HEARTBEAT):
            peers = self._routes.setdefault(topic, Counter())
            peers[peer] += change
            if not peers[peer]:
                del peers[peer]
            if not peers:
                del self._routes[topic]
        if receiver in self._routes or receiver in self._reported:
            self._changed[receiver] = None
            self._request_turn()
        else:
            del self._changed[receiver]

    def _check_permission(self, peer: bytes, receiver: bytes) -> bool:
        """Return whether a connection may have a receiver; otherwise send the refusal."""
        client = self._connections[peer].client
        if client.may_subscribe_to(topics.topic_received(receiver)):
            return True
        text = f"{client.explain([SUBSCRIBE])[:_TEXT_MAX]} (access file of node {self._core.name})"
        self._refuse(peer, receiver, ErrorCode.FORBIDDEN, text)
        return False

    def _refuse(self, peer: bytes, receiver: bytes, code: ErrorCode, text: str) -> None:
        error = ErrorReply(*self._core.data.header(), int(code), text)
        self._reply(peer, Relayed(b"", 0, 0, 0, receiver, encode(error)))

    def _reply(self, peer: bytes, message: SubscribeReply | Relayed) -> None:
        """Send a message whose loss a client would not detect. If its queue is full, it has to connect again."""
        if not self._socket.send(peer, encode(message)) and self._socket.connections.is_open(peer):
            self._end_connection(self._connections[peer].descriptor)
        self._request_turn()  # a send clears the signal of the socket

    # -- turns ----------------------------------------------------------------------------------------------------

    def publish(self, topic: bytes, frame: bytes) -> None:
        """Queue a frame for the subscribers of a topic; drop it if `RELAYED_BYTES_MAX` are waiting."""
        if topic in self._routes and self._unsent_bytes < limits.RELAYED_BYTES_MAX:
            self._unsent.append((topic, frame))
            self._unsent_bytes += len(frame) + _FRAME_BYTES
            self._request_turn()

    def _request_turn(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            self._wake()

    def turn(self) -> None:
        """Pass events to the core and frames to the socket, up to the limits of one turn."""
        self._is_awake = False
        effort = sends = 0
        while self._changed and effort < EFFORT_MAX:
            receiver, _ = self._changed.popitem(last=False)
            is_subscribed = receiver in self._routes
            (self._reported.add if is_subscribed else self._reported.remove)(receiver)
            event = bytes([is_subscribed]) + receiver
            self._core.data.on_subscription(event)
            effort += topics.effort_of(event)
        while self._unsent and sends < SENDS_PER_TURN:
            topic, frame = self._unsent.popleft()
            self._unsent_bytes -= len(frame) + _FRAME_BYTES
            sends += max(1, self._send(topic, frame))
        if self._changed or self._unsent:
            self._request_turn()

    def _send(self, topic: bytes, frame: bytes) -> int:
        """Send a frame to the subscribers of a topic, whose queues share one buffer; return their number."""
        peers = self._routes.get(topic, ())
        shared = zmq.Frame(encode(Relayed(b"", 0, 0, 0, topic, frame)), copy=True)
        for peer in peers:
            connection = self._connections[peer]
            was_slow, connection.is_slow = connection.is_slow, not self._socket.send(peer, shared)
            if connection.is_slow and not was_slow:
                self._core.data.on_slow_subscriber()
        return len(peers)
