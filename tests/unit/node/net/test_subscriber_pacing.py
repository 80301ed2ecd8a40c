"""A node pauses a subscriber that sends too much, without losing subscriptions."""

import socket
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from types import SimpleNamespace
from typing import cast

import pytest
import zmq

from gimmal.node.net.accepted import AcceptedConnection, DescriptorView
from gimmal.node.net.sockets import SubscriberSocket
from gimmal.node.net.subscriber_pacing import WAITING_BYTES_MAX, SubscriberPacing, _Subscriber
from gimmal.system.calls import pause_input
from gimmal.system.facilities import tcp_support

TOPICS = [b"channel %0100d" % number for number in range(2 * WAITING_BYTES_MAX // 100)]


@pytest.mark.skipif(not tcp_support().can_pause, reason="this process cannot use socket filters")
def test_a_subscriber_that_sends_too_much_is_paused_and_loses_nothing() -> None:
    with (
        zmq.Context() as context,
        closing(SubscriberSocket(context, "127.0.0.1:0", waiting_max=9)) as bound,
        closing(DescriptorView()) as view,
        closing(SubscriberPacing(bound)) as pacing,
        context.socket(zmq.SUB) as peer,
    ):
        peer.setsockopt(zmq.SNDHWM, 0)
        peer.setsockopt(zmq.LINGER, 0)
        peer.connect(f"tcp://127.0.0.1:{bound.port}")
        bound.is_behind = True
        for topic in TOPICS:
            peer.subscribe(topic)
        while not pacing.pauses:  # on a busy machine, the peer may connect more than once
            if bound.events.poll(1):
                kind, descriptor = struct.unpack("=HI", bound.events.recv_multipart()[0])
                if kind == zmq.EVENT_ACCEPTED:
                    with suppress(OSError):
                        pacing.add(AcceptedConnection(view, descriptor, bound.port))
        peer.subscribe(b"late")
        missing = {b"\1" + topic for topic in (*TOPICS, b"late")}
        while missing:
            bound._socket.poll(10)
            missing -= {event for event, _ in bound.receive()[0]}


class Sender:
    """A connection whose counter the test sets. It records the actions of the pacing, whose thread does not run."""

    descriptor = 7

    def __init__(self, bound: SubscriberSocket, pacing: SubscriberPacing) -> None:
        self._bound, self._pacing = bound, pacing
        self._subscriber = _Subscriber(cast(AcceptedConnection, self))
        self._received_bytes = 0
        self.is_open = True
        self.is_paused = False

    def traffic(self) -> object:
        return SimpleNamespace(received_bytes=self._received_bytes) if self.is_open else None

    def change(self, action: object) -> None:
        self.is_paused = action is pause_input

    def send(self, size_bytes: int, *, after_s: float = 0.0, has_event: bool = False) -> None:
        """Let bytes arrive, and let the loop find the socket empty afterwards."""
        self._received_bytes += size_bytes
        self._subscriber.checked_at_s -= after_s
        self._pacing._check(self._subscriber)
        counts = self._bound.event_count_by_descriptor
        counts[self.descriptor] = counts.get(self.descriptor, 0) + has_event
        self._bound.times_empty += 1
        self._pacing._resume()


@pytest.fixture
def sender() -> Iterator[Sender]:
    with (
        zmq.Context() as context,
        closing(SubscriberSocket(context, "127.0.0.1:0", waiting_max=9)) as bound,
        closing(SubscriberPacing(bound)) as pacing,
    ):
        pacing._can_pause = True
        yield Sender(bound, pacing)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_message_that_never_ends_cannot_grow_while_the_socket_looks_empty(sender: Sender, has_ended: bool) -> None:
    for _ in range(8):
        sender.send(WAITING_BYTES_MAX // 2)
    assert sender.is_paused
    sender.is_open = not has_ended
    sender.send(0, has_event=not has_ended)
    assert not sender.is_paused


def test_subscriptions_and_heartbeats_never_add_up_to_a_lasting_pause(sender: Sender) -> None:
    for _ in range(8):
        sender.send(2 * WAITING_BYTES_MAX, has_event=True)
        assert not sender.is_paused
    for _ in range(100):
        sender.send(6_000, after_s=60.0)
        assert not sender.is_paused


def test_a_system_that_cannot_pause_ends_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    support = tcp_support()._replace(can_pause=False)
    monkeypatch.setattr("gimmal.node.net.subscriber_pacing.tcp_support", lambda: support)
    monkeypatch.setattr("gimmal.node.net.subscriber_pacing.UNPAUSED_BYTES_MAX", 1_000)
    with (
        zmq.Context() as context,
        closing(SubscriberSocket(context, "127.0.0.1:0", waiting_max=9)) as bound,
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as peer,
        server.accept()[0] as accepted,
        closing(DescriptorView()) as view,
        closing(SubscriberPacing(bound)) as pacing,
    ):
        pacing.add(AcceptedConnection(view, accepted.fileno(), server.getsockname()[1]))
        peer.sendall(bytes(1_001))
        assert peer.recv(1) == b""
