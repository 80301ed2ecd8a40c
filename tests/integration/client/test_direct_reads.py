"""Direct reads of real clients from a real node: when they happen, and that no trouble with them reaches a caller."""

import asyncio
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

import gimmal
from gimmal import AsyncClient, Client
from gimmal.admin.requests import ask_status
from gimmal.client import parameters
from gimmal.client.net import direct_reads
from gimmal.errors import NoRoute, OperationTimeout
from gimmal.node.config import READ_PORT_OFFSET
from gimmal.system.endpoints import numeric
from gimmal.system.ports import NODE_PORT_COUNT, can_listen, free_ports, free_run
from gimmal.testing import LocalCluster
from gimmal.wire.direct_reads import CONNECTIONS_MAX, RESULT_BYTES_MAX, framed
from gimmal.wire.messages import TICKET_SECRET_BYTES
from tests.integration.node.test_node_process import node
from tests.integration.read_ports import (
    is_direct,
    problem_of,
    read_to_end,
    read_until_direct,
    reads_of,
    record_tickets,
    serving,
    ticket_of,
)
from tests.integration.waiting import PATIENCE_S, wait_until

VALUES = {f"key:{number}": number for number in range(20)}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(1, partitions=4) as one:
        with one.connect(timeout=PATIENCE_S) as db:
            db.set_many(VALUES)
        yield one


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node without CPU time must not pass for one that hangs."""
    monkeypatch.setattr(parameters, "DIRECT_READ_WAIT_S", PATIENCE_S)


@pytest.fixture
def db(cluster: LocalCluster) -> Iterator[Client]:
    with cluster.connect(timeout=2 * PATIENCE_S) as client:
        yield client


def read_connections(cluster: LocalCluster) -> int:
    return int(ask_status(cluster.addresses["n1"], PATIENCE_S)["read_connections"])


def test_a_client_connects_after_many_reads_and_disconnects_when_it_closes(cluster: LocalCluster, db: Client) -> None:
    tickets = record_tickets(db)
    assert [db.get(key) for key in VALUES] == list(VALUES.values())
    db.cluster()  # a ticket would arrive before this reply
    assert not tickets
    read_until_direct(db, "key:1")
    assert read_connections(cluster) > 0
    db.close()
    wait_until(lambda: not read_connections(cluster), "the node has no connection left")


def test_results_errors_and_hooks_are_those_of_ordinary_reads(db: Client) -> None:
    sizes = range(RESULT_BYTES_MAX - 24, RESULT_BYTES_MAX, 4)  # on both sides of the limit
    db.set_many({f"large:{size}": bytes(size) for size in sizes})
    db.hset("hash", "field", 1)
    read_until_direct(db, "key:1")
    before, calls = reads_of(db).answered, list[gimmal.FinishedCall]()
    gimmal.add_call_hook(calls.append)
    try:
        assert (db.get("key:1"), db.get("missing", 2), db.exists("key:1"), db.hget("hash", "field")) == (1, 2, True, 1)
    finally:
        gimmal.remove_call_hook(calls.append)
    assert [call.name for call in calls][:3] == ["get", "get", "exists"]
    assert [len(db.get(f"large:{size}")) for size in sizes] == list(sizes)
    assert reads_of(db).answered > before
    with pytest.raises(gimmal.WrongType):
        db.hget("key:1", "field")


def test_threads_get_their_own_replies_on_a_bounded_number_of_connections(cluster: LocalCluster, db: Client) -> None:
    read_until_direct(db, "key:1")
    with ThreadPoolExecutor(len(VALUES)) as pool:
        found = pool.map(lambda key: {db.get(key) for _ in range(50)}, VALUES)
        assert list(found) == [{value} for value in VALUES.values()]
    assert len(reads_of(db)._port_by_address[cluster.addresses["n1"]].open) <= CONNECTIONS_MAX


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_the_reply_to_an_interrupted_read_reaches_no_other_call(
    db: Client, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    def interrupt(*_: object) -> None:
        raise error

    def receive(*_: object) -> None:
        signal.raise_signal(signal.SIGUSR1)

    read_until_direct(db, "key:1")
    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with monkeypatch.context() as patch:
            patch.setattr(direct_reads.Connection, "_receive", receive)
            with pytest.raises(error):
                read_until_direct(db, "key:1")
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert db.get("key:2") == 2
    read_until_direct(db, "key:3")
    assert db.get("key:4") == 4


def test_an_interrupt_at_the_start_of_a_connection_reaches_the_caller(cluster: LocalCluster, db: Client) -> None:
    address, ticket, reads = cluster.addresses["n1"], ticket_of(db), reads_of(db)
    endpoint, steps_left = numeric(address), 0

    def interrupt(*_: object) -> None:
        nonlocal steps_left
        steps_left -= 1
        if not steps_left:
            raise TimeoutError

    for step in count(1):  # a profiler runs where signal handlers do: around each call of a function
        reads._port_by_address[address].awaits_ticket, steps_left = True, step
        with suppress(TimeoutError):
            sys.setprofile(interrupt)
            try:
                direct_reads.DirectReads.on_ticket(reads, address, endpoint, ticket)
            finally:
                sys.setprofile(None)
            assert steps_left > 0, "the exception was lost"
            break


_GREENLETS_AND_A_FORK = """
from gevent import monkey
monkey.patch_all()
import os, sys, gevent, gimmal

db = gimmal.connect(sys.argv[1], timeout=30.0)

def read(number):
    reads = db._current_network_client().direct_reads
    until = reads.answered + 100
    while reads.answered < until:
        assert db.get(f"key:{number}") == number

gevent.joinall([gevent.spawn(read, number) for number in range(5)], raise_error=True)
if not (child := os.fork()):
    read(7)
    os._exit(0)
read(8)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.slow
def test_greenlets_and_a_forked_child_get_their_own_replies(cluster: LocalCluster) -> None:
    subprocess.run([sys.executable, "-c", _GREENLETS_AND_A_FORK, cluster.addresses["n1"]], check=True)


def test_asyncio_reads_directly_unless_many_tasks_read(cluster: LocalCluster) -> None:
    async def until_direct(db: AsyncClient) -> direct_reads.DirectReads:
        reads = db._current_network_client().direct_reads
        before = reads.answered
        while reads.answered == before:
            assert await db.get("key:1") == 1
        return reads

    async def run() -> None:
        async with await cluster.connect_async(timeout=2 * PATIENCE_S) as db:
            reads = await until_direct(db)
            before = reads.answered
            assert await asyncio.gather(*map(db.get, [*VALUES] * 5)) == [*VALUES.values()] * 5
            assert reads.answered - before <= 4
            cancelled = asyncio.ensure_future(db.get("key:2"))
            await asyncio.sleep(0)
            cancelled.cancel()
            assert await db.get("key:3") == 3
            await until_direct(db)

    asyncio.run(run())


def _with_a_wrong_proof(connection: socket.socket) -> None:
    connection.sendall(framed(bytes(TICKET_SECRET_BYTES)))
    read_to_end(connection)


@pytest.mark.parametrize(
    "stranger",
    [read_to_end, _with_a_wrong_proof, lambda one: one.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n"), lambda one: None],
    ids=["silent", "wrong proof", "HTTP", "closing"],
)
def test_a_stranger_at_the_port_gets_no_read(
    db: Client, monkeypatch: pytest.MonkeyPatch, stranger: Callable[[socket.socket], object]
) -> None:
    monkeypatch.setattr(parameters, "DIRECT_READ_WAIT_S", 0.1)
    with serving(stranger) as port:
        record_tickets(db, port)
        assert f"cannot use the read port at 127.0.0.1:{port}" in problem_of(db)
        assert [db.get(key) for key in VALUES] == list(VALUES.values())
        assert not reads_of(db).answered


def test_an_injected_fault_cuts_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_in_vain() -> None:
        async with await own.connect_async(timeout=PATIENCE_S) as db:
            while not db._current_network_client().direct_reads.answered:
                await db.get("key")
            own.isolate("n1", clients=True)
            monkeypatch.setattr(parameters, "DIRECT_READ_WAIT_S", 0.1)
            with pytest.raises((OperationTimeout, NoRoute)):
                await db.get("key", timeout=0.3)

    with LocalCluster(1, partitions=4) as own, own.connect(timeout=PATIENCE_S) as db:
        read_until_direct(db, "key")
        asyncio.run(read_in_vain())
        with pytest.raises((OperationTimeout, NoRoute)):
            db.get("key", timeout=0.3)
        monkeypatch.setattr(parameters, "DIRECT_READ_WAIT_S", PATIENCE_S)
        own.heal()
        read_until_direct(db, "key")


def test_the_setting_moves_the_port(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with node(tmp_path, f"--read-port={port}") as one, gimmal.connect(one.client, timeout=PATIENCE_S) as db:
        read_until_direct(db, "key")
        assert not can_listen(port)


def test_the_setting_switches_the_port_off(tmp_path: Path) -> None:
    with node(tmp_path, "--read-port=off") as one, gimmal.connect(one.client, timeout=PATIENCE_S) as db:
        assert problem_of(db) == "the node says that its read port is off"
        assert not is_direct(db, "key")


def test_a_node_serves_without_its_default_port_but_not_without_a_chosen_one(tmp_path: Path) -> None:
    first = free_run(NODE_PORT_COUNT)
    client, taken = f"127.0.0.1:{first}", first + READ_PORT_OFFSET
    with socket.create_server(("127.0.0.1", taken)):
        with node(tmp_path, f"--client={client}") as one, gimmal.connect(client, timeout=PATIENCE_S) as db:
            assert f"cannot listen on 127.0.0.1:{taken}" in problem_of(db)
            assert "has no read port" in one.log()
            assert db.get("key") is None
        with node(tmp_path, f"--read-port={taken}") as one:
            assert one.end() == 2
            assert "cannot open its read port" in one.log()
