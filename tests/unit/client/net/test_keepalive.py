"""The keepalive thread of a client, with real sockets."""

import errno
import gc
import socket as tcp
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import zmq

from gimmal.client.core.address_book import AddressBook
from gimmal.client.deliveries import Deliveries, Receipt
from gimmal.client.net.keepalive import Keepalive, _register_multiprocessing_exit_hook
from gimmal.client.parameters import KEEPALIVE_INTERVAL_S
from gimmal.cluster.table import SHARED_INCARNATION, Table
from gimmal.security.key_pairs import ClientKey, KeyPair
from gimmal.wire.codec import decode, encode
from gimmal.wire.limits import HANDSHAKE_TIMEOUT_S
from gimmal.wire.messages import FROM_CLIENTS, ErrorCode, ErrorReply, KeepAlive
from tests.harness.cluster.tables import DEFAULT_NETWORK, StaticNode, static_table
from tests.unit.client.net.name_service import Names
from tests.unit.client.net.test_endpoint_search import WAIT_S, listening

CLIENT = b"c" * 16
CLUSTER = b"k" * 16


class FakeSession:
    """A core whose table has a replica of each partition at each of some addresses."""

    def __init__(self, addresses: list[str], incarnation: int = 7) -> None:
        self.address_book = AddressBook((), DEFAULT_NETWORK)
        self.table: Table | None = None
        if addresses:
            self.have_replicas_at(addresses, incarnation)

    def have_replicas_at(self, addresses: list[str], incarnation: int = 7) -> None:
        nodes = [StaticNode(f"n{number}", address, "", "") for number, address in enumerate(addresses)]
        table, names = static_table(CLUSTER, nodes, partitions=64), tuple(node.name for node in nodes)
        self.table = replace(
            table,
            version=9,
            nodes=tuple(row._replace(incarnation=incarnation) for row in table.nodes),
            partitions=tuple(row._replace(replicas=names) for row in table.partitions),
        )


@pytest.fixture
def router() -> Iterator[tuple[Any, str]]:
    context = zmq.Context()
    socket = context.socket(zmq.ROUTER)
    port = socket.bind_to_random_port("tcp://127.0.0.1")
    yield socket, f"127.0.0.1:{port}"
    socket.close(linger=0)
    context.term()


def received(socket: Any, timeout_s: float) -> Any:
    if not socket.poll(timeout_s * 1000):
        return None
    _, frame = socket.recv_multipart()
    return decode(frame, FROM_CLIENTS)


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "gimmal-keepalive"]


def ends(thread: threading.Thread) -> bool:
    thread.join(3 * KEEPALIVE_INTERVAL_S)
    return not thread.is_alive()


def test_a_client_with_deliveries_keeps_sending_keepalives(router: tuple[Any, str]) -> None:
    socket, address = router
    keepalive, session = Keepalive(), FakeSession([address])
    at = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(at, session)  # type: ignore[arg-type]
    assert threads() == [], "keepalives begin with the first consume"
    at.add([Receipt(b"q", b"default", 0, 5, 7, bytes(16))], at.partition_of(b"{q/0}"), 30.0)
    (thread,) = threads()
    assert received(socket, 3.0) == KeepAlive(CLUSTER, 0, 7, 9, CLIENT)
    assert received(socket, 3.0) == KeepAlive(CLUSTER, 0, 7, 9, CLIENT)
    keepalive.stop()
    assert ends(thread)


@pytest.mark.slow
def test_an_idle_client_keeps_its_connection_while_the_node_is_in_the_cluster(router: tuple[Any, str]) -> None:
    socket, address = router
    keepalive, session = Keepalive(), FakeSession([address])
    at = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(at, session)  # type: ignore[arg-type]
    at.consume_started([3])
    (thread,) = threads()
    try:
        peers = set()
        for number in range(4):
            assert socket.poll(10_000), "a follower would take the end of the connection for a crash"
            peers.add(socket.recv_multipart()[0])
            if not number:
                at.consume_ended([3])
        assert len(peers) == 1
        session.have_replicas_at(["127.0.0.1:1"])
        assert any(received(socket, 1.5 * KEEPALIVE_INTERVAL_S) is None for _ in range(20))
    finally:
        keepalive.stop()
    assert ends(thread)


@pytest.mark.slow
def test_a_missing_node_does_not_stop_keepalives_to_the_others(router: tuple[Any, str]) -> None:
    socket, address = router
    keepalive, session = Keepalive(), FakeSession(["127.0.0.1:1", "no address", address])
    at = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(at, session)  # type: ignore[arg-type]
    at.consume_started([3])
    (thread,) = threads()
    assert received(socket, 3.0) is not None
    session.have_replicas_at(["127.0.0.1:1"])
    received(socket, 1.2 * KEEPALIVE_INTERVAL_S)
    assert received(socket, 1.5 * KEEPALIVE_INTERVAL_S) is None
    keepalive.stop()
    assert ends(thread)


@pytest.mark.slow
def test_a_client_without_free_sockets_sends_keepalives_later(
    router: tuple[Any, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = [zmq.ZMQError(errno.EMFILE)]

    class Poor(zmq.Context[Any]):
        def socket(self, *arguments: Any, **options: Any) -> Any:
            if failures:
                raise failures.pop()
            return super().socket(*arguments, **options)

    monkeypatch.setattr(zmq, "Context", Poor)
    socket, address = router
    keepalive, session = Keepalive(), FakeSession([address])
    at = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(at, session)  # type: ignore[arg-type]
    at.consume_started([3])
    (thread,) = threads()
    assert received(socket, 5.0 * KEEPALIVE_INTERVAL_S) is not None
    assert failures == []
    keepalive.stop()
    assert ends(thread)


@pytest.mark.slow
def test_a_garbage_collected_client_sends_no_keepalive() -> None:
    keepalive, session = Keepalive(), FakeSession([])
    at = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(at, session)  # type: ignore[arg-type]
    at.consume_started([3])
    (thread,) = threads()
    del at
    gc.collect()
    assert ends(thread)


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_orderly_end_of_a_consumer_is_reported_once(*, is_stopped: bool) -> None:
    keepalive, session = Keepalive(), FakeSession([])
    closed: list[bytes] = []
    keepalive.on_close = closed.append
    at = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(at, session)  # type: ignore[arg-type]
    at.consume_started([3])
    (thread,) = threads()
    if is_stopped:
        keepalive.stop()
        assert closed == [CLIENT]
    del at
    gc.collect()
    assert ends(thread)
    assert closed == [CLIENT]


def test_a_client_that_never_consumes_has_no_thread() -> None:
    keepalive = Keepalive()
    keepalive.start()
    keepalive.stop()
    assert threads() == []


@pytest.mark.parametrize("incarnation", [SHARED_INCARNATION, 7])
def test_keepalives_leave_the_wrong_node(incarnation: int, monkeypatch: pytest.MonkeyPatch) -> None:
    names = Names()
    monkeypatch.setattr("socket.getaddrinfo", names.look_up)
    monkeypatch.setattr("gimmal.client.net.keepalive.KEEPALIVE_INTERVAL_S", 0.02)
    monkeypatch.setattr("gimmal.client.net.sockets.lookup_pause_s", lambda _: 0.0)
    with ExitStack() as stack:
        (wrong_port, wrong), (right_port, right) = listening(stack), listening(stack)
        names.ends["node"] = [("127.0.0.1", wrong_port)]
        keepalive, session = Keepalive(), FakeSession(["node:1"], incarnation)
        deliveries = Deliveries(64, CLIENT, keepalive.start)
        keepalive.watch(deliveries, session)  # type: ignore[arg-type]
        stack.callback(keepalive.join, WAIT_S)
        stack.callback(keepalive.stop)
        deliveries.consume_started([3])
        peer, frame = wrong.recv_multipart()
        assert decode(frame, FROM_CLIENTS).destination == incarnation
        names.ends["node"] = [("127.0.0.1", right_port)]
        give_up_at = time.monotonic() + WAIT_S
        while not right.poll(20):
            assert time.monotonic() < give_up_at
            if incarnation != SHARED_INCARNATION:  # else the wrong node has the same one
                wrong.send_multipart([peer, encode(ErrorReply(CLUSTER, 99, 0, 1, int(ErrorCode.UNEXPECTED), ""))])


def consume_with_a_key(stack: ExitStack, session: FakeSession) -> Deliveries:
    keepalive = Keepalive(ClientKey("app", KeyPair.create(), (KeyPair.create().public,)))
    deliveries = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(deliveries, session)  # type: ignore[arg-type]
    stack.callback(keepalive.join, WAIT_S)
    stack.callback(keepalive.stop)
    return deliveries


def accept_all(stack: ExitStack, server: tcp.socket) -> int:
    server.setblocking(False)
    count = 0
    with suppress(BlockingIOError):
        while True:
            stack.enter_context(server.accept()[0])
            count += 1
    return count


@pytest.mark.slow
def test_a_slow_handshake_causes_no_further_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.client.net.keepalive.KEEPALIVE_INTERVAL_S", 0.1)
    rounds = threading.Semaphore(0)

    def partitions() -> list[int]:
        rounds.release()
        return [3]

    with ExitStack() as stack:
        slow, other = (stack.enter_context(tcp.create_server(("127.0.0.1", 0))) for _ in range(2))
        session = FakeSession([f"127.0.0.1:{slow.getsockname()[1]}"])
        session.address_book.seeds = (f"127.0.0.1:{other.getsockname()[1]}",)
        deliveries, began_at = consume_with_a_key(stack, session), time.monotonic()
        monkeypatch.setattr(deliveries, "partitions", partitions)
        deliveries.consume_started([3])
        for _ in range(60):
            assert rounds.acquire(timeout=WAIT_S)
        counts = accept_all(stack, slow), accept_all(stack, other)
        assert counts == (1, 0) or time.monotonic() > began_at + HANDSHAKE_TIMEOUT_S


@pytest.mark.slow
def test_a_refused_socket_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """ZeroMQ does not connect it again, but the node may accept the key later."""
    monkeypatch.setattr("gimmal.client.net.keepalive.KEEPALIVE_INTERVAL_S", 0.02)
    monkeypatch.setattr("gimmal.client.net.handshakes.HANDSHAKE_RETRY_S", 0.02)
    greeting_without_keys = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")
    with ExitStack() as stack:
        server = stack.enter_context(tcp.create_server(("127.0.0.1", 0)))
        server.settimeout(WAIT_S)
        session = FakeSession([f"127.0.0.1:{server.getsockname()[1]}"])
        deliveries = consume_with_a_key(stack, session)
        deliveries.consume_started([3])
        for _ in range(3):
            stack.enter_context(server.accept()[0]).sendall(greeting_without_keys)


def test_a_client_starts_while_another_thread_imports_multiprocessing(monkeypatch: pytest.MonkeyPatch) -> None:
    watched: set[int] = set()
    monkeypatch.setattr("gimmal.client.net.keepalive._pids_with_exit_hook", watched)
    monkeypatch.setitem(sys.modules, "multiprocessing.util", SimpleNamespace())  # as at the start of its import
    _register_multiprocessing_exit_hook()
    assert not watched


def test_a_thread_that_could_not_start_is_started_for_the_next_delivery(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without keepalives, the nodes would deliver each long job of this client a second time."""
    keepalive, closed, start = Keepalive(), list[bytes](), Mock(side_effect=[RuntimeError, None])
    deliveries, core = Mock(client=CLIENT), Mock()
    keepalive.on_close = closed.append
    keepalive.watch(deliveries, core)
    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr("gimmal.client.net.keepalive._THREAD_START_WAIT_S", 0.0)
    with pytest.raises(RuntimeError):
        keepalive.start()
    keepalive.start()
    keepalive.start()
    keepalive.stop()
    assert (start.call_count, closed) == (2, [CLIENT])


def test_the_first_keepalive_is_sent_before_the_first_consume(monkeypatch: pytest.MonkeyPatch) -> None:
    """Afterwards a handler may keep the global interpreter lock, so that the thread cannot run."""
    keepalive, session, sent = Keepalive(), FakeSession(["127.0.0.1:1"]), list[object]()
    has_returned = threading.Event()

    def send_slowly(connections: object, outbox: list[object]) -> None:
        has_returned.wait(0.02)
        sent.extend(outbox)

    monkeypatch.setattr("gimmal.client.net.keepalive._KeepaliveConnections.send", send_slowly)
    monkeypatch.setattr("gimmal.client.net.keepalive._THREAD_START_WAIT_S", WAIT_S)
    at = Deliveries(64, CLIENT, keepalive.start)
    keepalive.watch(at, session)  # type: ignore[arg-type]
    at.consume_started([3])
    sent_before = list(sent)
    has_returned.set()
    keepalive.stop()
    keepalive.join(WAIT_S)
    assert sent_before == [("127.0.0.1:1", KeepAlive(CLUSTER, 0, 7, 9, CLIENT))]
