"""The sockets on which a node listens: ROUTERs for clients and for other nodes, and an XPUB for subscribers.

A message is one frame after the identity of its connection. The identity is only a return address: it proves nothing.
No call blocks.

ROUTERs ignore the identities that peers choose, and number the connections. Otherwise a peer could choose the next
number, and libzmq 4.3.5 would abort the process: `docs/internals/decisions.md#connection-identities`.

The receive queues have no ZeroMQ limit (RCVHWM 0). With a limit, libzmq 4.3.5 aborts the process when a connection
breaks while its queue is full and contains a ZeroMQ heartbeat. Any peer could cause that. So the node limits the work
of one turn instead, and reads the rest in the next turn. `connections` ends a connection of which too much waits.
"""

import struct
from collections.abc import Callable, Mapping
from functools import partial
from itertools import count
from typing import Final, TypeAlias

import zmq
import zmq.backend

from gimmal.compilation import mypyc_attr
from gimmal.node.net.handshake_log import FAILURES
from gimmal.node.pubsub.routes import EFFORT_PER_TURN, NO_CONNECTION
from gimmal.system.endpoints import PROBE_AFTER_S, PROBE_EVERY_S, PROBES_MAX, unmapped
from gimmal.system.posix import os, select
from gimmal.wire import limits, topics

_NUMBERS: Final = 2**32


class OpenConnections:
    """The open connections of one socket that have sent a message: `descriptor_by_peer`.

    `read_events` processes the events that wait. `on_ended` is called with each peer whose connection has ended.

    libzmq reports the end of a connection with its descriptor, but messages with the identity of their connection. The
    first message of a peer is received with both (`add`). Events are read before each answer: so a message that is
    produced after a worker was killed is not granted to it.

    If the node was busy or paused, messages of an ended connection may wait while another one has its descriptor. An
    identity ends with the number of the connection, which shows the later one.
    """

    def __init__(self) -> None:
        self.descriptor_by_peer: dict[bytes, int] = {}
        self.read_bytes_by_peer: dict[bytes, int] = {}
        self.discarded: set[bytes] = set()  # peers whose waiting messages are dropped
        self.read_events: Callable[[], object] = lambda: None
        self.on_ended: Callable[[bytes], object] = lambda peer: None
        self._peer_by_descriptor: dict[int, bytes] = {}
        self._accepted: set[int] = set()  # descriptors

    def is_open(self, peer: bytes) -> bool:
        """Return whether the connection of a peer is open now."""
        self.read_events()
        return peer in self.descriptor_by_peer

    def add(self, peer: bytes, descriptor: int) -> None:
        """Add a peer with its first message, unless its connection has ended since it was sent."""
        self.read_events()
        before = self._peer_by_descriptor.get(descriptor)
        if before is not None and _is_later(peer, before):
            self.on_accepted(descriptor)
        if descriptor in self._accepted and descriptor not in self._peer_by_descriptor:
            self._peer_by_descriptor[descriptor] = peer
            self.descriptor_by_peer[peer] = descriptor
            self.read_bytes_by_peer[peer] = 0

    def read_bytes(self, descriptor: int) -> int:
        """Return the bytes that were read from a connection. Any thread may call this."""
        return self.read_bytes_by_peer.get(self._peer_by_descriptor.get(descriptor, b""), 0)

    def discard_input(self, descriptor: int) -> None:
        """Drop the waiting messages of a connection that the node ends. Any thread may call this.

        ZeroMQ connects again at once. If the node processed them, those of many connections would pile up.
        """
        if (peer := self._peer_by_descriptor.get(descriptor)) is not None:
            self.discarded.add(peer)

    def on_accepted(self, descriptor: int) -> None:
        """Process that a connection was accepted."""
        self.on_closed(descriptor)  # libzmq may not have reported the end of the previous one
        self._accepted.add(descriptor)

    def on_closed(self, descriptor: int) -> None:
        """Process that a connection has ended."""
        self._accepted.discard(descriptor)
        peer = self._peer_by_descriptor.pop(descriptor, None)
        if peer is not None:
            del self.descriptor_by_peer[peer], self.read_bytes_by_peer[peer]
            self.on_ended(peer)


def _is_later(peer: bytes, other: bytes) -> bool:
    """Return whether a connection was accepted after another one. The numbers start again after 2^32 connections."""
    difference = int.from_bytes(peer[1:]) - int.from_bytes(other[1:])
    return 0 < difference % _NUMBERS < _NUMBERS // 2


_RECEIVE_FRAMES_MAX: Final = 256
_RECEIVE_BYTES_MAX: Final = 128 * 1024
"""To process 128 KiB of small values takes up to 10 ms. Replies and heartbeats leave at the end of the turn."""

SKIPPED_FRAMES_MAX: Final = 4_096
"""Further frames of a malformed message that one turn drops, in about 2 ms. libzmq accepts any number of them."""

_FEW_FRAMES: Final = 4
"""To ask a socket so many times whether it has more costs as much as the exception of one that is empty."""

_REFUSAL_BYTES_MAX: Final = 64 + 20
"""The greeting, and an ERROR of 12 bytes. A READY in its place has at least 28: https://rfc.zeromq.org/spec/23."""
_WELCOME_BYTES: Final = 170
"""With keys, this command comes between them: https://rfc.zeromq.org/spec/26."""
_FRAMING_BYTES: Final = limits.FRAMING_BYTES_MAX
_USER_ID: Final = "User-Id"
_EVENT_BYTES_MAX: Final = topics.TOPIC_BYTES_MAX + 256  # the ZeroMQ handshake has to fit too
# Plain integers: arithmetic on pyzmq's enumerations costs more than a send.
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_RCVMORE: Final = int(zmq.RCVMORE)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_NOBLOCK_SNDMORE: Final = int(zmq.NOBLOCK) | int(zmq.SNDMORE)

send_frame: Final = zmq.backend.Socket.send
"""`zmq.Socket.send` without its interpreted wrapper, which only adds options for other types of sockets."""

Options: TypeAlias = Mapping[zmq.SocketOption, int | bytes]
_Context: TypeAlias = zmq.Context[zmq.Socket[bytes]]

_CONNECTION_EVENTS: Final = int(zmq.EVENT_LISTENING | zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
_monitor_numbers: Final = count()
_NO_KEYS: Final[Options] = {}
_OPTIONS: Final[Options] = {
    zmq.LINGER: 0,
    # Without a domain, libzmq reads a connection that has no greeting as ZMTP 1.0, in which HTTP headers are valid
    # frames. Any web page could then send commands to a node on loopback. Sockets with keys set a domain of their own.
    zmq.ZAP_DOMAIN: b"gimmal",
    zmq.HANDSHAKE_IVL: limits.HANDSHAKE_TIMEOUT_S * 1_000,
    zmq.BACKLOG: 1_024,
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: PROBE_AFTER_S,
    zmq.TCP_KEEPALIVE_INTVL: PROBE_EVERY_S,
    zmq.TCP_KEEPALIVE_CNT: PROBES_MAX,
    zmq.RCVHWM: 0,
    zmq.IPV6: 1,
}


@mypyc_attr(allow_interpreted_subclasses=True)
class ReceivingSocket:
    """A socket that a loop can wait for."""

    def __init__(self, socket: zmq.Socket[bytes]) -> None:
        self._use(socket)

    def _use(self, socket: zmq.Socket[bytes]) -> None:
        self._socket = socket
        self._poller = select.poll()
        self._poller.register(self.fileno(), select.POLLIN)

    def fileno(self) -> int:
        """Return the edge-triggered descriptor that signals a change of state."""
        return self._socket.getsockopt(zmq.FD)  # type: ignore[return-value] # pyzmq types it as int or bytes

    def is_signalled(self) -> bool:
        """Return whether the descriptor signals now."""
        return bool(self._poller.poll(0))

    def has_more(self) -> bool:
        """Return whether frames wait. A send clears the signal of the descriptor, so check this after sending."""
        return bool(self._socket.getsockopt(_EVENTS) & _POLLIN)  # type: ignore[operator] # likewise

    def close(self) -> None:
        """Close the socket, and drop messages that are not sent yet."""
        self._socket.close()


class BoundSocket(ReceivingSocket):
    """A bound socket of one type. The constructor raises `zmq.ZMQError` if the address cannot be bound.

    With keys, `key_by_descriptor` has the public keys of the connections that have sent a message. `events`
    receives those of all connections, also of the first ones. `refusal_bytes_max` is the most that the socket sends to
    a connection that it does not admit.
    """

    def __init__(self, context: _Context, address: str, kind: int, options: Options) -> None:
        self._url = f"tcp://{address}"
        self._options = {**_OPTIONS, **options}
        super().__init__(self._bind(context.socket(kind)))
        _, self._listener = struct.unpack("=HI", self.events.recv_multipart()[0])  # the first one is LISTENING
        host, _, port = self._socket.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://").rpartition(":")
        self.host = unmapped(host.strip("[]"))  # numeric, also if the address names an interface
        self.port = int(port)
        self.refusal_bytes_max = _REFUSAL_BYTES_MAX + (_WELCOME_BYTES if zmq.CURVE_SERVER in options else 0)
        self.connections = OpenConnections()
        self.key_by_descriptor: dict[int, str] = {}

    def _bind(self, socket: zmq.Socket[bytes]) -> zmq.Socket[bytes]:
        for option, value in self._options.items():
            socket.setsockopt(option, value)
        endpoint = f"inproc://connections-{next(_monitor_numbers)}"
        socket.monitor(endpoint, _CONNECTION_EVENTS | (FAILURES if zmq.CURVE_SERVER in self._options else 0))
        self.events: zmq.Socket[bytes] = socket.context.socket(zmq.PAIR)
        self.events.setsockopt(zmq.LINGER, 0)
        self.events.setsockopt(zmq.RCVHWM, 0)  # with a limit, libzmq would stop all connections until events are read
        self.events.connect(endpoint)
        socket.bind(self._url)
        return socket

    def use_secret(self, secret: bytes) -> None:
        """End all connections, and accept new ones with another key. `fileno` and `events` change.

        The port stays open: a refused connection would prove to other nodes that this process has ended.
        """
        self._listener = os.dup(self._listener)
        os.set_blocking(self._listener, False)  # until the old one is closed, both may try to accept a connection
        self._options |= {zmq.CURVE_SECRETKEY: secret, zmq.USE_FD: self._listener}
        self.key_by_descriptor.clear()
        self._end_events()
        self._use(self._bind(self._unbind()))
        self.events.recv_multipart()  # LISTENING

    def _unbind(self) -> zmq.Socket[bytes]:
        """End all connections, and return the socket to bind next."""
        self._socket.unbind(self._socket.getsockopt_string(zmq.LAST_ENDPOINT))
        return self._socket

    def _end_events(self) -> None:
        self._socket.disable_monitor()  # first: libzmq would wait for a reader of the events
        self.events.close()

    def close(self) -> None:
        """Close the socket and that for its events."""
        if not self._socket.closed:
            self._end_events()
        super().close()

    def _source_of(self, frame: zmq.Frame) -> int:
        """Return the descriptor of the connection that a frame came from. With keys, store that of the connection."""
        try:
            descriptor = int(frame.get(zmq.SRCFD))
        except zmq.ZMQError:
            return NO_CONNECTION
        if descriptor != NO_CONNECTION and zmq.CURVE_SERVER in self._options:
            self.key_by_descriptor[descriptor] = _key_of(frame)
        return descriptor

    @property
    def domain(self) -> str:
        """The ZAP domain, which names the port in log lines."""
        return self._socket.getsockopt_string(zmq.ZAP_DOMAIN)


class ClientSocket(BoundSocket):
    """A ROUTER, which receives each message with the identity of its sender, and can reply to it.

    `dropped` counts messages that could not be sent. `must_check` is set while frames may wait without a signal. `send`
    sets it, so that no sender can forget that.
    """

    def __init__(self, context: _Context, address: str, keys: Options = _NO_KEYS) -> None:
        size_max = limits.MESSAGE_BYTES_MAX + (limits.ENCRYPTION_BYTES if keys else 0)
        options = {zmq.ROUTER_MANDATORY: 1, zmq.MAXMSGSIZE: size_max, zmq.SNDHWM: 1_000}
        super().__init__(context, address, zmq.ROUTER, {**options, **keys})
        self.dropped = 0
        self.must_check = False

    def _use(self, socket: zmq.Socket[bytes]) -> None:
        # Set after the bind, this changes only the identities: connections already have a copy of the options.
        socket.setsockopt(zmq.ROUTER_RAW, 1)
        super()._use(socket)
        self._receive_peer: Callable[[], bytes] = partial(socket.recv, _NOBLOCK)
        self._skipped_peer = b""  # if not empty, the next frame of the socket is the rest of a message of this peer

    def _unbind(self) -> zmq.Socket[bytes]:
        """Return a new socket. ROUTER_RAW cannot be undone, and a bind with it would skip the handshake."""
        socket: zmq.Socket[bytes] = self._socket.context.socket(zmq.ROUTER)
        self._socket.close()
        return socket

    def receive(self, count_max: int = _RECEIVE_FRAMES_MAX) -> tuple[list[tuple[bytes, bytes | None]], bool]:
        """Return (peer, frame) pairs, and whether a limit was reached before the socket was found empty.

        A frame of None stands for a message of more than one frame. It may take further calls to drop all of them.
        """
        received: list[tuple[bytes, bytes | None]] = []
        if self._skipped_peer:
            self._skip_frames(self._skipped_peer)
            return received, True
        receive_peer, receive, get = self._receive_peer, self._socket.recv, self._socket.getsockopt
        read, discarded = self.connections.read_bytes_by_peer, self.connections.discarded
        size_bytes = 0
        try:
            for _ in range(count_max):
                peer = receive_peer()
                if peer in discarded:
                    receive(_NOBLOCK, copy=False)
                    if get(_RCVMORE):
                        self._skip_frames(peer)
                        break
                    continue
                # A ROUTER always has a frame behind the identity.
                frame: bytes = receive(_NOBLOCK) if peer in read else self._receive_first(peer)
                frame_bytes = len(frame) + _FRAMING_BYTES
                if peer in read:
                    read[peer] += frame_bytes
                if get(_RCVMORE):
                    received.append((peer, None))
                    self._skip_frames(peer)
                    break
                received.append((peer, frame))
                size_bytes += frame_bytes
                if size_bytes >= _RECEIVE_BYTES_MAX or count_max == 1:
                    break
                if len(received) <= _FEW_FRAMES and not self.has_more():
                    return received, False
        except zmq.Again:
            discarded.clear()
            return received, False
        return received, True

    def _skip_frames(self, peer: bytes) -> None:
        """Drop further frames of the present message. If it has too many for one turn, the next `receive` continues."""
        size_bytes = 0
        self._skipped_peer = peer
        for _ in range(SKIPPED_FRAMES_MAX):
            frame = self._socket.recv(_NOBLOCK, copy=False)
            size_bytes += len(frame) + _FRAMING_BYTES
            if not frame.more:
                self._skipped_peer = b""
                break
        if peer in self.connections.read_bytes_by_peer and peer not in self.connections.discarded:
            self.connections.read_bytes_by_peer[peer] += size_bytes

    def _receive_first(self, peer: bytes) -> bytes:
        """Receive the first frame of a peer, and with it the descriptor of its connection."""
        frame = self._socket.recv(_NOBLOCK, copy=False)
        self.connections.add(peer, self._source_of(frame))
        return frame.bytes

    def send(self, peer: bytes, frame: bytes | zmq.Frame) -> bool:
        """Send a frame; drop it, count it and return False if the client has disconnected or its queue is full."""
        self.must_check = True
        try:
            send_frame(self._socket, peer, _NOBLOCK_SNDMORE)
            send_frame(self._socket, frame, _NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                raise
            self.dropped += 1
            return False
        return True


class SubscriberSocket(BoundSocket):
    """The XPUB for subscribers. It receives subscription events, and sends messages to the subscribers of a topic.

    At most `waiting_max` messages are queued for each subscriber. Further ones are dropped for this subscriber only.
    `times_empty`, `is_behind` and `event_count_by_descriptor` show another thread how far the loop has processed the
    subscriptions. A later connection with the same descriptor continues its count.
    """

    def __init__(self, context: _Context, address: str, waiting_max: int, keys: Options = _NO_KEYS) -> None:
        size_max = _EVENT_BYTES_MAX + limits.ENCRYPTION_BYTES
        # Without XPUB_VERBOSE, a connection with a topic would hide later ones with the same, as after a reconnect.
        options = {zmq.MAXMSGSIZE: size_max, zmq.SNDHWM: waiting_max, zmq.XPUB_NODROP: 1, zmq.XPUB_VERBOSE: 1}
        super().__init__(context, address, zmq.XPUB, {**options, **keys})
        self.times_empty = 0
        self.event_count_by_descriptor: dict[int, int] = {}
        self.is_behind = False

    def has_more(self) -> bool:
        """Return whether events wait. libzmq first processes all subscriptions that have arrived."""
        self.is_behind = True
        self.is_behind = super().has_more()
        self.times_empty += not self.is_behind
        return self.is_behind

    def receive(self) -> tuple[list[tuple[bytes, int]], bool]:
        """Return subscription events, and whether the limit of one turn was reached before the socket was empty.

        An event comes with the descriptor of its connection, or with `NO_CONNECTION` if that has ended.
        """
        received: list[tuple[bytes, int]] = []
        counts = self.event_count_by_descriptor
        self.is_behind = True
        try:
            for _ in range(EFFORT_PER_TURN):
                frame = self._socket.recv(_NOBLOCK, copy=False)
                descriptor = self._source_of(frame)
                counts[descriptor] = counts.get(descriptor, 0) + 1
                received.append((frame.bytes, descriptor))
        except zmq.Again:
            self.times_empty, self.is_behind = self.times_empty + 1, False
            return received, False
        return received, True

    def send(self, topic: bytes, frame: bytes | zmq.Frame) -> bool:
        """Send a message to all subscribers of a topic; return False if a subscriber with a full queue misses it."""
        try:
            send_frame(self._socket, topic, _NOBLOCK_SNDMORE)
        except zmq.Again:
            # XPUB_NODROP refuses the send if one queue is full. Without it, the others receive the message.
            self._socket.setsockopt(zmq.XPUB_NODROP, 0)
            send_frame(self._socket, topic, _NOBLOCK_SNDMORE)
            send_frame(self._socket, frame, _NOBLOCK)
            self._socket.setsockopt(zmq.XPUB_NODROP, 1)
            return False
        send_frame(self._socket, frame, _NOBLOCK)
        return True


def _key_of(frame: zmq.Frame) -> str:
    """Return the public key of the connection that a frame came from, or an empty text, which is no client's key."""
    try:
        return str(frame.get(_USER_ID))
    except zmq.ZMQError:
        return ""


class KeyedClientSocket(ClientSocket):
    """A `ClientSocket` for clients with keys. `key_by_peer` has those of the messages that `receive` returned last.

    The key is read for each message, because the identity of a connection proves nothing.
    """

    def __init__(self, context: _Context, address: str, keys: Options) -> None:
        super().__init__(context, address, keys)
        self.key_by_peer: dict[bytes, str] = {}

    def _use(self, socket: zmq.Socket[bytes]) -> None:
        super()._use(socket)
        self._receive_peer = self._receive_peer_and_key

    def receive(self, count_max: int = _RECEIVE_FRAMES_MAX) -> tuple[list[tuple[bytes, bytes | None]], bool]:
        """Return messages as `ClientSocket` does."""
        self.key_by_peer = {}
        return super().receive(count_max)

    def _receive_peer_and_key(self) -> bytes:
        frame = self._socket.recv(_NOBLOCK, copy=False)
        peer = frame.bytes
        self.key_by_peer[peer] = _key_of(frame)
        return peer
