"""The TCP connections of the blocking client, against a ROUTER of libzmq and against real nodes."""

import gc
import math
import os
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
import zmq

from gimmal.client import plain_connection
from gimmal.client.plain_connection import PING_AFTER_S, PlainConnection
from gimmal.client.plain_transport import PlainTransport
from gimmal.testing import LocalCluster
from tests.cluster.waiting import wait_until

LONG_S = 30.0
Router = zmq.Socket[bytes]


@pytest.fixture
def router() -> Iterator[Router]:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as socket:
        socket.linger, socket.rcvtimeo = 0, int(LONG_S * 1000)
        socket.bind("tcp://127.0.0.1:*")
        yield socket


@pytest.fixture
def connection(router: Router) -> Iterator[PlainConnection]:
    found = threading.Event()
    with closing(PlainConnection(address_of(router), found.set)) as connection:
        assert found.wait(LONG_S)
        yield connection


def address_of(router: Router) -> str:
    return router.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")


def connecting_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "gimmal-connect"}


def test_frames_of_all_sizes_travel_in_order_in_both_directions(router: Router, connection: PlainConnection) -> None:
    sent = [os.urandom(size) for size in (1, 255, 256, 65_536, 15_000_000, 3)]
    assert all(connection.send(frame) for frame in sent)
    received = deque[bytes]()
    while len(received) < len(sent):
        assert not connection.is_lost
        connection.receive(received)
        if router.poll(1):
            router.send_multipart(router.recv_multipart())
    assert list(received) == sent


def test_no_frame_is_accepted_after_the_peer_has_closed(router: Router, connection: PlainConnection) -> None:
    router.close()
    assert connection.is_readable(int(LONG_S * 1000))
    assert not connection.send(b"not lost")
    connection.receive(deque())
    assert connection.is_lost


def test_a_ping_that_was_answered_keeps_the_connection(connection: PlainConnection) -> None:
    connection.check_liveness(time.monotonic() + PING_AFTER_S)
    assert connection.is_readable(int(LONG_S * 1000))
    connection.check_liveness(math.inf)  # the client was idle, and has not read the PONG
    frames = deque[bytes]()
    connection.receive(frames)
    assert (connection.is_lost, list(frames)) == (False, [])


def test_an_interrupted_read_ends_the_connection(router: Router, connection: PlainConnection) -> None:
    class Interrupting(deque[bytes]):
        def append(self, frame: bytes) -> None:
            raise KeyboardInterrupt

    connection.send(b"request")
    router.send_multipart(router.recv_multipart())
    assert connection.is_readable(int(LONG_S * 1000))
    with pytest.raises(KeyboardInterrupt):
        connection.receive(Interrupting())
    assert connection.is_lost


def test_a_client_connects_if_no_thread_can_start(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain_connection, "start_thread", lambda work, name: False)
    with closing(PlainConnection(address_of(router), lambda: None)) as connection:
        assert connection.send(b"last")
        assert router.recv_multipart()[1] == b"last"


@pytest.mark.parametrize("is_closed", [True, False])
def test_the_thread_that_connects_ends_with_its_transport(*, is_closed: bool) -> None:
    before = connecting_threads()
    transport: Any = PlainTransport(["127.0.0.1:1"], None, lambda: None)
    transport.update_sockets()
    (thread,) = connecting_threads() - before
    if is_closed:
        transport.close()
    else:
        del transport
        gc.collect()
    thread.join(LONG_S)
    assert not thread.is_alive()


def test_an_idle_client_continues_after_a_restart_and_a_pause_of_its_node() -> None:
    with LocalCluster(nodes=1, data_dir=True) as cluster, cluster.connect(timeout=LONG_S) as db:
        db.set("key", 1)
        cluster.restart("n1")
        assert db.publish("news", "is sent once") == 0
        assert db.get("key") == 1
        transport: Any = db._network_client._transport
        (link,) = transport.core.links.values()
        cluster.pause("n1")
        with ThreadPoolExecutor(1) as pool:
            value = pool.submit(db.get, "key")
            try:
                wait_until(lambda: not link.is_ready, "the client notices that its PING has no reply")
            finally:
                cluster.resume("n1")
            assert value.result() == 1


def test_threads_send_more_than_the_kernel_accepts_at_once(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    values = {f"{{{gimmal_prefix}}}{number}": os.urandom(6_000_000) for number in range(3)}
    with gimmal_cluster.connect(timeout=LONG_S) as db, ThreadPoolExecutor(3) as pool:
        assert all(pool.map(db.set, values, values.values()))
        assert list(pool.map(db.get, values)) == list(values.values())
        db.delete_many(values)
