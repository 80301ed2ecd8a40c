"""The transport of a blocking client without a key: the calling threads use TCP directly (decision 0021)."""

import time
from collections.abc import Callable, Iterable
from typing import Any, Final

from gimmal.client.calls import Call
from gimmal.client.plain_connection import PING_AFTER_S, PlainConnection
from gimmal.client.sockets import check_descriptors, reconnect_pause_s
from gimmal.client.transport import WAIT_MS, Transport

_FIRST_ATTEMPTS_WITHIN_S: Final = 0.1


class PlainTransport(Transport):
    """One `PlainConnection` for each link. Only `update_sockets` replaces it. Descriptors are level-triggered."""

    def __init__(self, seeds: Iterable[str], network: str | None, on_found: Callable[[], None]) -> None:
        super().__init__(seeds, network)
        self._on_found = on_found
        self._connections: dict[str, PlainConnection] = {}

    def __del__(self) -> None:
        self.close()  # ends the threads that connect

    def _open(self, address: str) -> None:
        if address not in self._connections:
            check_descriptors(1, f"cannot connect to {address}")
            self._connections[address] = PlainConnection(address, self._on_found)

    def _close(self, address: str) -> None:
        if address in self._connections:
            self._connections.pop(address).close()

    def _update_connections(self, now: float) -> None:
        for address, connection in self._connections.items():
            connection.check_liveness(now)
            if connection.is_lost:
                connection.close()
                self.core.on_connection_replaced(address, now)
                pause_s = max(0.0, connection.opened_at + reconnect_pause_s() - now)
                self._connections[address] = PlainConnection(address, self._on_found, pause_s)
            self._set_ready(address, is_ready=self._connections[address].is_writable())
        self._watch({one.descriptor: address for address, one in self._connections.items() if one.descriptor >= 0})

    def update_readiness(self) -> None:
        """Update in the core which nodes are connected. A node that has closed an idle connection is tried first."""
        for connection in self._connections.values():
            connection.is_lost |= connection.descriptor >= 0 and not connection.is_writable()
        self.update_sockets()
        give_up_at = time.monotonic() + _FIRST_ATTEMPTS_WITHIN_S
        for connection in self._connections.values():
            connection.attempted.wait(max(0.0, give_up_at - time.monotonic()))
        self.update_sockets()

    def next_deadline(self) -> float:
        """Return when to call `update_sockets` and `ClientCore.tick` next."""
        return min(self.core.next_deadline(), time.monotonic() + PING_AFTER_S)

    def _send(self, address: str, frame: bytes) -> bool:
        return self._connections[address].send(frame)

    def sending_descriptors(self) -> list[int]:
        """Return the descriptors that need a `receive` when they are writable."""
        return [connection.descriptor for connection in self._connections.values() if connection.unsent]

    def ready_addresses(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses that have unsent data, or whose link has to be updated."""
        return [at for at in addresses if self._connections[at].unsent or self._connections[at].is_lost]

    def receive(self, address: str) -> tuple[list[Call[Any]], bool]:
        """Handle the messages of one read; return the calls that are done, and False: the descriptor signals more."""
        if address not in self._connections:
            return [], False
        self._connections[address].receive(self._received_by_address[address])
        return self._take(address), False

    def receive_blocking(self, address: str) -> list[Call[Any]] | None:
        """Wait up to `WAIT_MS` for data of a node; return None if none arrives, or if the request is not sent yet."""
        connection = self._connections[address]
        return self.receive(address)[0] if not connection.unsent and connection.is_readable(WAIT_MS) else None
