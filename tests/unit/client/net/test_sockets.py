"""Client sockets: reconnecting to nodes that start later, and the shared context."""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from gimmal.client.net.monitor import HANDSHAKES, NOTHING
from gimmal.client.net.sockets import NodeSockets
from gimmal.system.calls import IS_LINUX
from tests.harness.systems import count_descriptors

ATTEMPTS = 6
PAUSE_MAX_MS = 400


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def silent_address(stack: ExitStack) -> str:
    """Return an address that is taken, and at which no program listens."""
    one = stack.enter_context(socket.socket())
    one.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{one.getsockname()[1]}"


def node_sockets(stack: ExitStack) -> NodeSockets:
    sockets = NodeSockets(zmq.DEALER, {}, lambda: None)
    stack.callback(sockets.close_all)
    return sockets


@pytest.mark.slow
def test_the_reconnect_interval_of_a_client_does_not_grow(stack: ExitStack) -> None:
    """With growing intervals, a client that starts before the node would find it after twice the time."""
    attempts = node_sockets(stack).open(silent_address(stack))
    with attempts.get_monitor_socket(zmq.EVENT_CONNECT_RETRIED) as monitor:
        pauses_ms = [recv_monitor_message(monitor)["value"] for _ in range(ATTEMPTS)]
        attempts.disable_monitor()
    assert max(pauses_ms) <= PAUSE_MAX_MS
    assert len(set(pauses_ms)) > 1, "a thousand clients would reconnect at once"


def test_clients_share_a_context_until_the_last_one_is_closed(stack: ExitStack) -> None:
    address, threads = silent_address(stack), threading.active_count()
    before = count_descriptors()
    clients = [NodeSockets(zmq.DEALER, {}, lambda: None) for _ in range(10)]
    contexts = {id(client.open(address).context) for client in clients}
    assert len(contexts) == 1
    factor = 1 if IS_LINUX else 2  # elsewhere, libzmq needs a pair of sockets in place of each eventfd
    assert count_descriptors() - before <= factor * (5 + 10 * 2)
    for client in clients:
        client.close_all()
    assert count_descriptors() == before
    assert threading.active_count() == threads


def test_a_child_process_has_its_own_context(stack: ExitStack) -> None:
    address = silent_address(stack)
    parent = node_sockets(stack).open(address).context
    child = os.fork()
    if child == 0:
        sockets = NodeSockets(zmq.DEALER, {}, lambda: None)
        is_other = sockets.open(address).context is not parent
        sockets.close_all()
        os._exit(0 if is_other else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_a_monitor_frees_its_descriptors(stack: ExitStack) -> None:
    address, before = silent_address(stack), count_descriptors()
    sockets = NodeSockets(zmq.DEALER, {}, lambda: None)
    sockets.watch(HANDSHAKES)
    sockets.open(address)
    sockets.replace(address)
    sockets.watch(NOTHING)
    assert not sockets._monitors
    sockets.watch(HANDSHAKES)
    sockets.close_all()
    assert count_descriptors() == before


@pytest.mark.slow
def test_a_dropped_monitor_does_not_block_the_other_clients() -> None:
    """ZeroMQ would wait for a reader of the next event, in the thread that serves all sockets."""
    program = """
import gc, zmq
from gimmal.client.net.sockets import NodeSockets
with zmq.Context() as context, context.socket(zmq.ROUTER) as node:
    address = f"127.0.0.1:{node.bind_to_random_port('tcp://127.0.0.1')}"
    dropped, other = (NodeSockets(zmq.DEALER, {}, print) for _ in range(2))
    dropped.watch(zmq.EVENT_ALL)
    kept = dropped.open("127.0.0.1:1")  # it reports each attempt
    dropped.cycle = dropped
    del dropped
    gc.collect()
    node.poll(1_000)  # time for some attempts
    other.open(address).send(b"")
    node.recv_multipart()
    kept.close(), other.close_all()
"""
    subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, timeout=30)


@pytest.mark.slow
def test_a_monitor_that_is_closed_in_an_exit_handler_does_not_block_the_clients() -> None:
    """Python runs all finalizers at the exit, and none afterwards. A later handler may still connect a client."""
    program = """
import atexit

@atexit.register  # first, so that it runs last
def use_sockets():
    with zmq.Context() as context, context.socket(zmq.ROUTER) as node:
        sockets = NodeSockets(zmq.DEALER, {}, print)
        sockets.watch(zmq.EVENT_ALL)
        sockets.open("127.0.0.1:1")  # it reports each attempt
        sockets.watch(0)
        node.poll(1_000)  # time for some attempts
        sockets.open(f"127.0.0.1:{node.bind_to_random_port('tcp://127.0.0.1')}").send(b"")
        node.recv_multipart()
        sockets.close_all()
    print("done")

import weakref, zmq
from gimmal.client.net.sockets import NodeSockets
weakref.finalize(atexit, int)
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, timeout=30)
    assert ended.stdout == b"done\n"


def test_a_replaced_socket_has_another_descriptor(stack: ExitStack) -> None:
    """An event loop that watches the descriptor would not notice that another socket has it now."""
    sockets, address = node_sockets(stack), silent_address(stack)
    before = sockets.open(address).getsockopt(zmq.FD)
    sockets.replace(address)
    assert sockets.by_address[address].getsockopt(zmq.FD) != before


@pytest.mark.slow
def test_a_dropped_socket_does_not_block_the_last_close_if_warnings_are_errors() -> None:
    program = """
import zmq
from gimmal.client.net.sockets import NodeSockets
dropped, last = (NodeSockets(zmq.DEALER, {}, print) for _ in range(2))
dropped.open("127.0.0.1:1"), last.open("127.0.0.1:1")
del dropped
last.close_all()
"""
    ended = subprocess.run([sys.executable, "-W", "error", "-c", program], capture_output=True, check=True, timeout=30)
    assert b"ResourceWarning" in ended.stderr
