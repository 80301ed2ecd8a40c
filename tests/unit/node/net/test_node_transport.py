"""The sockets of a node with real ZeroMQ connections."""

import struct
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from socket import create_connection

import pytest
import zmq

from gimmal.node.net.sockets import ClientSocket, SubscriberSocket
from gimmal.system.ports import free_places

Socket = zmq.Socket[bytes]


@pytest.fixture
def context() -> Iterator[zmq.Context[Socket]]:
    with zmq.Context() as context:
        yield context


def greeted(context: zmq.Context[Socket], address: str, identity: bytes = b"") -> Socket:
    """Return a connected client that has sent its identity as a message."""
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.LINGER, 0)
    if identity:
        socket.setsockopt(zmq.ROUTING_ID, identity)
    socket.connect(f"tcp://{address}")
    socket.send(identity)
    return socket


def received(node: ClientSocket) -> tuple[bytes, bytes | None]:
    """Return the next message with the identity of its connection."""
    while True:
        messages, _ = node.receive()
        if messages:
            return messages[0]


def test_a_client_cannot_choose_the_identity_of_its_connection(context: zmq.Context[Socket]) -> None:
    """libzmq 4.3.5 aborts the process if a client has chosen the number of the next connection."""
    (place,) = free_places(1)
    with closing(ClientSocket(context, place.client)) as node:
        clients = [greeted(context, place.client)]
        first, _ = received(node)
        (number,) = struct.unpack(">xI", first)
        for chosen in (struct.pack(">xI", number + 2), b"same", b"same", b""):
            clients.append(greeted(context, place.client, chosen))
            number += 1
            assert received(node) == (struct.pack(">xI", number), chosen)
        for client, identity in zip(clients, range(number - 4, number + 1), strict=True):
            node.send(struct.pack(">xI", identity), b"reply %d" % identity)
            assert client.recv() == b"reply %d" % identity
            client.close()


def test_a_turn_receives_few_bytes_however_many_have_arrived(context: zmq.Context[Socket]) -> None:
    (place,) = free_places(1)
    frames = [bytes(64 * 1024)] * 100
    with closing(ClientSocket(context, place.client)) as node, closing(greeted(context, place.client)) as client:
        received(node)
        for frame in frames:
            client.send(frame)
        turns: list[int] = []
        while sum(turns) < len(frames):
            messages, has_more = node.receive()
            turns.append(len(messages))
            assert has_more or len(messages) < 2
    assert max(turns) <= 2


@pytest.mark.parametrize("padding", [256, 257])  # with one of them, the message begins at the start of a frame
@pytest.mark.parametrize("bind", [ClientSocket, partial(SubscriberSocket, waiting_max=10)])
def test_a_connection_without_a_greeting_is_ended(
    context: zmq.Context[Socket], bind: Callable[[zmq.Context[Socket], str], ClientSocket], padding: int
) -> None:
    """A web page can send a POST to loopback. In ZMTP 1.0 its headers are frames, and its body is a message."""
    (place,) = free_places(1)
    host, port = place.client.split(":")
    body = b"\x01" * padding + b"\x01\x00\x07\x00\x01hello"
    with closing(bind(context, place.client)) as node, create_connection((host, int(port)), timeout=30) as page:
        page.sendall(b"POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        with suppress(ConnectionResetError):
            while page.recv(1_024):
                pass
        assert node.receive() == ([], False)
