"""Connections that are only there to harm a node."""

import resource
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest
import zmq

import gimmal
from gimmal.admin.requests import ask_status
from gimmal.node.config import NodeConfig
from gimmal.testing import LocalCluster
from gimmal.wire.codec import encode
from gimmal.wire.limits import MESSAGE_BYTES_MAX
from gimmal.wire.messages import KeepAlive
from tests.integration.security.test_hostile import memory_bytes
from tests.integration.waiting import wait_until
from tests.slow import slow_after

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
ENDLESS_HANDSHAKE = GREETING.replace(b"NULL\0", b"CURVE") + struct.pack(">BQ", 6, MESSAGE_BYTES_MAX).ljust(
    MESSAGE_BYTES_MAX, b"\0"
)
"""The greeting of a client with a key, and a command without its last bytes."""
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


class Stranger:
    """Opens silent connections to each address at an even rate. Between them, it sends handshakes that never end."""

    def __init__(self, addresses: list[str], per_second: int) -> None:
        self._targets = [(host, int(port)) for host, _, port in (address.rpartition(":") for address in addresses)]
        self._per_second = per_second
        self.is_over = threading.Event()
        self.opened = self.handshakes = 0

    def open_silent(self) -> None:
        began_at = time.monotonic()
        with self._holding(3 * self._per_second * len(self._targets)) as hold:
            while not self.is_over.wait(0.002):
                while self.opened < (time.monotonic() - began_at) * self._per_second and not self.is_over.is_set():
                    self.opened += 1
                    for target in self._targets:
                        one = hold()
                        one.setblocking(False)
                        one.connect_ex(target)

    def send_handshakes(self) -> None:
        with self._holding(200) as hold:
            while not self.is_over.is_set():
                one = hold()
                one.settimeout(0.1)  # as long as a node takes to read it; a full backlog would take 1 s
                with suppress(OSError):
                    one.connect(self._targets[self.handshakes % len(self._targets)])
                    one.sendall(ENDLESS_HANDSHAKE)
                self.handshakes += 1

    @contextmanager
    def _holding(self, count: int) -> Iterator[Callable[[], socket.socket]]:
        """Return a function that creates a socket, and closes all but the last `count` ones."""
        held: deque[socket.socket] = deque()

        def hold() -> socket.socket:
            if len(held) >= count:
                held.popleft().close()
            held.append(socket.socket())
            held[-1].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # frees its port
            return held[-1]

        try:
            yield hold
        finally:
            for one in held:
                one.close()


@pytest.mark.alone
@pytest.mark.slow
def test_a_stranger_takes_little_memory_and_keeps_no_client_out(report: Callable[[str], None]) -> None:
    per_second, per_address = 1_000, NodeConfig().connections_per_address
    with (
        LocalCluster(nodes=1, partitions=4, auth=True, max_memory="64mb") as one,
        one.connect(timeout=60) as earlier,
        ExitStack() as stack,
    ):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        stranger = Stranger(list(one._places["n1"].by_setting().values()), per_second)
        pool = stack.enter_context(ThreadPoolExecutor(2))
        stack.callback(stranger.is_over.set)
        floods = [pool.submit(stranger.open_silent), pool.submit(stranger.send_handshakes)]
        began_at = time.monotonic()
        wait_until(lambda: stranger.opened > 2 * per_address and stranger.handshakes > 60, "the limits are reached")
        for number in range(10):
            with one.connect() as db, db.subscribe("news"):
                assert db.incr("admitted") == number + 1
        assert earlier.get("admitted") == 10
        rate = stranger.opened / (time.monotonic() - began_at)
        stranger.is_over.set()
        for flood in floods:
            flood.result()
        status, peak_bytes = ask_status(one.addresses["n1"], 60, one._key), memory_bytes(one, "VmHWM")
    report(
        f" {rate:.0f} silent connections a second on each port, {stranger.handshakes} handshakes of 16 MiB: "
        f"at most {peak_bytes // 10**6} MB (target: 200 MB), and 10 of 10 clients got in"
    )
    assert peak_bytes < 200 * 10**6
    assert int(status["connections_refused"]) > 0
    assert int(status["connections_overrun"]) > 0


@pytest.mark.parametrize("port", slow_after(1, ["client", "peer"]))
def test_a_handshake_that_is_too_long_is_ended(port: str) -> None:
    with LocalCluster(nodes=1, partitions=1, auth=True) as cluster:
        host, _, number = getattr(cluster._places["n1"], port).rpartition(":")
        with socket.create_connection((host, int(number)), 60) as stranger, suppress(ConnectionError):
            stranger.sendall(ENDLESS_HANDSHAKE)
            while stranger.recv(100):
                pass
        wait_until(lambda: f"127.0.0.1 has sent too much to port {number}" in cluster.logs("n1"), "it is logged")


@pytest.mark.slow
def test_the_first_bytes_of_a_long_handshake_take_no_huge_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")  # for kernels that use them only on request
    count, size_bytes = 100, MESSAGE_BYTES_MAX - 4_096  # with the header of glibc, a multiple of 2 MiB
    with LocalCluster(nodes=1, partitions=1, auth=True) as cluster, ExitStack() as stack:
        host, _, port = cluster.addresses["n1"].rpartition(":")
        before = memory_bytes(cluster, "VmHWM")
        for _ in range(count):
            stranger = stack.enter_context(socket.create_connection((host, int(port)), 60))
            stranger.sendall(ENDLESS_HANDSHAKE[: len(GREETING)] + struct.pack(">BQ", 6, size_bytes) + bytes(100))
        ask_status(cluster.addresses["n1"], 60, cluster._key)  # it waits behind the new connections
        assert memory_bytes(cluster, "VmHWM") - before < count * 256 * 1024


@pytest.mark.slow
@pytest.mark.parametrize("port", ["client", "peer"])
def test_many_idle_connections_of_another_address(port: str, report: Callable[[str], None], full: bool) -> None:
    def measure() -> tuple[float, float]:
        began_at = time.monotonic()
        gimmal.connect(cluster.addresses["n1"], key_file=cluster._key, timeout=60).close()
        connected_at = time.monotonic()
        cluster.restart("n2")
        cluster.wait_healthy()
        return connected_at - began_at, time.monotonic() - connected_at

    with LocalCluster(partitions=16, auth=True) as cluster, ExitStack() as stack:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        _, usual_s = measure()
        host, _, number = getattr(cluster._places["n1"], port).rpartition(":")
        for _ in range(5_000 if full else NodeConfig().connections_per_address * 5 // 4):
            idle = stack.enter_context(socket.create_connection((host, int(number)), 60, ("127.0.0.9", 0)))
            idle.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # frees its port at the end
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
