"""Lets tests see and redirect the direct reads of a client, and talk to a read port themselves."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from socketserver import BaseRequestHandler, ThreadingTCPServer

from gimmal import Client
from gimmal.client.net.direct_reads import DirectReads
from gimmal.node.config import READ_PORT_OFFSET
from gimmal.system.endpoints import Endpoint
from gimmal.testing import LocalCluster
from gimmal.wire.messages import Ticket
from tests.integration.waiting import PATIENCE_S, wait_until


def reads_of(db: Client) -> DirectReads:
    return db._network_client.direct_reads


def is_direct(db: Client, key: str) -> bool:
    """Read a key, and return whether that was direct."""
    before = reads_of(db).answered
    db.get(key)
    return reads_of(db).answered > before


def read_until_direct(db: Client, key: str) -> None:
    wait_until(lambda: is_direct(db, key), "a read is direct", 2 * PATIENCE_S, every_s=0.001)


def read_port_of(cluster: LocalCluster, name: str = "n1") -> tuple[str, int]:
    host, _, port = cluster.addresses[name].rpartition(":")
    return host, int(port) + READ_PORT_OFFSET


def record_tickets(db: Client, port: int = 0) -> list[Ticket]:
    """Return a list that gets the tickets of a client. With a `port`, the client connects there instead."""
    tickets, on_ticket = list[Ticket](), reads_of(db).on_ticket

    def record(address: str, endpoint: Endpoint | None, ticket: Ticket) -> None:
        assert endpoint is not None
        tickets.append(ticket)
        on_ticket(address, endpoint, replace(ticket, distance=port - endpoint.address[1]) if port else ticket)

    reads_of(db).on_ticket = record  # type: ignore[method-assign]
    return tickets


def ticket_of(db: Client) -> Ticket:
    """Return the ticket of a new client of one node."""
    tickets = record_tickets(db)
    read_until_direct(db, "page:1")
    return tickets[-1]


def problem_of(db: Client) -> str:
    """Let a new client of one node try its read port, and return why it cannot use that."""
    (problem,) = db._network_client.check_direct_reads(PATIENCE_S).values()
    return problem


def read_to_end(connection: socket.socket) -> bytes:
    """Return all that arrives until the other side closes a connection."""
    connection.settimeout(PATIENCE_S)
    received = b""
    with suppress(ConnectionError):
        while data := connection.recv(65_536):
            received += data
    return received


@contextmanager
def serving(handle: Callable[[socket.socket], object]) -> Iterator[int]:
    """Yield the port of a server that calls `handle` for each connection, in a thread of its own."""

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                handle(self.request)

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
