"""What a node reads from the descriptor of a connection, with real sockets."""

import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest
import zmq

from gimmal.node.net.accepted import AcceptedConnection, DescriptorView
from gimmal.node.net.authenticator import Authenticator
from gimmal.node.net.connections import Connection, Connections
from gimmal.node.net.sockets import SKIPPED_FRAMES_MAX, BoundSocket, ClientSocket, SubscriberSocket
from gimmal.security.curve import CLIENTS, connecting_options, listening_options
from gimmal.security.key_pairs import ClusterKey, KeyPair
from gimmal.system.calls import read_traffic
from gimmal.system.facilities import tcp_support
from gimmal.wire import limits
from tests.harness.systems import has_address

LONG_MS = 30_000
TCP_QUICKACK = 12  # the imitation of macOS removes this name, but still has the kernel of Linux


@contextmanager
def accepted_from(host: str, source: str) -> Iterator[tuple[AcceptedConnection, socket.socket]]:
    """Return a connection, and its other end."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with (
        socket.create_server((host, 0), family=family, dualstack_ipv6=":" in host) as server,
        socket.create_connection(("127.0.0.1", port := server.getsockname()[1]), 30, (source, 0)) as client,
        server.accept()[0] as accepted,
        closing(DescriptorView()) as view,
    ):
        with pytest.raises(OSError, match="was closed"):
            AcceptedConnection(view, client.fileno(), port)  # a link of the node may have the descriptor by now
        yield AcceptedConnection(view, accepted.fileno(), port), client


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
@pytest.mark.skipif(not has_address("127.0.0.9"), reason="this machine has only one loopback address")
def test_an_ipv4_client_of_an_ipv6_socket_has_its_own_address() -> None:
    with accepted_from("::ffff:127.0.0.1", "127.0.0.9") as (connection, client):
        assert connection.network == "127.0.0.9"
        connection.shut_down()
        assert client.recv(1) == b""


@pytest.mark.parametrize("idle_s", [None, 0.0])
def test_without_an_idle_time_of_the_system_it_counts_from_the_last_change(
    idle_s: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gimmal.node.net.accepted.read_traffic", lambda one: read_traffic(one)._replace(idle_s=idle_s))
    with accepted_from("127.0.0.1", "127.0.0.1") as (connection, client):
        for now_s in (10.0, 20.0):
            client.sendall(b"!")
            os.read(connection.descriptor, 1)
            assert [connection.idle_s(now_s), connection.idle_s(now_s + 3)] == [0, 3]


def test_without_counters_a_connection_does_not_look_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    support = tcp_support()._replace(has_counters=False)
    monkeypatch.setattr("gimmal.node.net.accepted.tcp_support", lambda: support)
    with accepted_from("127.0.0.1", "127.0.0.1") as (connection, _):
        assert [connection.idle_s(10.0), connection.idle_s(20.0)] == [None, None]


def test_another_socket_with_the_same_descriptor_is_left_alone() -> None:
    with accepted_from("127.0.0.1", "127.0.0.1") as (old, _), accepted_from("127.0.0.1", "127.0.0.1") as (new, client):
        os.dup2(new.descriptor, old.descriptor)
        assert old.traffic() is None
        old.shut_down()
        os.write(new.descriptor, b"open")
        assert client.recv(4) == b"open"


def is_admitted(bound: BoundSocket, peer: zmq.Socket[bytes], authenticator: Authenticator | None) -> bool:
    """Return how a connection counts when its peer has the last command of the handshake.

    The peer is connected through a plain socket, so that the test can pass on each part, and sees a refusal arrive.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(("127.0.0.1", bound.port)) as inner,
        closing(DescriptorView()) as view,
        peer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_AUTH) as outcome,
    ):
        _, descriptor = struct.unpack("=HI", bound.events.recv_multipart()[0])
        kept = os.dup(descriptor)  # libzmq closes a connection that it has refused
        connection = Connection(AcceptedConnection(view, kept, bound.port), bound, 0.0)
        assert not connection.is_admitted
        peer.connect(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        with server.accept()[0] as outer:
            while not outcome.poll(1):
                if authenticator is not None:
                    authenticator.receive()
                for source, target in ((inner, outer), (outer, inner)):
                    if zmq.select([source], [], [], 0)[0]:
                        target.sendall(source.recv(4_096))
            if sys.platform == "linux":  # it counts sent bytes only when they are acknowledged
                inner.setsockopt(socket.IPPROTO_TCP, TCP_QUICKACK, 1)
            traffic, result = connection.accepted.traffic(), connection.is_admitted
        peer.disable_monitor()
        os.close(kept)
    assert traffic is not None
    assert traffic.received_bytes < limits.HANDSHAKE_BYTES_MAX // 4
    return result


@pytest.mark.parametrize("kind", [zmq.DEALER, zmq.SUB], ids=["requests", "subscribers"])
@pytest.mark.parametrize("key", ["none needed", "known", "unknown"])
def test_the_bytes_sent_show_whether_libzmq_has_admitted_a_connection(kind: int, key: str) -> None:
    cluster_key = ClusterKey((KeyPair.create(),))
    options = listening_options(cluster_key, CLIENTS) if key != "none needed" else {}
    with zmq.Context() as context, context.socket(kind) as peer, ExitStack() as stack:
        peer.setsockopt(zmq.LINGER, 0)
        authenticator = None
        if options:
            authenticator = stack.enter_context(closing(Authenticator(context, lambda *_: key == "known")))
            for option, value in connecting_options(cluster_key.as_client()).items():
                peer.setsockopt(option, value)
        bound = (
            SubscriberSocket(context, "127.0.0.1:0", 1, options)
            if kind == zmq.SUB
            else ClientSocket(context, "127.0.0.1:0", options)
        )
        stack.callback(bound.close)
        assert is_admitted(bound, peer, authenticator) is (key != "unknown")


def test_read_bytes_are_counted_and_discarded_messages_are_not_returned() -> None:
    with (
        zmq.Context() as context,
        closing(ClientSocket(context, "127.0.0.1:0")) as bound,
        context.socket(zmq.DEALER) as peer,
    ):
        peer.connect(f"tcp://127.0.0.1:{bound.port}")
        _, descriptor = struct.unpack("=HI", bound.events.recv_multipart()[0])
        bound.connections.on_accepted(descriptor)
        for is_discarded in (False, True):
            peer.send_multipart([bytes(1_000), bytes(500)])
            assert bound._socket.poll(LONG_MS)
            assert len(bound.receive()[0]) == (not is_discarded)
            assert bound.connections.read_bytes(descriptor) == 1_500 + 2 * limits.FRAMING_BYTES_MAX
            bound.connections.discard_input(descriptor)
        bound.receive()
        assert not bound.connections.discarded


@pytest.mark.parametrize("is_discarded", [False, True])
def test_a_message_of_many_frames_takes_several_turns(is_discarded: bool) -> None:
    """In one turn, a few megabytes of empty frames would take so long that the node is fenced."""
    with (
        zmq.Context() as context,
        closing(ClientSocket(context, "127.0.0.1:0")) as bound,
        context.socket(zmq.DEALER) as hostile,
        context.socket(zmq.DEALER) as other,
    ):
        hostile.connect(f"tcp://127.0.0.1:{bound.port}")
        hostile.send(b"first")
        assert bound._socket.poll(LONG_MS)
        (((peer, _),), _) = bound.receive()
        if is_discarded:
            bound.connections.discarded.add(peer)
        hostile.send_multipart([b""] * (2 * SKIPPED_FRAMES_MAX + 2))
        assert bound._socket.poll(LONG_MS)
        assert bound.receive() == ([] if is_discarded else [(peer, None)], True)
        other.connect(f"tcp://127.0.0.1:{bound.port}")
        other.send(b"next")
        for _ in range(2):
            assert bound.has_more()
            assert bound.receive() == ([], True)
        assert bound._socket.poll(LONG_MS)
        assert [frame for _, frame in bound.receive()[0]] == [b"next"]


def test_a_long_handshake_ends_although_the_loop_has_not_seen_its_connection() -> None:
    keys = listening_options(ClusterKey((KeyPair.create(),)), CLIENTS)
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(52, b"\0")
    with (
        zmq.Context() as context,
        closing(ClientSocket(context, "127.0.0.1:0", keys)) as clients,
        closing(ClientSocket(context, "127.0.0.1:0", keys)) as nodes,
        closing(SubscriberSocket(context, "127.0.0.1:0", 1, keys)) as subscribers,
        closing(Connections((clients, subscribers), nodes, 10, 10)) as connections,
        socket.create_connection(("127.0.0.1", nodes.port), 30) as stranger,
    ):
        stranger.sendall(greeting + struct.pack(">BQ", 6, 2**20) + bytes(limits.HANDSHAKE_BYTES_MAX))
        assert stranger.recv(1)  # it was accepted
        connections._end_overrun()
        assert connections.status()["connections_overrun"] > 0
