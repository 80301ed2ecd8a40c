"""The client's connections to the read ports of nodes. `gimmal.wire.direct_reads` has the protocol.

A caller takes a connection for one read, and puts it back only when it has the whole reply. So threads need no lock,
and after an exception or a cancellation no other call can get that reply: the connection is gone.

No call waits for a connection. Reads that find none take the ordinary way. After `MISSES_PER_CONNECTION` of them, the
next request also fetches a ticket, and a thread connects with it. After a failure or a late reply, the client leaves
the port alone for a pause, which doubles each time. Times are monotonic seconds.
"""

import math
import socket
import time
import weakref
from collections.abc import Container
from functools import partial
from typing import Any, Final

from gimmal.client import parameters
from gimmal.client.core.calls import Call
from gimmal.client.core.machine import ClientCore
from gimmal.client.net.resolver import start_without_waiting
from gimmal.errors import RemoteProtocolError
from gimmal.security import tls
from gimmal.system.endpoints import Endpoint
from gimmal.system.waiting import poll_of
from gimmal.timing.backoff import SLOW_RETRY_S
from gimmal.version import not_enabled
from gimmal.wire.codec import unpack_tree
from gimmal.wire.direct_reads import (
    CONNECTIONS_MAX,
    LENGTH_BYTES,
    REQUEST_BYTES_MAX,
    RESULT_BYTES_MAX,
    body_of,
    frame_of,
    framed,
)
from gimmal.wire.messages import TICKET_LEVEL, Ticket

MISSES_PER_CONNECTION = 32
"""A connection costs about as much as it saves in so many reads."""


_PAUSE_MAX_S: Final = 60.0
_PROVEN_AFTER_READS: Final = 1_000
"""So many direct reads save about as much time as one wait in vain costs. Only then does the pause begin anew."""
_RECEIVED_BYTES_MAX: Final = 32 * 1024  # above the size of a TLS record, of which `poll` would not show a remainder

NOT_TRIED: Final = "the client has not connected to the read port yet"
NOT_REACHED: Final = "the client does not reach the node"


class Port:
    """What a client has of the read port of one node. `problem` says why the last attempt has failed, or is empty."""

    def __init__(self) -> None:
        self.free: list[Connection] = []
        self.open: weakref.WeakSet[Connection] = weakref.WeakSet()  # also those in use
        self.problem = NOT_TRIED
        self.misses = 0
        self.asks_at = -math.inf  # the earliest time to fetch a ticket
        self.awaits_ticket = False
        self.replies = 0  # since the last pause began
        self._pause_s = SLOW_RETRY_S  # the length of the next pause
        self._paused_until = -math.inf

    def connect(self, client_port: Endpoint, ticket: Ticket, *, has_keys: bool) -> None:
        """Add a connection, or record why that has failed. This blocks."""
        host, port, *others = client_port.address
        endpoint = Endpoint(client_port.family, (host, port + ticket.distance, *others))
        try:
            connection = Connection(self, endpoint)
            connection.greet(ticket, has_keys=has_keys)
        except (OSError, OverflowError, RemoteProtocolError) as error:
            self.fail(f"cannot use the read port at {endpoint}: {error}")
        else:
            self.open.add(connection)
            self.free.append(connection)
            self.problem, self.asks_at = "", self._paused_until

    def fail(self, problem: str) -> None:
        """Record that an attempt to connect or a read has failed, and begin a pause before the next attempt."""
        now = time.monotonic()
        if now >= self._paused_until:  # the reads of several threads fail together, and count once
            pause_s = SLOW_RETRY_S if self.replies >= _PROVEN_AFTER_READS else self._pause_s
            self.replies, self._paused_until, self._pause_s = 0, now + pause_s, min(2 * pause_s, _PAUSE_MAX_S)
        self.problem, self.asks_at = problem, self._paused_until

    def on_silence(self, problem: str) -> None:
        """Close the free connections, because each of them could delay another call."""
        self.free.clear()
        self.fail(problem)


class Connection:
    """One connection to a read port. It closes with its last reference, so an interrupted call cannot leak it."""

    def __init__(self, port: Port, endpoint: Endpoint) -> None:
        self._port = weakref.ref(port)
        self._endpoint = endpoint
        self._socket = socket.socket(endpoint.family)
        self._close = weakref.finalize(self, self._socket.close)
        self.descriptor = self._socket.fileno()
        self._received = b""

    def greet(self, ticket: Ticket, *, has_keys: bool) -> None:
        """Connect and show the ticket. Raises OSError or RemoteProtocolError unless the node replies in time."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.settimeout(parameters.CONNECT_TIMEOUT_S)
        self._socket.connect(self._endpoint.address)
        if has_keys:
            self._socket = tls.shake_hands(self._socket, ticket.name, ticket.secret)
            self._close = weakref.finalize(self, self._socket.close)
        self._socket.settimeout(0.0)
        self._socket.sendall(framed(ticket.name + ticket.secret))
        poll, proof = poll_of(self.descriptor), None
        while proof is None:
            # on a slower link, each read would wait in vain
            if not poll.poll(1000 * parameters.DIRECT_READ_WAIT_S):
                raise TimeoutError(f"no reply within {parameters.DIRECT_READ_WAIT_S:g} s")
            proof = self._receive(len(ticket.proof))
        if proof != ticket.proof:
            raise RemoteProtocolError("another program replies there")

    def _receive(self, max_bytes: int) -> bytes | None:
        """Return the body of the reply, or None if it is not complete yet."""
        try:
            data = self._socket.recv(_RECEIVED_BYTES_MAX)
        except tls.WOULD_BLOCK:
            return None
        if not data:
            raise RemoteProtocolError("the connection was closed")
        received = self._received + data
        body = body_of(received, max_bytes)
        self._received = received if body is None else b""
        return body

    def send(self, request: bytes) -> bool:
        """Send a read; return False if the connection has ended."""
        try:
            self._socket.sendall(request)
        except OSError as error:
            self._on_error(error)
            return False
        return True

    def receive(self, call: Call[Any]) -> bool:
        """Read from the socket; return whether the direct read is over. `call` is then done if there was a result."""
        try:
            body = self._receive(RESULT_BYTES_MAX)
            if body is None:
                return False
            if body:
                call.complete([unpack_tree(body)])
        except (OSError, RemoteProtocolError) as error:
            self._on_error(error)
            return True
        if (port := self._port()) is not None:
            port.replies += 1
            port.free.append(self)
        return True

    def wait(self, call: Call[Any]) -> None:
        """Block until the direct read is over."""
        until = time.monotonic() + parameters.DIRECT_READ_WAIT_S
        left_s = parameters.DIRECT_READ_WAIT_S
        poll = poll_of(self.descriptor)  # not kept, because that of gevent works only in the thread that has created it
        while left_s > 0 and poll.poll(1000 * left_s):
            if self.receive(call):
                return
            left_s = until - time.monotonic()
        self.give_up()

    def give_up(self) -> None:
        """Stop waiting for a reply. The node or the network hangs."""
        self._close()
        if (port := self._port()) is not None:
            wait_s = parameters.DIRECT_READ_WAIT_S
            port.on_silence(f"the read port at {self._endpoint} has not replied within {wait_s:g} s")

    def _on_error(self, error: Exception) -> None:
        """End this connection alone. That has delayed nothing, and is usual: the node closes idle ones."""
        if isinstance(error, OSError) and error.errno is None:
            raise error  # not from the socket: a signal handler has raised TimeoutError, for example


class DirectReads:
    """The read ports of one client, by the address of their node. Any thread may call `start` and `problems`.

    `answered` counts the calls that were completed directly. Threads may miss a few.
    """

    def __init__(self, core: ClientCore, *, has_keys: bool) -> None:
        self.answered = 0
        self.wanted: list[str] = []  # the nodes from which the transport has to fetch a ticket
        self._core = core
        self._has_keys = has_keys
        self._is_possible = tls.HAS_PSK or not has_keys
        self._ports: dict[str, Port] = {}

    def start(self, call: Call[Any], timeout: float, now: float) -> Connection | None:
        """Send a call as a direct read, and return its connection; None if that is not possible now."""
        has_time = timeout >= parameters.DIRECT_READ_TIMEOUT_MIN_S
        route = self._core.route_directly(call, now) if self._is_possible and has_time else None
        if route is None:
            return None
        address, read = route
        request = frame_of(read)
        if len(request) > LENGTH_BYTES + REQUEST_BYTES_MAX:
            return None
        port = self._ports.get(address) or self._ports.setdefault(address, Port())
        try:
            connection = port.free.pop()
        except IndexError:
            port.misses += 1
            if port.misses >= MISSES_PER_CONNECTION and len(port.open) < CONNECTIONS_MAX:
                self._ask(address, port, now)
            return None
        return connection if connection.send(request) else None

    def finish(self, call: Call[Any], began_at: float) -> bool:
        """Account for a direct read that is over, and return whether it has completed its call."""
        if call.open_count:
            # any more was a pause of this process
            call.spent_s = min(time.monotonic() - began_at, parameters.DIRECT_READ_WAIT_S)
            return False
        self.answered += 1
        return True

    def _ask(self, address: str, port: Port, now: float) -> None:
        if now >= port.asks_at:
            port.misses, port.asks_at, port.awaits_ticket = 0, now + SLOW_RETRY_S, True
            self.wanted.append(address)

    def on_ticket(self, address: str, endpoint: Endpoint | None, ticket: Ticket) -> None:
        """Connect in the background. `endpoint` is that of the ZeroMQ connection to the node."""
        port, table = self._ports.get(address), self._core.table
        is_ours = table is not None and ticket.cluster == table.cluster
        if port is None or not port.awaits_ticket or endpoint is None or not is_ours:
            return
        port.awaits_ticket = False
        if ticket.problem:
            port.fail(f"the node says that {ticket.problem}")
            return
        port.asks_at = time.monotonic() + _PAUSE_MAX_S  # until the thread sets it
        if not start_without_waiting(partial(port.connect, endpoint, ticket, has_keys=self._has_keys)):
            port.fail("the client cannot start a thread to connect")

    def retain(self, addresses: Container[str]) -> None:
        """Close the connections to all other nodes. Those in use close when their read is over."""
        for address in list(self._ports):
            if address not in addresses:
                del self._ports[address]

    def connect_all(self) -> None:
        """Try the ports that this client has not tried yet, without waiting for reads. Its next request begins that."""
        for address, problem in self.problems().items():
            if problem == NOT_TRIED:
                self._ask(address, self._ports.setdefault(address, Port()), time.monotonic())

    def problems(self) -> dict[str, str]:
        """Return why reads from each node are not direct, by its address. The text is empty if they are."""
        links, table = self._core.links, self._core.table
        return {
            address: self._problem_of(address, table.level) if link.is_ready else NOT_REACHED
            for address, link in links.items()
            if link.incarnation and table is not None
        }

    def _problem_of(self, address: str, level: int) -> str:
        if not self._is_possible:
            return f"{tls.NEEDS_PSK} in the client"
        if level < TICKET_LEVEL:
            return not_enabled("a direct read", TICKET_LEVEL, level)
        port = self._ports.get(address)
        if port is None:
            return NOT_TRIED
        return "" if port.free else port.problem
