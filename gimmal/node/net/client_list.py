"""Knows who is behind each client connection of a node, for `gimmal clients` and for log lines.

The address and the credentials are facts. Host, process and program are what the client says in its `Introduction`.
"""

from collections.abc import Callable
from typing import Final

from gimmal.node.net.sockets import OpenConnections
from gimmal.security.escaping import escaped
from gimmal.wire.messages import ClientRow, Introduction

_PAGE_DESCRIPTORS: Final = 512
_UNKNOWN: Final = "", 0, ""


class ClientList:
    """`address_of` and `credentials_of` describe a connection by its descriptor.

    `has_requested` returns whether a connection has sent operations lately, as a client of an earlier release does
    without an introduction. The other connections without one only carry keepalives, subscriptions or admin requests.
    """

    def __init__(
        self,
        connections: OpenConnections,
        address_of: Callable[[int], str],
        credentials_of: Callable[[int], str],
        has_requested: Callable[[bytes], bool],
    ) -> None:
        self._connections = connections
        self._address_of = address_of
        self._credentials_of = credentials_of
        self._has_requested = has_requested
        self._process_by_peer: dict[bytes, tuple[str, int, str]] = {}

    def on_introduction(self, peer: bytes, message: Introduction) -> None:
        """Record the process of a connection."""
        if peer in self._connections.descriptor_by_peer:  # else nothing would remove it
            self._process_by_peer[peer] = message.host, message.pid, message.program

    def on_ended(self, peer: bytes) -> None:
        """Forget a connection."""
        self._process_by_peer.pop(peer, None)

    def page(self, first: int) -> tuple[int, tuple[ClientRow, ...]]:
        """Return where the next page begins, or 0, and the clients of a short range of descriptors from `first` on."""
        descriptors, end = self._connections.descriptor_by_peer, first + _PAGE_DESCRIPTORS
        peers = [peer for peer, descriptor in descriptors.items() if first <= descriptor < end]
        rows = [self._row(peer) for peer in peers if peer in self._process_by_peer or self._has_requested(peer)]
        return end if max(descriptors.values(), default=0) >= end else 0, tuple(rows)

    def describe(self, peer: bytes) -> str:
        """Return a client for a log line."""
        if peer not in self._connections.descriptor_by_peer:
            return "has disconnected"
        address, credentials, host, pid, program = self._row(peer)
        process = f"{program} (process {pid} on {host}) " if pid else ""
        return escaped(f"{process}at {address}" + (f" as {credentials}" if credentials else ""))

    def _row(self, peer: bytes) -> ClientRow:
        descriptor = self._connections.descriptor_by_peer[peer]
        return (
            self._address_of(descriptor),
            self._credentials_of(descriptor),
            *self._process_by_peer.get(peer, _UNKNOWN),
        )
