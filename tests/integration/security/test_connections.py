"""Connections that are only there to harm a node."""

import os
import resource
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest
import zmq

import gimmal
from gimmal.client.admin.requests import ask_status
from gimmal.node.config import NodeConfig
from gimmal.testing import LocalCluster
from gimmal.wire.codec import encode
from gimmal.wire.messages import KeepAlive

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
FIRST_NUMBER = 0x6B8B4567
"""The number of the first connection, as the C library of Linux draws it without a seed."""


def ready(identity: bytes) -> bytes:
    """Return the end of the ZeroMQ handshake of a client that chooses its identity."""
    fields = ((b"Socket-Type", b"DEALER"), (b"Identity", identity))
    body = b"\x05READY" + b"".join(
        bytes([len(name)]) + name + struct.pack(">I", len(text)) + text for name, text in fields
    )
    return bytes([4, len(body)]) + body


@contextmanager
def connections(address: str, count: int, first_identity: int | None = None) -> Iterator[None]:
    """Hold connections that send nothing after the handshake."""
    host, _, port = address.rpartition(":")
    with ExitStack() as stack:
        for number in range(count):
            one = stack.enter_context(socket.create_connection((host, int(port)), timeout=10))
            identity = b"" if first_identity is None else struct.pack(">xI", (first_identity + number) % 2**32)
            one.sendall(GREETING + ready(identity))
        yield


@pytest.mark.slow
def test_5000_connections_with_chosen_identities_end_no_node() -> None:
    with LocalCluster(nodes=1, partitions=16) as cluster:
        pid = cluster.pids["n1"]
        for address in (cluster.addresses["n1"], cluster.peers["n1"]):
            for start in range(0, 2_500, 500):
                with connections(address, 500, FIRST_NUMBER + start), connections(address, 20):
                    assert ask_status(cluster.addresses["n1"], 10)["state"] == "serving"
        with cluster.connect() as db:
            assert db.set("key", 1)
        assert cluster.pids["n1"] == pid


@pytest.mark.slow
def test_idle_connections_keep_neither_clients_nor_nodes_out() -> None:
    most = NodeConfig().connections_per_address
    with LocalCluster(nodes=2, partitions=16) as cluster, ExitStack() as stack:
        for address in (cluster.addresses["n1"], cluster.peers["n1"]):
            stack.enter_context(connections(address, 2 * most))
        with cluster.connect(timeout=20) as db:
            assert db.set("key", 1)
            cluster.restart("n2")
            cluster.wait_healthy()
            assert db.get("key") == 1
        status = ask_status(cluster.addresses["n1"], 10)
        assert int(status["connections"]) <= most
        assert len(os.listdir(f"/proc/{cluster.pids['n1']}/fd")) < 2 * most, "the others are closed"
        assert int(status["connections_refused"]) >= most


@pytest.mark.slow
@pytest.mark.parametrize("port", ["client", "peer"])
@pytest.mark.parametrize("has_keys", [True, False], ids=["keys", "no keys"])
def test_5000_idle_connections_of_another_address(port: str, report: Callable[[str], None], *, has_keys: bool) -> None:
    """With keys they cannot complete a handshake, so they begin none."""

    def measure() -> tuple[float, float]:
        began_at = time.monotonic()
        gimmal.connect(cluster.addresses["n1"], key=cluster._key, timeout=60).close()
        connected_at = time.monotonic()
        cluster.restart("n2")
        cluster.wait_healthy()
        return connected_at - began_at, time.monotonic() - connected_at

    with LocalCluster(partitions=16, keys=has_keys) as cluster, ExitStack() as stack:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        _, usual_s = measure()
        host, _, number = getattr(cluster._places["n1"], port).rpartition(":")
        for _ in range(5_000):
            idle = stack.enter_context(socket.create_connection((host, int(number)), 60, ("127.0.0.9", 0)))
            idle.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # frees its port at the end
            idle.sendall(b"" if has_keys else GREETING + ready(b""))
        ask_status(cluster.addresses["n1"], 60, cluster._key)  # it waits behind the new connections
        connect_s, restart_s = measure()
        report(f" connect: {connect_s:.2f} s (target: 1 s); restart: {restart_s:.2f} s (target: {usual_s:.2f} s + 1 s)")


@pytest.mark.slow
def test_a_client_that_hangs_right_after_a_keepalive_is_disconnected(gimmal_cluster: LocalCluster) -> None:
    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.setsockopt(zmq.LINGER, 0)
        with client.get_monitor_socket(zmq.EVENT_DISCONNECTED) as events:
            client.connect(f"tcp://{gimmal_cluster.addresses['n1']}")
            client.send(encode(KeepAlive(b"", 0, 0, 0, bytes(16))))
            has_ended = events.poll(30_000)
            client.disable_monitor()
    assert has_ended
