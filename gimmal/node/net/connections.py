"""Limits the connections of a node: their number, in all and for each address, and the input that waits for the node.

libzmq accepts every connection, and reads it as fast as it can. So the node cannot refuse a connection, and instead
closes one that exceeds a limit. A connection is *admitted* when its handshake is complete. If the cluster uses
credentials, a peer without valid ones is never admitted.
"""

import logging
import struct
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Final

import zmq

from gimmal.node.event_log import RateLimit
from gimmal.node.net.accepted import AcceptedConnection, DescriptorView, traffic_of
from gimmal.node.net.handshake_log import FAILURES, HandshakeLog
from gimmal.node.net.memory_watch import MemoryWatch
from gimmal.node.net.peers import LINKS_MAX
from gimmal.node.net.sockets import BoundSocket, ReceivingSocket, SubscriberSocket
from gimmal.node.net.subscriber_pacing import SubscriberPacing
from gimmal.node.pubsub.routes import NO_CONNECTION
from gimmal.system.calls import OwnProcess, Traffic
from gimmal.system.facilities import tcp_support
from gimmal.system.posix import resource
from gimmal.wire import limits

logger = logging.getLogger("gimmal.node")

_EVENTS_PER_TURN: Final = 256
_ACCEPTED: Final = int(zmq.EVENT_ACCEPTED)
_DISCONNECTED: Final = int(zmq.EVENT_DISCONNECTED)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_SILENT_S: Final = 3.0
_DESCRIPTORS_PER_LINK: Final = 5
_OTHER_DESCRIPTORS: Final = 64


class Connection:
    """A connection of a bound socket. Only the thread of the `MemoryWatch` calls `has_sent_too_much`."""

    def __init__(self, accepted: AcceptedConnection, bound: BoundSocket, now_s: float) -> None:
        self.accepted = accepted
        self._bound = bound
        self._waiting_bytes = 0.0
        self._checked = 0, 0, now_s  # bytes received, bytes read, and the time

    @property
    def is_admitted(self) -> bool:
        """Whether the connection is open, and its handshake complete.

        libzmq reports a complete handshake without its connection. But only then does it send more than a refusal.
        On a system without counters, each connection counts as admitted, so that a stranger cannot displace a client.
        """
        if not tcp_support().has_counters:
            return True
        traffic = self.accepted.traffic()
        return traffic is not None and traffic.sent_bytes > self._bound.refusal_bytes_max

    def has_sent_too_much(self, now_s: float) -> bool:
        """Return whether more than `INPUT_BYTES_MAX` wait that the event loop has not read."""
        descriptor = self.accepted.descriptor
        read_bytes, traffic = self._bound.connections.read_bytes(descriptor), self.accepted.traffic()
        if traffic is None or read_bytes != self._bound.connections.read_bytes(descriptor):
            return False  # both numbers have to be of the same time
        (received_before, read_before, before_s), self._checked = (
            self._checked,
            (traffic.received_bytes, read_bytes, now_s),
        )
        left_bytes = max(0, read_bytes - read_before) + limits.HEARTBEAT_BYTES_PER_S * (now_s - before_s)
        self._waiting_bytes = max(0.0, self._waiting_bytes + traffic.received_bytes - received_before - left_bytes)
        return self._waiting_bytes > limits.INPUT_BYTES_MAX


class _Group:
    """Connections that share a limit. `new` has those that may not be admitted yet, the oldest first."""

    def __init__(self) -> None:
        self.all: set[Connection] = set()
        self.new: OrderedDict[Connection, None] = OrderedDict()

    def pop_not_admitted(self) -> Connection | None:
        while self.new:
            connection, _ = self.new.popitem(last=False)
            if not connection.is_admitted:
                return connection
        return None


class ConnectionLimits:
    """Limits the connections of clients or nodes, in all and for each address. `closed` counts those over a limit.

    At a limit, a new connection replaces the oldest one that is not admitted. If all are, the new one is closed.
    """

    def __init__(self, connections_max: int, max_per_address: int) -> None:
        self._connections_max = connections_max
        self._max_per_address = max_per_address
        self._total = _Group()
        self._by_network: dict[Hashable, _Group] = {}
        self.closed = 0

    def __len__(self) -> int:
        return len(self._total.all)

    def add(self, connection: Connection) -> None:
        """Count a new connection. If that exceeds a limit, end another one or this one."""
        own = self._by_network.setdefault(connection.accepted.network, _Group())
        for group in (own, self._total):
            group.all.add(connection)
            group.new[connection] = None
        for group, count_max in ((own, self._max_per_address), (self._total, self._connections_max)):
            if len(group.all) > count_max:
                ended = group.pop_not_admitted() or connection
                self.closed += 1
                self.remove(ended)
                ended.accepted.reset()

    def remove(self, connection: Connection) -> None:
        """Forget a connection that has ended, if it counts."""
        if connection in self._total.all:
            own = self._by_network[connection.accepted.network]
            for group in (own, self._total):
                group.all.remove(connection)
                group.new.pop(connection, None)
            if not own.all:
                del self._by_network[connection.accepted.network]


def shares(descriptors: int) -> tuple[int, int]:
    """Return how many connections of clients and of other nodes fit into a process with this limit of descriptors.

    Connections from and to other nodes, and files, need up to one half of it.
    """
    from_nodes = min(2 * LINKS_MAX, descriptors // 8)
    own = min(LINKS_MAX * _DESCRIPTORS_PER_LINK + _OTHER_DESCRIPTORS + from_nodes, descriptors // 2)
    return descriptors - own, from_nodes


class ConnectionMonitor(ReceivingSocket):
    """Receives the events of one bound socket, and counts its connections. `overrun` of them have sent too much."""

    def __init__(self, bound: BoundSocket, counted: ConnectionLimits, view: DescriptorView) -> None:
        super().__init__(bound.events)
        self._bound = bound
        self._check_at_s: dict[bytes, float] = {}  # by peer that has sent a keepalive
        self._handshakes = HandshakeLog(bound.domain)
        self.overrun = 0
        self.on_accepted: Callable[[AcceptedConnection], None] = lambda accepted: None
        self._limits = counted
        self._view = view
        self._log_limit = RateLimit()
        self._connection_by_descriptor: dict[int, Connection] = {}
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
                kind, value = struct.unpack("=HI", self._socket.recv(_NOBLOCK))
                self._socket.recv(_NOBLOCK)  # the address of the socket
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
                accepted = AcceptedConnection(self._view, descriptor, self._bound.port)
            except OSError:
                return  # it has ended
            self._handshakes.on_accepted(descriptor, accepted.host)
            connection = Connection(accepted, self._bound, time.monotonic())
            self._connection_by_descriptor[descriptor] = connection
            self._limits.add(connection)
            self.on_accepted(accepted)

    def end_long_handshake(self, descriptor: int, traffic: Traffic) -> None:
        """End a connection that has sent more than a handshake, if it is one of this socket and is not admitted."""
        if traffic.sent_bytes <= self._bound.refusal_bytes_max:
            with suppress(OSError):
                accepted = AcceptedConnection(self._view, descriptor, self._bound.port)
                if accepted.cookie == traffic.cookie:
                    self._end_overrun(accepted)

    def end_far_ahead(self) -> None:
        """End the connections of which too much input waits, and drop that input."""
        now_s = time.monotonic()
        for connection in self._connection_by_descriptor.copy().values():
            if connection.has_sent_too_much(now_s):
                self._open_connections.discard_input(connection.accepted.descriptor)
                self._end_overrun(connection.accepted)

    def _end_overrun(self, accepted: AcceptedConnection) -> None:
        accepted.reset()
        self.overrun += 1
        if self._log_limit.allows(accepted.host, time.monotonic()):
            logger.warning("connection closed: %s has sent too much to port %d", accepted.host, self._bound.port)

    @property
    def descriptors(self) -> list[int]:
        """The descriptors of all connections of this socket."""
        return list(self._connection_by_descriptor)

    def address_of(self, descriptor: int) -> str:
        """Return the IP address of a connection; empty if it has ended."""
        connection = self._connection_by_descriptor.get(descriptor)
        return "" if connection is None else connection.accepted.host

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
            connection = self._connection_by_descriptor.get(descriptor)
            if connection is None or (idle_s := connection.accepted.idle_s(now_s)) is None:
                continue
            if idle_s >= _SILENT_S:
                connection.accepted.shut_down()
            else:
                self._check_at_s[peer] = now_s + _SILENT_S - idle_s

    def shut_down(self, descriptor: int) -> None:
        """End a connection of this socket."""
        connection = self._connection_by_descriptor.get(descriptor)
        if connection is not None:
            connection.accepted.shut_down()


class Connections:
    """All connections that the node has accepted. `monitors` have to be read when they are signalled.

    `for_clients` are the sockets for requests and for subscribers.

    Clients share `connections_max` connections, with `max_per_address` of each address. Nodes have connections of their
    own, so that clients do not keep a node out of its cluster.
    """

    def __init__(
        self,
        for_clients: tuple[BoundSocket, SubscriberSocket],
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
        self._possible, self._connections_max = possible, connections_max
        self._clients = ConnectionLimits(min(connections_max, possible), max_per_address)
        self._nodes = ConnectionLimits(max_from_nodes, max_from_nodes)
        self._view = DescriptorView()
        requests, subscribers = for_clients
        self.requests = ConnectionMonitor(requests, self._clients, self._view)
        self._subscribers = ConnectionMonitor(subscribers, self._clients, self._view)
        self._pacing = SubscriberPacing(subscribers)
        self._subscribers.on_accepted = self._pacing.add
        self._from_nodes = ConnectionMonitor(for_nodes, self._nodes, self._view)
        self.monitors = self.requests, self._subscribers, self._from_nodes
        self.process = OwnProcess()
        self._watch = MemoryWatch(self.process.resident_bytes, self._end_overrun)

    def _end_overrun(self) -> None:
        """End the connections that have sent too much. This runs in the thread of the watch.

        A busy loop has not read the events of new connections, so handshakes are searched among all descriptors.
        """
        for descriptor in self.process.descriptors():
            traffic = traffic_of(descriptor)
            if traffic is not None and traffic.received_bytes > limits.HANDSHAKE_BYTES_MAX:
                for monitor in self.monitors:
                    monitor.end_long_handshake(descriptor, traffic)
        self.requests.end_far_ahead()  # subscribers are paused, and nodes have flow control

    def room_for_direct_reads(self) -> int:
        """Return how many connections the read port may have. Clients can do without them, so the others come first."""
        return min(self._connections_max, (self._possible - len(self._clients)) // 2)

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
            "connections_paused": self._pacing.pauses,
            "connections_overrun": sum(monitor.overrun for monitor in self.monitors),
        }

    def close(self) -> None:
        """Stop watching, and close the descriptors that belong to no monitor."""
        self._watch.close()
        self._pacing.close()
        self.process.close()
        self._view.close()
