"""A node pauses a subscriber that sends too much, without losing subscriptions."""

import socket
import struct
from contextlib import closing, suppress

import pytest
import zmq

from gimmal.node.net.accepted import AcceptedConnection, DescriptorView
from gimmal.node.net.sockets import SubscriberSocket
from gimmal.node.net.subscriber_pacing import WAITING_BYTES_MAX, SubscriberPacing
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
