"""Limits the connections of a node: in all, for each address, and per second.

libzmq accepts every connection, and reports its descriptor. `shutdown` on the descriptor ends the connection. Then
libzmq closes it, as if the peer had disconnected.

libzmq may close a descriptor at any time, and use its number again. So a connection is only used through a duplicate of
the descriptor, and only if the address of its peer is the same as at first. The duplicate has a fixed descriptor, which
works when no other is left.
"""

import fcntl
import logging
import resource
import socket
import struct
import sys
import termios
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from itertools import islice
from math import inf
from typing import Any, Final, Protocol

import zmq

from gimmal.node.net.backpressure import Backpressure, DescriptorView
from gimmal.node.net.handshake_log import FAILURES, HandshakeLog
from gimmal.node.net.peers import LINKS_MAX
from gimmal.node.net.sockets import NO_CONNECTION, BoundSocket, ReceivingSocket

BURST_S: Final = 10.0
ADDRESSES_MAX: Final = 16_384
_PER_SECOND_MIN: Final = 100.0
_LOOPBACK: Final = ("127.0.0.1", bytes(8))  # as `network_of` names 127.0.0.1 and ::1


class ConnectionRates:
    """A token bucket for each recent address. It holds `max_per_address` connections, and at least 1,000.

    With keys, a handshake takes about 1 ms of a node's CPU. An address may open the connections of `BURST_S` at once,
    as its clients do after a restart of the node. Loopback has no limit: health checks and local proxies use it.
    """

    def __init__(self, max_per_address: int) -> None:
        self._per_second = max(_PER_SECOND_MIN, max_per_address / BURST_S)
        self._buckets: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()  # used tokens, and as of when

    def admit(self, network: Hashable, now_s: float) -> bool:
        """Count a new connection; return False if its address has opened too many."""
        if network in _LOOPBACK:
            return True
        used, at_s = self._buckets.pop(network, (0.0, now_s))
        used = max(0.0, used - (now_s - at_s) * self._per_second)
        is_admitted = used + 1 <= BURST_S * self._per_second
        self._buckets[network] = used + is_admitted, now_s
        if len(self._buckets) > ADDRESSES_MAX:
            self._buckets.popitem(last=False)
        return is_admitted


IDLE_S: Final = 3.0
_CHECKED_MAX: Final = 16
"""Connections that are checked for each new one. The next one continues with others."""


class Connection(Protocol):
    """A connection, as the operating system sees it."""

    @property
    def network(self) -> Hashable:
        """The address that the connections are counted for."""

    def idle_s(self) -> float:
        """Return the seconds since data was sent or received; infinity if the connection has ended."""

    def shut_down(self) -> None:
        """End the connection."""


class ConnectionLimits:
    """Limits the connections of clients or nodes, in all and for each address. `closed` counts those over a limit.

    At a limit, a new connection replaces one that was idle for `IDLE_S`. If there is none, the new one is closed.
    Heartbeats are sent every second, so only abandoned and hostile connections are idle for that long. They can fill a
    node, but they do not keep others out.
    """

    def __init__(self, connections_max: int, max_per_address: int) -> None:
        self._connections_max = connections_max
        self._max_per_address = max_per_address
        self._connections: dict[Connection, None] = {}  # an ordered set: the one not checked for longest comes first
        self._by_network: dict[Hashable, dict[Connection, None]] = {}
        self._rates = ConnectionRates(max_per_address)
        self.closed = 0

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, connection: Connection, now_s: float) -> None:
        """Count a new connection. If a limit is reached, shut down an idle one or this one."""
        own = self._by_network.get(connection.network, {})
        if (
            not self._rates.admit(connection.network, now_s)
            or (len(own) >= self._max_per_address and not self._close_idle(own))
            or (len(self._connections) >= self._connections_max and not self._close_idle(self._connections))
        ):
            self.closed += 1
            connection.shut_down()
            return
        self._connections[connection] = None
        self._by_network.setdefault(connection.network, {})[connection] = None

    def remove(self, connection: Connection) -> None:
        """Forget a connection that has ended, if it counts."""
        if connection in self._connections:
            del self._connections[connection]
            own = self._by_network[connection.network]
            del own[connection]
            if not own:
                del self._by_network[connection.network]

    def _close_idle(self, connections: dict[Connection, None]) -> bool:
        """Shut down an idle connection; return whether one was found among those that were not checked for longest."""
        for connection in list(islice(connections, _CHECKED_MAX)):
            if connection.idle_s() >= IDLE_S:
                self.closed += 1
                self.remove(connection)
                connection.shut_down()
                return True
            del connections[connection]
            connections[connection] = None
        return False


logger = logging.getLogger("gimmal.node")

_EVENTS_PER_TURN: Final = 256
_ACCEPTED: Final = int(zmq.EVENT_ACCEPTED)
_DISCONNECTED: Final = int(zmq.EVENT_DISCONNECTED)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_TIMES: Final = struct.Struct("=44xI4xI")
"""Of `struct tcp_info` in linux/tcp.h: milliseconds since data was last sent, and received."""
_IPV4_IN_IPV6: Final = "::ffff:"
_IPV6_NETWORK_BYTES: Final = 8
_SILENT_S: Final = 3.0
_SLOW_BYTES: Final = 64 * 1024
_DESCRIPTORS_PER_LINK: Final = 5
_OTHER_DESCRIPTORS: Final = 64


def shares(descriptors: int) -> tuple[int, int]:
    """Return how many connections of clients and of other nodes fit into a process with this limit of descriptors.

    Connections from and to other nodes, and files, need up to one half of it.
    """
    from_nodes = min(2 * LINKS_MAX, descriptors // 8)
    own = min(LINKS_MAX * _DESCRIPTORS_PER_LINK + _OTHER_DESCRIPTORS + from_nodes, descriptors // 2)
    return descriptors - own, from_nodes


class AcceptedConnection:
    """A connection that libzmq has accepted. Raises OSError if it has ended."""

    def __init__(self, view: DescriptorView, descriptor: int) -> None:
        self._view = view
        self._descriptor = descriptor
        with view.open(descriptor) as one:
            self._peer = one.getpeername()
        if not isinstance(self._peer, tuple):  # another socket of the process has its descriptor now
            raise ConnectionError("the connection has ended")
        self.network = network_of(self._peer[0])
        self.host: str = self._peer[0].removeprefix(_IPV4_IN_IPV6)

    def idle_s(self) -> float:
        """Return the seconds since data was sent or received; infinity if the connection has ended."""
        try:
            with self._view.open(self._descriptor) as one:
                if one.getpeername() != self._peer:
                    return inf
                sent_ms, received_ms = _TIMES.unpack(one.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TIMES.size))
                return float(min(sent_ms, received_ms) / 1000)
        except OSError:
            return inf

    def shut_down(self) -> None:
        """End the connection."""
        try:
            with self._view.open(self._descriptor) as one:
                if one.getpeername() == self._peer:
                    one.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # it has ended


def network_of(host: str) -> Hashable:
    """Return what connections are counted for: an IPv4 address, or the network of an IPv6 address (/64).

    The hosts of an IPv6 network can choose any address in it.
    """
    host = host.partition("%")[0]
    if ":" not in host:
        return host
    if host.startswith(_IPV4_IN_IPV6) and "." in host:
        return host.removeprefix(_IPV4_IN_IPV6)
    return socket.inet_pton(socket.AF_INET6, host)[:_IPV6_NETWORK_BYTES]


class ConnectionMonitor(ReceivingSocket):
    """Receives the events of one bound socket, and counts its connections."""

    def __init__(
        self,
        bound: BoundSocket,
        limits: ConnectionLimits,
        view: DescriptorView,
        on_accepted: Callable[[int], None],
    ) -> None:
        super().__init__(bound.events)
        self._bound = bound
        self._check_at_s: dict[bytes, float] = {}  # by peer that has sent a keepalive
        self._handshakes = HandshakeLog(bound.domain)
        self._limits = limits
        self._view = view
        self._on_accepted = on_accepted
        self._connection_by_descriptor: dict[int, AcceptedConnection] = {}
        self._open_connections = bound.connections
        self._open_connections.read_events = self._receive_all

    def use_secret(self, secret: bytes) -> None:
        """Let the bound socket use another key. That ends its connections, which libzmq does not report."""
        self._receive_all()
        for descriptor in self.descriptors:
            self._process(_DISCONNECTED, descriptor)
        self._bound.use_secret(secret)
        self._use(self._bound.events)

    def _receive_all(self) -> None:
        while self.has_more():
            self.receive()

    def receive(self) -> bool:
        """Process events; return whether the limit of one turn was reached before all were processed."""
        try:
            for _ in range(_EVENTS_PER_TURN):
                event: Any = self._socket.recv_multipart(_NOBLOCK)[0]
                kind, value = struct.unpack("=HI", event)
                if kind & FAILURES:
                    self._handshakes.on_failure(kind, value)
                else:
                    self._process(kind, value)
        except zmq.Again:
            self._handshakes.confirm()
            return False
        return True

    def _process(self, kind: int, descriptor: int) -> None:
        if kind == _ACCEPTED:
            self._open_connections.on_accepted(descriptor)
        else:
            self._open_connections.on_closed(descriptor)
            self._handshakes.on_closed(descriptor, time.monotonic())
        before = self._connection_by_descriptor.pop(descriptor, None)
        if before is not None:  # also if libzmq has not reported its end
            self._limits.remove(before)
        if kind == _ACCEPTED:
            try:
                connection = AcceptedConnection(self._view, descriptor)
            except OSError:
                return  # it has ended
            self._handshakes.on_accepted(descriptor, connection.host)
            self._connection_by_descriptor[descriptor] = connection
            self._limits.add(connection, time.monotonic())
            self._on_accepted(descriptor)

    @property
    def descriptors(self) -> list[int]:
        """The descriptors of all connections of this socket."""
        return list(self._connection_by_descriptor)

    def on_keepalive(self, peer: bytes, now_s: float) -> None:
        """Expect ZeroMQ heartbeats from a peer."""
        self._check_at_s[peer] = now_s + _SILENT_S

    def end_silent(self, now_s: float) -> None:
        """End the connections whose heartbeats have stopped: their clients hang.

        libzmq does so only if the last frame was a heartbeat. Any other one cancels its timer.
        """
        for peer in [peer for peer, at_s in self._check_at_s.items() if at_s <= now_s]:
            del self._check_at_s[peer]
            descriptor = self._open_connections.descriptor_by_peer.get(peer, NO_CONNECTION)
            if (connection := self._connection_by_descriptor.get(descriptor)) is None:
                continue
            if (idle_s := connection.idle_s()) >= _SILENT_S:
                connection.shut_down()
            else:
                self._check_at_s[peer] = now_s + _SILENT_S - idle_s

    def shut_down(self, descriptor: int) -> None:
        """End a connection of this socket."""
        connection = self._connection_by_descriptor.get(descriptor)
        if connection is not None:
            connection.shut_down()


def _unsent_bytes(descriptor: int) -> int:
    try:
        return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0  # it has ended


class Connections:
    """All connections that the node has accepted. `monitors` have to be read when they are signalled.

    `for_clients` are the sockets for requests and for subscribers.

    Clients share `connections_max` connections, with `max_per_address` of each address. Nodes have connections of their
    own, so that clients do not keep a node out of its cluster.
    """

    def __init__(
        self,
        for_clients: tuple[BoundSocket, BoundSocket],
        for_nodes: BoundSocket,
        connections_max: int,
        max_per_address: int,
    ) -> None:
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        possible, max_from_nodes = shares(descriptors)
        if possible < connections_max:
            logger.warning(
                "connections limited to %d instead of %d: the process may open %d files. Raise its limit (ulimit -Hn)",
                *(possible, connections_max, descriptors),
            )
        self._clients = ConnectionLimits(min(connections_max, possible), max_per_address)
        self._nodes = ConnectionLimits(max_from_nodes, max_from_nodes)
        self._view = DescriptorView()
        requests, subscribers = for_clients
        self._backpressure = Backpressure(requests.progress, subscribers.progress)
        self.requests = ConnectionMonitor(requests, self._clients, self._view, self._backpressure.add_client)
        self._subscribers = ConnectionMonitor(subscribers, self._clients, self._view, self._backpressure.add_subscriber)
        self._from_nodes = ConnectionMonitor(for_nodes, self._nodes, self._view, lambda descriptor: None)
        self.monitors = self.requests, self._subscribers, self._from_nodes

    def slow_subscribers(self, relayed: Iterable[int]) -> list[int]:
        """Return the descriptors of the subscribers for which messages wait in the operating system."""
        descriptors = *self._subscribers.descriptors, *relayed
        return [descriptor for descriptor in descriptors if _unsent_bytes(descriptor) > _SLOW_BYTES]

    def end_client(self, descriptor: int) -> None:
        """End the connection of a client for requests."""
        self.requests.shut_down(descriptor)

    def end_subscriber(self, descriptor: int) -> None:
        """End the connection of a subscriber."""
        self._subscribers.shut_down(descriptor)

    def end_nodes(self) -> None:
        """End the connections of all other nodes. They connect again."""
        for descriptor in self._from_nodes.descriptors:
            self._from_nodes.shut_down(descriptor)

    def status(self) -> dict[str, int]:
        """Return the counters for the status of the node."""
        return {
            "connections": len(self._clients),
            "node_connections": len(self._nodes),
            "connections_refused": self._clients.closed + self._nodes.closed,
            "connections_paused": self._backpressure.pauses,
        }

    def close(self) -> None:
        """Stop watching, and close the descriptors that belong to no monitor."""
        self._backpressure.close()
        self._view.close()
