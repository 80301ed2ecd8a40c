"""The read port of a node: its tickets and connections. `gimmal.wire.direct_reads` has the protocol.

Everything runs in the thread of the event loop, and nothing blocks. In each turn, the node takes at most the bytes of
one request from a connection, also within TLS, so none can keep the loop busy. The node queues no reply: if the kernel
does not take one, the client has not read the earlier ones, and loses its connection.

One client can get many tickets, and send on all their connections at once. So the reads of one turn also share
`TURN_S`. The connections that are readable after that are *postponed*, and later turns read them in that order.

A connection is *new* until it has shown a ticket. New ones are few and short-lived, and get a few reads and no reply.
Accepting and reading them shares a small part of the processor time, because a stranger can make a handshake of TLS
take milliseconds. When that is spent, they wait for the next sweep, and further ones wait in the kernel's backlog.
"""

import asyncio
import errno
import logging
import secrets
import socket
import time
import weakref
from collections.abc import Callable
from typing import Final

from gimmal.errors import ConfigError, RemoteProtocolError
from gimmal.node.clients import Header
from gimmal.node.config import NodeConfig
from gimmal.security import tls
from gimmal.system.endpoints import listen_on
from gimmal.wire.direct_reads import CONNECTIONS_MAX, LENGTH_BYTES, REQUEST_BYTES_MAX, RESULT_BYTES_MAX, body_of, framed
from gimmal.wire.limits import HANDSHAKE_TIMEOUT_S
from gimmal.wire.messages import TICKET_NAME_BYTES, TICKET_SECRET_BYTES, Ticket

logger = logging.getLogger("gimmal.node")

NEW_MAX: Final = 64
NEW_READS_MAX: Final = 12  # with TLS, a client sends three times, and the network may split each
NEW_CPU_S = 0.05  # between two sweeps
TURN_S: Final = 0.01  # for all connections with a ticket; about what the client port takes in one turn
IDLE_FOR_S: Final = 60
_SWEEP_EVERY_S: Final = 1.0
_BACKLOG: Final = 1_024
_PORT_MAX: Final = 65_535
_TICKET_BYTES: Final = TICKET_NAME_BYTES + TICKET_SECRET_BYTES
_RECEIVED_BYTES_MAX: Final = LENGTH_BYTES + REQUEST_BYTES_MAX + 1  # one more shows that there is too much


class _IssuedTicket:
    """The ticket of one ZeroMQ connection, and the connections that use it. `key` is its public key, if any."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.name = secrets.token_bytes(TICKET_NAME_BYTES)
        self.secret = secrets.token_bytes(TICKET_SECRET_BYTES)
        self.proof = secrets.token_bytes(TICKET_SECRET_BYTES)
        self.connections: set[_Connection] = set()


class _Connection:
    """One accepted socket. `issued` is None while it is new."""

    def __init__(self, accepted: socket.socket | tls.AcceptedSocket) -> None:
        self.socket = accepted
        self.issued: _IssuedTicket | None = None
        self.received = b""
        self.reads_while_new = 0
        self.idle_sweeps = 0  # since it was accepted, or since its last read


class ReadPort:
    """The port, which may be closed: `problem` then says why. Its tickets tell clients the same.

    - `host`: the numeric host on which the node listens for clients.
    - `answer(key, body)` returns the frame that replies to a read of the client with a public key.
    - `room()` returns how many connections the port may have now.
    - `is_cut_off()` returns whether an injected fault drops the messages of clients.

    Raises:
        ConfigError: the node cannot listen on the port that its settings name.
    """

    def __init__(
        self,
        config: NodeConfig,
        host: str,
        answer: Callable[[str, bytes], bytes],
        room: Callable[[], int],
        is_cut_off: Callable[[], bool],
        *,
        has_keys: bool,
    ) -> None:
        self.problem = ""
        self._answer = answer
        self._room = room
        self._is_cut_off = is_cut_off
        self._issued_by_peer: dict[bytes, _IssuedTicket] = {}
        self._issued_by_name: dict[str, _IssuedTicket] = {}  # in hex
        self._new: dict[_Connection, None] = {}  # the oldest first
        self._new_cpu_s = 0.0  # what new connections have taken since the last sweep
        self._admitted: dict[_Connection, None] = {}
        self._postponed: dict[_Connection, None] = {}  # admitted and without a reader in the loop; the oldest first
        self._turn_s = 0.0  # what admitted connections have taken since `_begin_turn`, which is scheduled at TURN_S / 2
        self._tls = tls.server_context(self._secret_of) if has_keys and tls.HAS_PSK else None
        self._listener = self._listen(config, host, has_keys=has_keys)
        self._distance = config.effective_read_port - config.client_port if self._listener is not None else 0
        self._is_accepting = False
        self._loop: asyncio.AbstractEventLoop
        self._timer: asyncio.TimerHandle | None = None

    def _listen(self, config: NodeConfig, host: str, *, has_keys: bool) -> socket.socket | None:
        port = config.effective_read_port
        if not port:
            self.problem = "its read port is off"
            return None
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if has_keys and not tls.HAS_PSK:
            reason, level = tls.NEEDS_PSK, logging.INFO
        elif port > _PORT_MAX:  # the system would take the number modulo 65,536
            reason, level = f"there is no port {port}", logging.WARNING
        else:
            try:
                listener = listen_on(address)
            except OSError as error:
                reason, level = f"it cannot listen on {address}: {error}", logging.WARNING
            else:
                weakref.finalize(self, listener.close)  # for a server that is never started
                listener.listen(_BACKLOG)
                listener.settimeout(0.0)
                return listener
        if config.read_port is not None:
            raise ConfigError(f"node {config.name} cannot open its read port: {reason}. Change --read-port, or set off")
        self.problem = f"it has no read port: {reason}"
        logger.log(level, "node %s has no read port, so reads take longer: %s. See --read-port", config.name, reason)
        return None

    def start(self) -> None:
        """Begin to serve in the running event loop."""
        self._loop = asyncio.get_running_loop()
        if self._listener is not None:
            self._sweep(self._listener)

    def close(self) -> None:
        """Close the port and all its connections."""
        for connection in [*self._new, *self._admitted]:
            self._end(connection)
        if self._timer is not None:
            self._timer.cancel()
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()

    @property
    def connection_count(self) -> int:
        """The connections that have shown a ticket."""
        return len(self._admitted)

    # -- tickets --------------------------------------------------------------------------------------------------

    def ticket_for(self, peer: bytes, key: str, header: Header) -> Ticket:
        """Return the ticket of an open ZeroMQ connection. Report the end of that to `withdraw`."""
        if self.problem:
            return Ticket(*header, 0, b"", b"", b"", self.problem)
        issued = self._issued_by_peer.get(peer)
        if issued is None:
            issued = self._issued_by_peer[peer] = _IssuedTicket(key)
            self._issued_by_name[issued.name.hex()] = issued
        return Ticket(*header, self._distance, issued.name, issued.secret, issued.proof, "")

    def withdraw(self, peer: bytes) -> None:
        """End the ticket of a ZeroMQ connection, if it has one, and the connections that use it."""
        issued = self._issued_by_peer.pop(peer, None)
        if issued is not None:
            del self._issued_by_name[issued.name.hex()]
            for connection in list(issued.connections):
                self._end(connection)

    def _secret_of(self, name: str) -> bytes:
        issued = self._issued_by_name.get(name)
        return issued.secret if issued is not None else b""

    def _admit(self, connection: _Connection, body: bytes) -> bytes:
        """Check the first frame of a connection, and return the reply."""
        issued = self._issued_by_name.get(body[:TICKET_NAME_BYTES].hex())
        if issued is None or not secrets.compare_digest(issued.secret, body[TICKET_NAME_BYTES:]):
            raise RemoteProtocolError("the ticket is unknown")
        if len(self._admitted) >= self._room():
            raise RemoteProtocolError("the node has too many connections")
        if len(issued.connections) >= CONNECTIONS_MAX:  # the client has given one up, and its end has not arrived
            self._end(max(issued.connections, key=lambda other: other.idle_sweeps))
        del self._new[connection]
        self._admitted[connection] = None
        issued.connections.add(connection)
        connection.issued = issued
        return framed(issued.proof)

    # -- connections ----------------------------------------------------------------------------------------------

    def _accept(self, listener: socket.socket) -> None:
        if self._new_cpu_s < NEW_CPU_S:
            began_s = time.thread_time()
            self._add_connection(listener)
            self._new_cpu_s += time.thread_time() - began_s
        else:
            self._pause_accepting(listener)

    def _pause_accepting(self, listener: socket.socket) -> None:
        """Ignore the listener until the next sweep, because it stays readable."""
        self._loop.remove_reader(listener.fileno())
        self._is_accepting = False

    def _add_connection(self, listener: socket.socket) -> None:
        try:
            accepted, _ = listener.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                self._pause_accepting(listener)
            return
        try:
            accepted.settimeout(0.0)
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * RESULT_BYTES_MAX)  # room for any one reply
            connection = _Connection(accepted if self._tls is None else tls.AcceptedSocket(self._tls, accepted))
        except OSError:
            accepted.close()
            return
        if len(self._new) >= NEW_MAX:
            self._end(next(iter(self._new)))
        self._new[connection] = None
        self._loop.add_reader(accepted.fileno(), self._on_readable, connection)

    def _on_readable(self, connection: _Connection) -> None:
        if connection.issued is not None:
            if self._turn_s < TURN_S:
                self._read_admitted(connection)
            else:
                self._loop.remove_reader(connection.socket.fileno())
                self._postponed[connection] = None
        elif self._new_cpu_s < NEW_CPU_S:
            began_s = time.thread_time()
            self._read(connection)
            connection.reads_while_new += 1  # also without data, as within a handshake of TLS
            if connection.reads_while_new >= NEW_READS_MAX and connection in self._new:
                self._end(connection)
            self._new_cpu_s += time.thread_time() - began_s
        else:
            self._loop.remove_reader(connection.socket.fileno())  # until the next sweep

    def _read_admitted(self, connection: _Connection) -> None:
        """Read, and count the time. To save a callback for each read, short turns count as one until that matters."""
        before_s, began_s = self._turn_s, time.monotonic()
        self._read(connection)
        self._turn_s += time.monotonic() - began_s
        if before_s < TURN_S / 2 <= self._turn_s:
            self._loop.call_soon(self._begin_turn)

    def _begin_turn(self) -> None:
        """Renew the time of admitted connections, and give it to the postponed connections first."""
        self._turn_s = 0.0
        while self._postponed and self._turn_s < TURN_S:
            connection = next(iter(self._postponed))
            del self._postponed[connection]
            self._loop.add_reader(connection.socket.fileno(), self._on_readable, connection)
            self._read_admitted(connection)

    def _read(self, connection: _Connection) -> None:
        try:
            data = connection.socket.recv(_RECEIVED_BYTES_MAX)
        except tls.WOULD_BLOCK:
            return
        except OSError:
            data = b""
        if not data:
            self._end(connection)
        elif not self._is_cut_off():
            try:
                self._on_data(connection, connection.received + data)
            except (OSError, RemoteProtocolError):
                self._end(connection)

    def _on_data(self, connection: _Connection, received: bytes) -> None:
        issued = connection.issued
        body = body_of(received, _TICKET_BYTES if issued is None else REQUEST_BYTES_MAX)
        if body is None:
            connection.received = received
            return
        reply = self._admit(connection, body) if issued is None else self._answer(issued.key, body)
        connection.received, connection.idle_sweeps = b"", 0
        connection.socket.sendall(reply)

    def _end(self, connection: _Connection) -> None:
        if connection.issued is None:
            del self._new[connection]
        else:
            del self._admitted[connection]
            self._postponed.pop(connection, None)
            connection.issued.connections.remove(connection)
        self._loop.remove_reader(connection.socket.fileno())
        connection.socket.close()

    def _sweep(self, listener: socket.socket) -> None:
        """End the connections that are idle, and those whose descriptors the client port needs now."""
        for connections, limit_s in ((self._new, HANDSHAKE_TIMEOUT_S), (self._admitted, IDLE_FOR_S)):
            for connection in list(connections):
                connection.idle_sweeps += 1
                if connection.idle_sweeps * _SWEEP_EVERY_S > limit_s:
                    self._end(connection)
        for connection in list(self._admitted)[self._room() :]:
            self._end(connection)
        self._new_cpu_s = 0.0
        for connection in self._new:
            self._loop.add_reader(connection.socket.fileno(), self._on_readable, connection)
        if not self._is_accepting:
            self._is_accepting = True
            self._loop.add_reader(listener.fileno(), self._accept, listener)
        self._timer = self._loop.call_later(_SWEEP_EVERY_S, self._sweep, listener)
