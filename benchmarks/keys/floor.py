"""The floors: the least that a Python client and three Python servers need over libzmq, and over plain sockets.

A server is a dict in an asyncio loop. A request is a msgpack list of keys and values, in which no value means GET. The
reply has one result for each key. There are no replicas, deadlines, checks, errors or retries.
"""

import asyncio
import socket
from binascii import crc_hqx
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import msgpack
import zmq

from benchmarks.harness.rows import Session
from benchmarks.keys.clients import KeyClient
from benchmarks.processes import LOOPBACK, python_call, spawn, wait_for_ports
from benchmarks.servers import NODES, Servers
from gimmal.system.ports import free_ports

# pyzmq's enums are slower than integers.
EVENTS, POLLIN, SNDMORE = int(zmq.EVENTS), int(zmq.POLLIN), int(zmq.SNDMORE)
READ_BYTES = 65_536
pack = msgpack.Packer().pack


@dataclass(frozen=True)
class Floor:
    """Three servers, with a ROUTER socket or a plain one."""

    uses_zmq: bool

    def start(self, stack: ExitStack) -> Servers:
        """Start the servers."""
        ports = free_ports(NODES)
        pids = [spawn(stack, python_call(__name__, "serve", port, self.uses_zmq)) for port in ports]
        wait_for_ports(*ports)
        return Servers(pids, ports)


def serve(port: int, uses_zmq: bool) -> None:  # noqa: FBT001
    """Run a server until its process is stopped."""
    loop = asyncio.new_event_loop()
    store: dict[bytes, bytes] = {}

    def execute(request: list[Any]) -> Any:
        results: list[object] = []
        for key, value in zip(request[::2], request[1::2], strict=True):
            if value is not None:
                store[key] = value
            results.append(store.get(key) if value is None else True)
        return pack(results)

    def read_router() -> None:
        while router.getsockopt(EVENTS) & POLLIN:
            peer, request = router.recv(), router.recv()
            router.send(peer, SNDMORE)
            router.send(execute(msgpack.unpackb(request)))

    def read_socket(connection: socket.socket, unpacker: Any) -> None:
        if not (data := connection.recv(READ_BYTES)):
            loop.remove_reader(connection)
        unpacker.feed(data)
        for request in unpacker:
            connection.sendall(execute(request))

    def accept() -> None:
        connection, _ = listener.accept()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        loop.add_reader(connection, read_socket, connection, msgpack.Unpacker())

    if uses_zmq:
        router: Any = zmq.Context().socket(zmq.ROUTER)
        router.bind(f"tcp://{LOOPBACK}:{port}")
        loop.add_reader(router.getsockopt(zmq.FD), read_router)
    else:
        listener = socket.create_server((LOOPBACK, port))
        loop.add_reader(listener, accept)
    loop.run_forever()


def blocking_client(sends: list[Callable[[bytes], object]], receives: list[Callable[[], Any]]) -> KeyClient:
    """Return a client that makes one round trip per call and server."""

    async def call(key: str, value: bytes | None = None) -> Any:
        node = crc_hqx(name := key.encode(), 0) % NODES
        sends[node](pack((name, value)))
        return receives[node]()[0]

    async def call_many(items: Mapping[str, bytes | None]) -> list[Any]:
        requests: list[list[bytes | None]] = [[] for _ in sends]
        nodes = []
        for key, value in items.items():
            nodes.append(node := crc_hqx(name := key.encode(), 0) % NODES)
            requests[node] += name, value
        for send, request in zip(sends, requests, strict=True):
            send(pack(request))
        replies = [iter(receive()) for receive in receives]
        return [next(replies[node]) for node in nodes]

    return KeyClient(call, call, lambda keys: call_many(dict.fromkeys(keys)), call_many)


class Link:
    """The connection of an asyncio client to one server. It sends the calls of one turn as one message."""

    def __init__(self, session: Session, dealer: Any) -> None:
        self._loop, self._dealer = asyncio.get_running_loop(), dealer
        self._request: list[bytes | None] = []
        self._unsent: list[asyncio.Future[Any]] = []
        self._in_flight: deque[list[asyncio.Future[Any]]] = deque()
        self._loop.add_reader(dealer.getsockopt(zmq.FD), self._receive)
        session.stack.callback(self._loop.remove_reader, dealer.getsockopt(zmq.FD))

    def call(self, key: bytes, value: bytes | None) -> asyncio.Future[Any]:
        """Add an operation to the next request."""
        if not self._unsent:
            self._loop.call_soon(self._send)
        self._request += key, value
        self._unsent.append(future := self._loop.create_future())
        return future

    def _send(self) -> None:
        self._dealer.send(pack(self._request))
        self._in_flight.append(self._unsent)
        self._request, self._unsent = [], []
        self._receive()  # the descriptor is edge-triggered, and `send` can consume the edge

    def _receive(self) -> None:
        while self._dealer.getsockopt(EVENTS) & POLLIN:
            for future, result in zip(self._in_flight.popleft(), msgpack.unpackb(self._dealer.recv()), strict=True):
                if not future.cancelled():
                    future.set_result(result)


async def zmq_floor_keys(session: Session) -> KeyClient:
    """Connect one DEALER socket to each server."""
    context = zmq.Context()
    session.stack.callback(context.destroy, linger=0)
    dealers = [context.socket(zmq.DEALER) for _ in session.servers.ports]
    for dealer, port in zip(dealers, session.servers.ports, strict=True):
        dealer.connect(f"tcp://{LOOPBACK}:{port}")
    if session.is_blocking:
        receives: list[Any] = [lambda dealer=dealer: msgpack.unpackb(dealer.recv()) for dealer in dealers]
        return blocking_client([dealer.send for dealer in dealers], receives)
    links = [Link(session, dealer) for dealer in dealers]

    def call(key: str, value: bytes | None = None) -> asyncio.Future[Any]:
        return links[crc_hqx(name := key.encode(), 0) % NODES].call(name, value)

    def set_many(items: Mapping[str, bytes]) -> asyncio.Future[Any]:
        return asyncio.gather(*map(call, items, items.values()))

    return KeyClient(call, call, lambda keys: asyncio.gather(*map(call, keys)), set_many)


async def socket_floor_keys(session: Session) -> KeyClient:
    """Connect one blocking TCP socket to each server."""
    sockets = [socket.create_connection((LOOPBACK, port)) for port in session.servers.ports]
    for each in sockets:
        session.stack.enter_context(each)
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    unpackers = [msgpack.Unpacker(each.makefile("rb", buffering=0), read_size=READ_BYTES) for each in sockets]
    return blocking_client([each.sendall for each in sockets], [each.unpack for each in unpackers])
