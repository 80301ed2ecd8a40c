"""Moves the messages of a `ClientCore` to and from the nodes: one connection for each of its links.

`ZmqTransport` and `PlainTransport` provide the connections. A transport is not thread-safe and does not wait, except in
`receive_blocking`. Its owner waits for the descriptors, and calls `receive` and then `update_sockets`.
"""

import logging
import math
import os
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable
from random import SystemRandom
from typing import Any, Final

from gimmal.allocator import reuse_large_buffers
from gimmal.client.calls import Call
from gimmal.client.core import ClientCore
from gimmal.client.deliveries import Deliveries
from gimmal.client.numbers import seconds
from gimmal.errors import NoRoute, RemoteProtocolError
from gimmal.wire import limits
from gimmal.wire.codec import UnsupportedVersion, decode, frames
from gimmal.wire.kinds import TO_CLIENTS
from gimmal.wire.queue_commands import CLIENT_BYTES

logger = logging.getLogger("gimmal.client")

WAIT_MS: Final = 2
"""The longest wait of `receive_blocking`."""

_WARN_EVERY_S: Final = 60.0


class Transport(ABC):
    """The connections to all nodes that a `ClientCore` has links to. `now` is `time.monotonic`.

    Subclasses take `on_found`, which they call from another thread when `update_sockets` has something to do.
    """

    def __init__(self, seeds: Iterable[str], network: str | None) -> None:
        reuse_large_buffers()
        self.core = ClientCore(seeds, network, SystemRandom(), time.monotonic())
        self.core.on_new_cluster = self._on_new_cluster
        self.deliveries: Deliveries | None = None  # set with the first table
        self.address_by_descriptor: dict[int, str] = {}  # replaced when sockets change, never modified
        self._received_by_address: dict[str, deque[bytes]] = {}
        self._links: object = None
        self._warned_at_s = -math.inf

    def _on_new_cluster(self) -> None:
        logger.warning("the cluster has ended: this client continues in a new one, without the previous data")
        if self.deliveries is not None:
            self.deliveries.on_new_cluster(os.urandom(CLIENT_BYTES))

    # -- sockets ----------------------------------------------------------------------------------------------

    def update_sockets(self) -> None:
        """Open and close sockets until they match the core's links. After an interrupt, the next call continues."""
        if self.core.links is not self._links:
            self._match_links()
        self._update_connections(time.monotonic())

    def _match_links(self) -> None:
        links, is_complete = self.core.links, True
        for address, link in links.items():
            try:
                self._open(address)
            except NoRoute as error:
                if self.core.table is None:
                    raise
                self._warn(str(error))
                is_complete = False  # retry it later
                continue
            if address not in self._received_by_address:
                self._received_by_address[address] = deque()
                link.opened_at = time.monotonic()  # an idle client opens it long after it has the table
        for address in [address for address in self._received_by_address if address not in links]:
            del self._received_by_address[address]
            self._close(address)
        self._links = links if is_complete else None

    @abstractmethod
    def _open(self, address: str) -> None:
        """Connect to an address from now on, unless that was done before. Raises NoRoute without a free descriptor."""

    @abstractmethod
    def _close(self, address: str) -> None:
        """End the connection to an address, if there is one."""

    @abstractmethod
    def _update_connections(self, now: float) -> None:
        """Replace connections that have failed, and call `_watch`."""

    def _watch(self, address_by_descriptor: dict[int, str]) -> None:
        if address_by_descriptor != self.address_by_descriptor:
            self.address_by_descriptor = address_by_descriptor

    def _set_ready(self, address: str, *, is_ready: bool) -> None:
        link = self.core.links.get(address)
        if link is not None and link.is_ready != is_ready:
            (self.core.on_ready if is_ready else self.core.on_unready)(address)

    @abstractmethod
    def update_readiness(self) -> None:
        """Update in the core which nodes are connected."""

    def next_deadline(self) -> float:
        """Return when to call `update_sockets` and `ClientCore.tick` next."""
        return self.core.next_deadline()

    def abort(self, why: str) -> list[Call[Any]]:
        """End all calls with `ClientClosed`; send `Disconnect` to nodes where this client waits or holds messages."""
        partitions = self.deliveries.partitions() if self.deliveries is not None else ()
        if self.deliveries is not None and partitions:
            self.flush()
            self.core.send_disconnect(self.deliveries.client, partitions)
            self.flush()
            self._linger()
        return self.core.abort(why)

    def _linger(self) -> None:  # noqa: B027 - the kernel does that for plain sockets
        """Let the sockets send their last messages after `close`."""

    def close(self) -> None:
        """Close all sockets. Unsent messages are dropped, except those of `abort`."""
        while self._received_by_address:
            self._close(self._received_by_address.popitem()[0])

    # -- out --------------------------------------------------------------------------------------------------

    def flush(self) -> list[str]:
        """Send the core's messages to all writable sockets; return the addresses that were sent to."""
        sent_to = []
        for address, message in self.core.drain():
            if address not in self._received_by_address:
                continue  # a table request to a node that has left the cluster
            for part, frame in frames(message):
                if not self._send(address, frame):
                    self.core.on_blocked(address, part)
            sent_to.append(address)
        return sent_to

    @abstractmethod
    def _send(self, address: str, frame: bytes) -> bool:
        """Send a frame; return False if the connection does not accept it."""

    def sending_descriptors(self) -> list[int]:
        """Return the descriptors that need a `receive` when they are writable."""
        return []

    @abstractmethod
    def ready_addresses(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses that need a `receive` after `flush`, although their descriptor may not signal."""

    # -- in ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def receive(self, address: str) -> tuple[list[Call[Any]], bool]:
        """Handle received messages of a node; return the calls that are done, and whether to call this again."""

    @abstractmethod
    def receive_blocking(self, address: str) -> list[Call[Any]] | None:
        """Wait up to `WAIT_MS` for data of a node; return the calls that are done, or None if nothing arrives."""

    def _take(self, address: str) -> list[Call[Any]]:
        """Handle the received frames. After an interrupt, the same frame is handled again."""
        now = time.monotonic()
        finished: list[Call[Any]] = []
        received = self._received_by_address[address]
        while received:
            try:
                finished += self.core.receive(address, decode(received[0], TO_CLIENTS), now)
            except RemoteProtocolError as error:
                self.core.counters["protocol_errors"] += 1
                self._warn(f"invalid message from node at {address}: {error}")
                if isinstance(error, UnsupportedVersion):
                    self.core.on_refused(address, f"{address}: {error}")
            received.popleft()
        return finished

    def _warn(self, why: str) -> None:
        now = time.monotonic()
        if now - self._warned_at_s >= _WARN_EVERY_S:
            self._warned_at_s = now
            logger.warning("%s", why)


def check_timeout(timeout: object) -> float:
    """Return a timeout in seconds. Raises InvalidArgument unless it is above 0 and at most 60."""
    return seconds("timeout", timeout, limits.TIMEOUT_MAX_S, above_zero=True)
