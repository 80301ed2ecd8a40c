"""A busy node pauses connections that send too much, without losing messages."""

import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import zmq

from gimmal.node.net import backpressure
from gimmal.node.net.backpressure import Backpressure
from gimmal.node.net.sockets import BoundSocket, ClientSocket, SubscriberSocket

MANY = 2_000


@contextmanager
def listening(kind: Any, context: zmq.Context[zmq.Socket[bytes]], **options: Any) -> Iterator[tuple[Any, int]]:
    """Return a listening socket and its port."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    one = kind(context, f"127.0.0.1:{port}", **options)
    try:
        yield one, port
    finally:
        one.close()


@contextmanager
def connected(bound: BoundSocket, kind: int, port: int) -> Iterator[tuple[zmq.Socket[bytes], zmq.Socket[bytes]]]:
    """Return a peer of a listening socket, and the events of its connections: on a busy machine it may reconnect."""
    context = bound._socket.context
    with context.socket(kind) as peer:
        events = bound.events
        peer.setsockopt(zmq.SNDHWM, 0)
        peer.setsockopt(zmq.LINGER, 0)
        peer.connect(f"tcp://127.0.0.1:{port}")
        assert events.poll(10_000)
        yield peer, events


def received(bound: Any) -> list[Any]:
    """Receive `MANY` messages in the way of a node."""
    found: list[Any] = []
    while len(found) < MANY:
        some, _ = bound.receive()
        found += some
    return found


def wait_for_pause(watcher: Backpressure, events: zmq.Socket[bytes], add: Callable[[int], None]) -> None:
    while not watcher.pauses:
        if events.poll(1):
            kind, descriptor = struct.unpack("=HI", events.recv_multipart()[0])
            if kind == zmq.EVENT_ACCEPTED:
                add(descriptor)


def test_a_client_that_sends_too_much_is_paused_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backpressure, "CLIENT_BYTES_MAX", 2_000_000)
    with zmq.Context() as context, listening(ClientSocket, context) as (clients, port):
        watcher = Backpressure(clients.progress, clients.progress)
        with connected(clients, zmq.DEALER, port) as (peer, events):
            watcher.add_client(struct.unpack("=HI", events.recv_multipart()[0])[1])
            clients.progress.begin()  # the loop is busy
            for number in range(MANY):
                peer.send(b"%d" % number + bytes(3_000))
            wait_for_pause(watcher, events, watcher.add_client)
            assert [int(frame[:-3_000]) for _, frame in received(clients)] == list(range(MANY))
        watcher.close()


def test_a_subscriber_that_sends_too_much_is_paused_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backpressure, "SUBSCRIBER_BYTES_MAX", 10_000)
    with zmq.Context() as context, listening(SubscriberSocket, context, waiting_max=9) as (subscribers, port):
        watcher = Backpressure(subscribers.progress, subscribers.progress)
        with connected(subscribers, zmq.SUB, port) as (peer, events):
            watcher.add_subscriber(struct.unpack("=HI", events.recv_multipart()[0])[1])
            subscribers.progress.begin()
            for number in range(MANY):
                peer.setsockopt(zmq.SUBSCRIBE, b"channel %d" % number)
            wait_for_pause(watcher, events, watcher.add_subscriber)
            assert {event for event, _ in received(subscribers)} == {b"\1channel %d" % n for n in range(MANY)}
        watcher.close()
