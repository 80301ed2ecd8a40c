"""The search for the address of a node: names with several addresses, and other servers at an address."""

import http.server
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest
import zmq

import gimmal
from gimmal.client.net.diagnosis import Diagnosis, explain, summary
from gimmal.client.net.resolver import SILENT, SearchResult, find_endpoint
from gimmal.client.net.sockets import Found, NodeSockets
from gimmal.errors import NoRoute
from gimmal.system.endpoints import look_up
from tests.unit.client.net.name_service import Names

WAIT_S = 10


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Names:
    names = Names()
    monkeypatch.setattr(socket, "getaddrinfo", names.look_up)
    return names


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def refusing(stack: ExitStack) -> int:
    """Return a port that is taken, and at which no program listens."""
    one = stack.enter_context(socket.socket())
    one.bind(("127.0.0.1", 0))
    return int(one.getsockname()[1])


def listening(stack: ExitStack, kind: int = zmq.ROUTER) -> tuple[int, "zmq.Socket[bytes]"]:
    """Return a ZeroMQ socket with its port."""
    router = stack.enter_context(zmq.Context()).socket(kind)
    stack.callback(router.close, 0)
    return router.bind_to_random_port("tcp://127.0.0.1"), router


def serving(stack: ExitStack, reply: bytes, *, waits: bool = True) -> int:
    """Return the port of a server that is no node: it replies to every request, or greets without one."""
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def serve() -> None:
        while True:
            try:
                one, _ = server.accept()
            except OSError:
                return
            threading.Thread(target=converse, args=(one,), daemon=True).start()

    def converse(one: socket.socket) -> None:
        with one:
            try:
                if not waits or one.recv(1000):
                    one.sendall(reply)
                    one.recv(1000)
            except OSError:
                pass

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    stack.callback(thread.join, WAIT_S)
    stack.callback(server.shutdown, socket.SHUT_RDWR)
    return int(server.getsockname()[1])


def test_all_addresses_of_a_name_are_tried(names: Names, stack: ExitStack) -> None:
    port, _ = listening(stack)
    other = serving(stack, b"", waits=True)
    names.ends["node"] = [("::1", port), ("127.0.0.1", refusing(stack)), ("127.0.0.1", other), ("127.0.0.1", port)]
    endpoint, reasons = find_endpoint("node:1")
    assert endpoint == look_up(f"127.0.0.1:{port}")[0]
    assert "Connection refused" in reasons.values()


def test_a_search_waits_longer_for_a_node_that_greets_late(stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    endpoint, found = look_up("127.0.0.1:1")[0], threading.Event()

    def greet_after_5_s(address: str, preferred: object, timeout: float) -> SearchResult:
        return SearchResult(endpoint, {}) if timeout > 5 else SearchResult(None, {endpoint: SILENT})

    monkeypatch.setattr("gimmal.client.net.sockets.find_endpoint", greet_after_5_s)
    monkeypatch.setattr("gimmal.client.net.sockets.STANDARD_RETRY_S", 0.0)
    sockets = NodeSockets(zmq.DEALER, {}, found.set)
    stack.callback(sockets.close_all)
    sockets.open("node:1")
    assert found.wait(WAIT_S)


def test_a_working_address_is_kept(names: Names, stack: ExitStack) -> None:
    ports = [listening(stack)[0] for _ in range(3)]
    names.ends["node"] = [("127.0.0.1", port) for port in ports]
    for endpoint in look_up("node:1"):
        assert find_endpoint("node:1", endpoint).endpoint == endpoint


def test_a_socket_follows_its_name_and_a_slow_lookup_delays_no_other(names: Names, stack: ExitStack) -> None:
    (first, before), (second, after) = listening(stack), listening(stack)
    names.ends["node"] = [("127.0.0.1", first)]
    names.may_reply.clear()
    found = threading.Semaphore(0)
    sockets = NodeSockets(zmq.DEALER, {}, found.release)
    stack.callback(sockets.close_all)
    slow, other = sockets.open("node:1"), sockets.open(f"127.0.0.1:{second}")
    other.send(b"other")
    assert after.recv_multipart()[1] == b"other"
    for receiver, port in ((before, first), (after, second)):
        names.ends["node"] = [("127.0.0.1", port)]
        names.may_reply.set()
        assert found.acquire(timeout=WAIT_S)
        sockets.connect_found()
        slow.send(b"slow")
        assert receiver.recv_multipart()[1] == b"slow"
        names.ends["node"] = [("127.0.0.1", second)]
        sockets.search("node:1")


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "an HTTP server"),
        (b"<!DOCTYPE HTML>\n<html>", "an HTTP server"),
        (b"-ERR wrong number of arguments for 'get' command\r\n", "a Redis server"),
        (b"?", "another server listens there, not a node: it sent b'?'"),
    ],
)
def test_the_reason_names_another_server(reply: bytes, reason: str, stack: ExitStack) -> None:
    assert explain(f"127.0.0.1:{serving(stack, reply)}").startswith(reason)


def test_a_node_that_greets_late_is_not_reported_as_another_server(stack: ExitStack) -> None:
    port = serving(stack, b"\xff" + bytes(8) + b"\x7f")
    assert explain(f"127.0.0.1:{port}") == "it accepts connections, but did not reply"


@pytest.mark.slow
def test_connect_names_a_server_that_seems_to_be_in_a_handshake(stack: ExitStack) -> None:
    class Silent(http.server.BaseHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

    server = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Silent))
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    stack.callback(server.shutdown)
    with pytest.raises(NoRoute, match="an HTTP server listens there"):
        gimmal.connect(f"127.0.0.1:{server.server_port}", timeout=1.5)


def test_the_reason_names_a_tls_server(stack: ExitStack) -> None:
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # without a certificate it refuses every client

    def serve() -> None:
        for _ in range(3):
            one, _ = server.accept()
            with one, suppress(OSError):
                context.wrap_socket(one, server_side=True)

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    assert explain(f"127.0.0.1:{server.getsockname()[1]}") == "a TLS server listens there, not a node"
    thread.join(WAIT_S)


def test_the_reason_names_a_server_that_speaks_first(stack: ExitStack) -> None:
    assert "another server replied with b'SSH-2.0" in explain(f"127.0.0.1:{serving(stack, b'SSH-2.0', waits=False)}")


def test_the_reason_names_a_pubsub_address_and_a_node_that_does_not_reply(stack: ExitStack) -> None:
    assert "pub/sub address" in explain(f"127.0.0.1:{listening(stack, zmq.XPUB)[0]}")
    assert explain(f"127.0.0.1:{listening(stack)[0]}") == "it accepts connections, but did not reply"


def test_the_reason_names_the_address_of_a_name(names: Names, stack: ExitStack) -> None:
    port = refusing(stack)
    assert explain(f"127.0.0.1:{port}") == "Connection refused"
    names.ends["node"] = [("127.0.0.1", port), ("127.0.0.1", serving(stack, b"-ERR no\r\n"))]
    assert f"127.0.0.1:{port}: Connection refused; 127.0.0.1:" in explain("node:1")
    assert explain("no-such-host.invalid:1").startswith("cannot resolve 'no-such-host.invalid': ")


def test_equal_reasons_are_reported_once() -> None:
    assert summary({"a:1": "refused", "b:1": "refused"}) == "refused"
    assert summary({"a:1": "refused", "b:1": "no reply"}) == "a:1: refused; b:1: no reply"
    assert Diagnosis().reason("a:1") == "no reply"


def test_a_node_that_has_only_restarted_costs_few_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle client does not fetch the table, so its keepalives may get replies for days."""
    sockets, looked_up_at = NodeSockets(zmq.DEALER, {}, lambda: None), []
    sockets.found_by_address["node:1"] = Found(look_up("127.0.0.1:1")[0])
    now = 0
    monkeypatch.setattr(sockets, "_start_endpoint_search", lambda *_, **__: looked_up_at.append(now))
    for now in range(3_600):
        sockets.check_name("node:1", b"cluster", 7 if now < 3_599 else 8, now)
    assert len(looked_up_at) < 200
    assert any(30 <= at <= 34 for at in looked_up_at), "soon after a usual DNS cache has expired"
    assert looked_up_at[-1] == 3_599, "at once for yet another node"
