"""Admin requests that go directly to one node, without a `Client`: status, load, clients, digests and admin commands.

The status needs neither a cluster table nor another node, so health checks use it. The node forwards admin commands to
the leader of the meta group.

`key` is what `gimmal.connect` takes as `key_file`.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TypeAlias

import zmq

from gimmal.client.net.sockets import NodeSockets, Socket
from gimmal.client.options import KeySource, find_key
from gimmal.errors import NoRoute, OperationTimeout, PermissionDenied, RemoteProtocolError
from gimmal.types import Command, NodeStatus
from gimmal.wire import limits
from gimmal.wire.codec import decode, encode
from gimmal.wire.messages import (
    TO_CLIENTS,
    AdminReply,
    AdminRequest,
    ClientRow,
    ConnectedClients,
    Digests,
    ErrorCode,
    ErrorReply,
    FetchClients,
    FetchLoad,
    FetchLogEnds,
    FetchMarkedDigests,
    FetchStatus,
    Load,
    LogEnds,
    Message,
    Status,
)

ReplicaDigests: TypeAlias = dict[int, tuple[int, bytes]]
"""The log position and the digest of each replica of a node, by partition."""


def ask_status(address: str, timeout: float, key: KeySource = None) -> NodeStatus:
    """Return the status of a node: its name, state and counters.

    Raises:
        NoRoute: the node did not reply within `timeout` seconds.
        RemoteProtocolError: the reply is not that of a gimmal node of this version.
    """
    message = _ask(address, FetchStatus(b"", 0, 0, 0), timeout, key)
    if isinstance(message, Status):
        return dict(message.status)
    raise RemoteProtocolError(f"status request to {address}: unexpected reply {message}")


def ask_status_of(name: str, cluster_id: str, address: str, timeout: float, key: KeySource = None) -> NodeStatus:
    """Return the status of a certain node. Behind forwarded ports, its address may lead to another one.

    Raises:
        NoRoute: another node has replied, or none.
    """
    status = ask_status(address, timeout, key)
    if (status.get("cluster"), status.get("name")) != (cluster_id, name):
        raise NoRoute(
            f"{address} does not lead to node {name} of this cluster. Check the seeds and their forwarded ports: "
            "see gimmal status"
        )
    return status


def ask_marked_digests(address: str, request: FetchMarkedDigests, timeout: float, key: KeySource = None) -> Digests:
    """Send one request for the digests at a mark in the log, and return the reply, which may not have them yet.

    Raises:
        NoRoute: the node did not reply within `timeout` seconds.
        RemoteProtocolError: the reply is not that of a gimmal node of this version.
    """
    message = _ask(address, request, timeout, key)
    if isinstance(message, Digests):
        return message
    raise RemoteProtocolError(f"digest request to {address}: unexpected reply {message}")


def ask_log_ends(address: str, timeout: float, key: KeySource = None) -> LogEnds:
    """Return the ends of the logs on a node. The header has the incarnation and the table of its replicas.

    Raises:
        NoRoute: the node did not reply within `timeout` seconds.
        RemoteProtocolError: the reply is not that of a gimmal node of this version.
    """
    message = _ask(address, FetchLogEnds(b"", 0, 0, 0), timeout, key)
    if isinstance(message, LogEnds):
        return message
    raise RemoteProtocolError(f"request for the ends of logs to {address}: unexpected reply {message}")


def ask_clients(address: str, timeout: float, key: KeySource = None) -> list[ClientRow]:
    """Return the client connections of a node. `timeout` applies to each page.

    Raises:
        NoRoute: the node did not reply within `timeout` seconds.
        PermissionDenied: the key lacks the permission `admin`.
    """
    found: list[ClientRow] = []
    first = 0
    while isinstance(page := _ask(address, FetchClients(b"", 0, 0, 0, first), timeout, key), ConnectedClients):
        found += page.clients
        if not (first := page.following):
            return found
    raise RemoteProtocolError(f"request for the clients of {address}: unexpected reply {page}")


def sample_loads(
    address_by_name: Mapping[str, str], duration_s: float, timeout: float
) -> tuple[dict[str, Load], dict[str, str]]:
    """Have nodes sample their load at the same time. Return the loads, and why the others sent none, by node.

    Raises:
        PermissionDenied: the key lacks the permission `admin`.
    """
    request = FetchLoad(b"", 0, 0, 0, round(1000 * duration_s))
    loads: dict[str, Load] = {}
    failures: dict[str, str] = {}
    with ExitStack() as stack:
        receivers = {
            name: stack.enter_context(_asking(address, request, duration_s + timeout))
            for name, address in address_by_name.items()
        }
        for name, receive in receivers.items():
            try:
                message = receive()
            except (NoRoute, RemoteProtocolError) as error:
                failures[name] = str(error)
                continue
            if isinstance(message, Load):
                loads[name] = message
            else:
                failures[name] = f"unexpected reply {type(message).__name__}"
    return loads, failures


def send_admin_command(
    address: str, command: Command, timeout: float, key: KeySource = None, *, cluster: bytes = b""
) -> AdminReply:
    """Have the meta group decide on a command, and return the result. With a `cluster`, other clusters refuse it.

    Raises:
        NoRoute: the node was not reachable within `timeout` seconds. The command has no effect.
        OperationTimeout: the command was sent, and the node did not reply in time.
        RemoteProtocolError: the reply is not that of a gimmal node of this version.
    """
    message = _ask(address, AdminRequest(cluster, 0, 0, 0, command), timeout, key)
    if isinstance(message, AdminReply):
        return message
    raise RemoteProtocolError(f"admin command to {address}: unexpected reply {message}")


def _ask(address: str, request: Message, timeout: float, key: KeySource = None) -> Message:
    with _asking(address, request, timeout, key) as receive:
        return receive()


@contextmanager
def _asking(address: str, request: Message, timeout: float, key: KeySource = None) -> Iterator[Callable[[], Message]]:
    """Send a request, and yield a function that waits for the reply. The connection closes afterwards."""
    client_key = find_key(key, address)
    options = {zmq.MAXMSGSIZE: limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES}
    has_effect = isinstance(request, AdminRequest)
    if has_effect:
        options[zmq.IMMEDIATE] = 1  # without a connection, the command is certainly not sent
    is_found, give_up_at = threading.Event(), time.monotonic() + timeout
    sockets = NodeSockets(zmq.DEALER, options, is_found.set, client_key)

    def receive() -> Message:
        if socket is not None and socket.poll(_left_ms(give_up_at)):
            return _checked(address, decode(socket.recv(), TO_CLIENTS))
        text = f"no reply from {address} within {timeout:g} s"
        if socket is not None and has_effect:
            raise OperationTimeout(text, maybe_applied=True)
        raise NoRoute(f"{text}: check that the node runs")

    try:
        socket = _send(sockets, address, encode(request), give_up_at, is_found)
        yield receive
    finally:
        sockets.close_all()


def _send(
    sockets: NodeSockets, address: str, frame: bytes, give_up_at: float, is_found: threading.Event
) -> "Socket | None":
    """Send a frame over a new socket, and return the socket; None if it is not writable in time."""
    socket = sockets.open(address)
    if address in sockets.found_by_address and is_found.wait(_left_ms(give_up_at) / 1000):
        sockets.connect_found()
    socket.poll(_left_ms(give_up_at), zmq.POLLOUT)
    try:
        socket.send(frame, zmq.NOBLOCK)
    except zmq.Again:
        return None
    return socket


def _checked(address: str, reply: Message) -> Message:
    if isinstance(reply, ErrorReply):
        kind = PermissionDenied if reply.fault == ErrorCode.FORBIDDEN else RemoteProtocolError
        raise kind(f"request to {address}: {reply.text}")
    return reply


def _left_ms(give_up_at: float) -> int:
    return max(0, int((give_up_at - time.monotonic()) * 1000))
