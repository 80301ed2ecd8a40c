"""Hostile input at the read port of a real node, without keys and with TLS. A bystander keeps reading."""

import os
import select
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

from gimmal.admin.requests import ask_status
from gimmal.client import parameters
from gimmal.client.net import direct_reads
from gimmal.errors import GimmalError, PermissionDenied
from gimmal.node.net.read_port import IDLE_FOR_S, NEW_MAX, NEW_READS_MAX
from gimmal.security import tls
from gimmal.system.calls import raise_descriptor_limit
from gimmal.system.endpoints import Endpoint
from gimmal.testing import LocalCluster
from gimmal.wire.direct_reads import CONNECTIONS_MAX, REQUEST_BYTES_MAX, frame_of, framed
from gimmal.wire.messages import Ticket
from tests.integration.read_ports import (
    is_direct,
    problem_of,
    read_port_of,
    read_to_end,
    read_until_direct,
    record_tickets,
    serving,
    ticket_of,
)
from tests.integration.waiting import PATIENCE_S, wait_until

SECRET: Final = "the value that nobody may see"

needs_psk = pytest.mark.skipif(not tls.HAS_PSK, reason=tls.NEEDS_PSK)
WITH_KEYS: Final = pytest.param(True, marks=needs_psk, id="keys")
with_keys = pytest.mark.parametrize("cluster", [WITH_KEYS], indirect=True)


@pytest.fixture(scope="module", params=[pytest.param(False, id="no keys"), WITH_KEYS])
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with LocalCluster(1, partitions=4, auth=request.param) as one:
        with one.connect(timeout=PATIENCE_S) as db:
            db.set_many({"page:1": SECRET, "private": SECRET, "large": bytes(60_000)})
        yield one


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parameters, "DIRECT_READ_WAIT_S", PATIENCE_S)


@pytest.fixture
def ticket(cluster: LocalCluster) -> Iterator[Ticket]:
    """The ticket of a client that stays connected. Meanwhile another client reads, and none of its calls may fail."""
    is_over = threading.Event()

    def read() -> None:
        while not is_over.wait(0.01):
            assert bystander.get("page:1") == SECRET

    with (
        cluster.connect(timeout=PATIENCE_S) as db,
        cluster.connect(timeout=PATIENCE_S) as bystander,
        ThreadPoolExecutor(1) as pool,
    ):
        own, reading = ticket_of(db), pool.submit(read)
        try:
            yield own
        finally:
            is_over.set()
        reading.result()


def connect(cluster: LocalCluster, ticket: Ticket | None = None) -> socket.socket:
    """Connect to the read port. With a ticket and keys, this includes the handshake of TLS."""
    connection = socket.create_connection(read_port_of(cluster), PATIENCE_S)
    if ticket is None or cluster._keys is None:
        return connection
    return tls.shake_hands(connection, ticket.name, ticket.secret)


def admitted(cluster: LocalCluster, ticket: Ticket) -> socket.socket:
    connection = connect(cluster, ticket)
    connection.sendall(framed(ticket.name + ticket.secret))
    assert connection.recv(100) == framed(ticket.proof)
    return connection


def is_refused(cluster: LocalCluster, for_tls: Ticket, first_frame: bytes) -> bool:
    with suppress(ssl.SSLError, ConnectionError), connect(cluster, for_tls) as connection:
        connection.sendall(first_frame)
        return not connection.recv(100)
    return True


def request_for(cluster: LocalCluster, key: str) -> bytes:
    with cluster.connect(timeout=PATIENCE_S) as db:
        call = db._commands.get(key, None, "linearizable")
        ((_, read, _),) = db._current_core().route_directly(call, float("-inf"))
    return frame_of(read)


def test_a_stranger_learns_nothing(cluster: LocalCluster, ticket: Ticket) -> None:
    for data in (request_for(cluster, "page:1"), b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 100, framed(b""), b"\0\0"):
        with connect(cluster) as connection:
            connection.sendall(data)
            with suppress(OSError):  # the node may be faster
                connection.shutdown(socket.SHUT_WR)
            assert len(read_to_end(connection)) <= (7 if cluster._keys else 0)  # an alert of TLS


def test_only_a_whole_and_present_ticket_of_this_node_admits(cluster: LocalCluster, ticket: Ticket) -> None:
    with cluster.connect(timeout=PATIENCE_S) as db:
        other = ticket_of(db)
        assert is_refused(cluster, ticket, framed(other.name + ticket.secret))
        connection = admitted(cluster, other)
    with connection:
        assert read_to_end(connection) == b""  # it ends with the ZeroMQ connection of its ticket
    foreign = replace(ticket, name=os.urandom(len(ticket.name)))
    for wrong in (other, foreign, replace(ticket, secret=other.secret)):
        assert is_refused(cluster, wrong, framed(wrong.name + wrong.secret))
    assert is_refused(cluster, ticket, framed(ticket.name))
    assert not is_refused(cluster, ticket, framed(ticket.name + ticket.secret))


def test_malformed_frames_end_their_connection(cluster: LocalCluster, ticket: Ticket) -> None:
    request = request_for(cluster, "page:1")
    for data in (b"\xff" * 4, framed(bytes(REQUEST_BYTES_MAX + 1)), framed(request[4:-1]), request * 2, framed(b"")):
        with admitted(cluster, ticket) as connection:
            connection.sendall(data)
            assert read_to_end(connection) == b""
    with admitted(cluster, ticket) as cut, admitted(cluster, ticket) as other:
        cut.sendall(request[:-1])
        other.sendall(request)
        assert SECRET.encode() in other.recv(1_000)
        cut.sendall(request[-1:])
        assert SECRET.encode() in cut.recv(1_000)


def test_a_reader_that_never_reads_loses_its_connection(cluster: LocalCluster, ticket: Ticket) -> None:
    request = request_for(cluster, "large")

    def has_ended() -> bool:
        with suppress(OSError):
            connection.sendall(request)
            return False
        return True

    with admitted(cluster, ticket) as connection:
        wait_until(has_ended, "the node closes the connection", every_s=0.005)


def test_one_ticket_has_few_connections(cluster: LocalCluster, ticket: Ticket) -> None:
    with ExitStack() as stack:
        connections = [stack.enter_context(admitted(cluster, ticket)) for _ in range(2 * CONNECTIONS_MAX)]
        wait_until(lambda: _count_ended(connections) >= CONNECTIONS_MAX, "the node closes the others")


def _count_ended(connections: list[socket.socket]) -> int:
    poll = select.poll()
    for connection in connections:
        poll.register(connection, select.POLLIN)
    return len(poll.poll(0))


def test_silent_connections_take_few_descriptors(cluster: LocalCluster, ticket: Ticket) -> None:
    raise_descriptor_limit(1_024)
    silent = deque[socket.socket]()
    try:
        for _ in range(5_000):
            silent.append(connect(cluster))
            if len(silent) > 8 * NEW_MAX:
                with silent.popleft() as oldest:
                    assert read_to_end(oldest) == b""
        with cluster.connect(timeout=PATIENCE_S) as db:
            read_until_direct(db, "page:1")
    finally:
        for connection in silent:
            connection.close()


def test_many_clients_that_come_at_once_are_all_admitted(cluster: LocalCluster, ticket: Ticket) -> None:
    host, port = read_port_of(cluster)
    client_port, together = Endpoint(socket.AF_INET, (host, port - ticket.distance)), threading.Barrier(200)

    def join(own: direct_reads.Port) -> None:
        def is_admitted() -> bool:
            if time.monotonic() >= own.next_ticket_request_at:
                own.connect(client_port, ticket, has_credentials=cluster._keys is not None)
            return bool(own.free)

        together.wait()
        wait_until(is_admitted, "the client is admitted", every_s=0.2)

    raise_descriptor_limit(1_024)
    with ThreadPoolExecutor(together.parties) as pool:
        list(pool.map(join, [direct_reads.Port() for _ in range(together.parties)]))


@with_keys
def test_a_handshake_may_not_trickle_in(cluster: LocalCluster, ticket: Ticket) -> None:
    """It sends for so short a time that the limit on the age of a new connection is not what closes it."""
    with connect(cluster) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(b"\x16\x03\x01\x10\x00")  # announces a record of 4,096 bytes
        for _ in range(4 * NEW_READS_MAX):
            with suppress(ConnectionError):
                connection.sendall(b"x")
            admitted(cluster, ticket).close()  # meanwhile the node has read that byte
        assert _count_ended([connection]) == 1


def _long_hello(byte_count: int) -> bytes:
    """Return the start of a ClientHello with one byte in each record, and as many empty records as OpenSSL accepts."""

    def record(body: bytes) -> bytes:
        return b"\x16\x03\x01" + len(body).to_bytes(2) + body

    return record(b"\x01" + (130_000).to_bytes(3) + bytes(60)) + (record(b"") * 31 + record(b"\0")) * byte_count


@with_keys
def test_the_node_does_not_read_a_long_handshake_of_tiny_records(cluster: LocalCluster, ticket: Ticket) -> None:
    """These 21 MB exceed the buffers of the kernel. OpenSSL would read them in one call, which takes seconds."""
    with connect(cluster) as connection, pytest.raises(ConnectionError):
        connection.sendall(_long_hello(129_000))


@with_keys
@pytest.mark.parametrize("is_complete", [True, False])
def test_a_request_may_not_consist_of_many_records(cluster: LocalCluster, ticket: Ticket, is_complete: bool) -> None:
    """Records with one byte of data stand for key updates and empty records, which Python cannot send."""
    request = request_for(cluster, "page:1" * 10) if is_complete else framed(bytes(REQUEST_BYTES_MAX))[:1_000]
    with admitted(cluster, ticket) as connection:
        with suppress(OSError):  # the node may be faster
            for byte in request:
                connection.sendall(bytes([byte]))
        assert select.select([connection], [], [], IDLE_FOR_S / 2)[0], "it closes without waiting for the idle limit"
        with suppress(ConnectionError, ssl.SSLEOFError):
            assert connection.recv(100) == b""


class Pair:
    """The node's end of an encrypted connection, and a client that decides when its records are sent."""

    def __init__(self, stack: ExitStack) -> None:
        self.raw, self.accepted = map(stack.enter_context, socket.socketpair())
        self.accepted.settimeout(0.0)
        self.node = tls.AcceptedSocket(tls.server_context(lambda name: bytes(32)), self.accepted)
        context: Any = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.set_psk_client_callback(lambda hint: ("name", bytes(32)))
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._client = context.wrap_bio(self._incoming, self._outgoing)

    def shake_hands(self) -> None:
        with pytest.raises(ssl.SSLWantReadError):
            self._client.do_handshake()
        self.send()
        with pytest.raises(tls.WOULD_BLOCK):
            self.node.recv(REQUEST_BYTES_MAX)
        self._incoming.write(self.raw.recv(65_536))
        self._client.do_handshake()
        self.send(b"ticket")
        assert self.node.recv(REQUEST_BYTES_MAX) == b"ticket"
        self.node.sendall(b"proof")

    def send(self, *records: bytes) -> None:
        for record in records:
            self._client.write(record)
        self.raw.sendall(self._outgoing.read())


@pytest.fixture
def pair() -> Iterator[Pair]:
    with ExitStack() as stack:
        yield Pair(stack)


@needs_psk
def test_a_step_of_the_handshake_gets_only_the_bytes_that_the_node_allows(pair: Pair) -> None:
    pair.raw.sendall(hello := _long_hello(20))
    with pytest.raises(tls.WOULD_BLOCK):
        pair.node.recv(1_000)
    assert pair.accepted.recv(len(hello)) == hello[1_000:]


@needs_psk
def test_no_data_stays_behind_in_openssl(pair: Pair) -> None:
    """The socket would not become readable for it. The overhead of earlier requests does not count for later ones."""
    pair.shake_hands()
    for _ in range(tls.OVERHEAD_BYTES_MAX):
        pair.send(b"length", b" and body")
        assert pair.node.recv(REQUEST_BYTES_MAX) == b"length and body"
        pair.node.sendall(b"reply")
        pair.raw.recv(1_000)


@needs_psk
def test_a_connection_with_too_much_overhead_gets_no_second_full_step(pair: Pair) -> None:
    pair.shake_hands()
    pair.send(*[b"x"] * 500)
    data = b""
    for _ in range(2):
        data += pair.node.recv(REQUEST_BYTES_MAX)
    assert 22 * len(data) < REQUEST_BYTES_MAX + 2 * tls.OVERHEAD_BYTES_MAX  # each record has 22 bytes of overhead


@needs_psk
def test_the_longest_request_takes_two_steps(pair: Pair) -> None:
    pair.shake_hands()
    pair.send(request := framed(bytes(REQUEST_BYTES_MAX)))
    with pytest.raises(tls.WOULD_BLOCK):
        pair.node.recv(len(request) + 1)
    assert pair.node.recv(len(request) + 1) == request
    pair.node.sendall(b"reply")


def test_a_capture_has_keys_and_values_only_without_encryption(cluster: LocalCluster) -> None:
    captured = bytearray()

    def forward(client: socket.socket) -> None:
        with connect(cluster) as server:
            while data := (source := select.select([client, server], [], [])[0][0]).recv(65_536):
                captured.extend(data)
                (client if source is server else server).sendall(data)

    with serving(forward) as port, cluster.connect(timeout=PATIENCE_S) as db:
        tickets = record_tickets(db, port)
        read_until_direct(db, "page:1")
    for text in (b"page:1", SECRET.encode(), tickets[0].secret):
        assert (text in captured) == (cluster._keys is None)


@with_keys
def test_no_certificate_takes_the_place_of_the_key(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not shutil.which("openssl"):
        pytest.skip("needs apt-get install openssl")
    pem = tmp_path / "certificate.pem"
    new = "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=127.0.0.1", "-keyout", "-"
    pem.write_bytes(subprocess.run(["openssl", *new], check=True, capture_output=True).stdout)
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))  # not even one that the system trusts
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.load_cert_chain(pem)
    client.load_cert_chain(pem)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    with serving(lambda one: server.wrap_socket(one, server_side=True).close()) as port, cluster.connect() as db:
        record_tickets(db, port)
        assert "CERTIFICATE_VERIFY_FAILED" in problem_of(db)
    with (
        serving(lambda one: server.wrap_socket(one, server_side=True).close()) as port,
        socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(tls, "ssl", SimpleNamespace(**vars(ssl) | {"SSLContext": lambda _: ssl.create_default_context()}))
        with pytest.raises(ConnectionError, match="instead of the ticket"):  # although it trusts that certificate
            tls.shake_hands(connection, b"name", bytes(32))
    with pytest.raises((ssl.SSLError, ConnectionError)):
        client.wrap_socket(connect(cluster))


@with_keys
def test_a_ticket_has_the_permissions_of_its_client_and_ends_with_its_key(cluster: LocalCluster) -> None:
    assert cluster._keys is not None
    with cluster.connect(key_file=cluster.new_key_file("web", read=["page:*"]), timeout=PATIENCE_S) as web:
        ticket = ticket_of(web)
        with pytest.raises(PermissionDenied):
            web.get("private")
        with admitted(cluster, ticket) as connection:
            cluster._keys.replace_access("")
            assert read_to_end(connection) == b""
        assert is_refused(cluster, ticket, framed(ticket.name + ticket.secret))
        with pytest.raises(GimmalError):
            web.get("page:1", timeout=0.3)


def test_with_keys_and_without_tls_nothing_is_direct() -> None:
    """Only a Python without pre-shared keys shows this for the node, but any shows it for the client."""
    with LocalCluster(1, partitions=4, auth=True) as own, pytest.MonkeyPatch.context() as patch:
        has_port = tls.HAS_PSK
        patch.setattr(tls, "HAS_PSK", False)
        with own.connect(timeout=PATIENCE_S) as db:
            assert tls.NEEDS_PSK in problem_of(db)
            assert not any(is_direct(db, "key") for _ in range(2 * direct_reads.MISSES_PER_CONNECTION))
        assert ask_status(own.addresses["n1"], PATIENCE_S, own._key)["read_connections"] == 0
        assert (tls.NEEDS_PSK in own._read_log("n1")) != has_port
