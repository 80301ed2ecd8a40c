"""The transport of asyncio clients, and of all clients with a key: one DEALER socket of libzmq for each link.

The descriptor of a ZeroMQ socket is edge-triggered, and every call on the socket may consume the signal. So after
`flush`, the owner must receive from all `ready_addresses`.
"""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import repeat
from typing import Any, Final

import zmq

from gimmal.client.calls import Call
from gimmal.client.refused_links import RefusedLinks
from gimmal.client.routing import Link
from gimmal.client.sockets import NodeSockets
from gimmal.client.transport import WAIT_MS, Transport
from gimmal.errors import NoRoute
from gimmal.security.key_pairs import ClientKey
from gimmal.wire import limits

_FRAMES_PER_TURN: Final = 256
_LINGER_MS: Final = 100
# Plain integers: arithmetic on pyzmq's enumerations costs more than a send.
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_POLLOUT: Final = int(zmq.POLLOUT)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_SEARCH_EVERY_S: Final = 1.0
_OPTIONS: Final = {
    zmq.IMMEDIATE: 1,
    zmq.MAXMSGSIZE: limits.MESSAGE_BYTES_MAX + limits.ENCRYPTION_BYTES,
    zmq.HEARTBEAT_IVL: 1_000,
    zmq.HEARTBEAT_TIMEOUT: 3_000,
    zmq.HEARTBEAT_TTL: 3_000,
    zmq.RCVHWM: 0,  # replies are bounded by the requests; a limit would drop them
    zmq.RCVTIMEO: WAIT_MS,
}


class ZmqTransport(Transport):
    """The sockets reconnect by themselves, and send heartbeats from the thread of libzmq."""

    def __init__(
        self, seeds: Iterable[str], network: str | None, on_found: Callable[[], None], key: ClientKey | None = None
    ) -> None:
        super().__init__(seeds, network)
        self._sockets = NodeSockets(zmq.DEALER, _OPTIONS, on_found, key)
        self._refused_links = RefusedLinks(key) if key is not None else None
        self._socket_by_address = self._sockets.by_address
        self._searched_at_s: dict[str, float] = {}
        self._has_other_sockets = False  # than those in `address_by_descriptor`

    def _open(self, address: str) -> None:
        self._has_other_sockets = True
        if address not in self._socket_by_address:
            self._sockets.open(address)

    def _close(self, address: str) -> None:
        self._has_other_sockets = True
        self._sockets.close(address)

    def _update_connections(self, now: float) -> None:
        if self._sockets.found_by_address:
            self._connect_found(now)
        if self._refused_links is not None:
            for address in self._refused_links.check(self.core, now):
                self._has_other_sockets, self._links = True, None
                with suppress(NoRoute):  # it is opened later
                    self._sockets.replace(address)
        if self._has_other_sockets:
            self._watch({_descriptor(socket): address for address, socket in self._socket_by_address.items()})
            self._has_other_sockets = False

    def _connect_found(self, now: float) -> None:
        """Connect to the endpoints that were found. Search again for addresses without a connection."""
        for address in self._sockets.connect_found():
            self.core.on_connection_replaced(address, now)
        for address in self._sockets.found_by_address:
            link = self.core.links.get(address)
            if link is None or link.is_ready:
                self._searched_at_s.pop(address, None)
            elif now >= self._searched_at_s.get(address, -math.inf) + _SEARCH_EVERY_S:
                self._searched_at_s[address] = now
                self._sockets.search(address)

    def _send(self, address: str, frame: bytes) -> bool:
        socket = self._socket_by_address.get(address)
        if socket is None:
            return False
        try:
            socket.send(frame, _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def _linger(self) -> None:
        self._sockets.linger(_LINGER_MS)

    def close(self) -> None:
        """Close all sockets. Unsent messages are dropped, except those of `abort`."""
        super().close()
        self._sockets.close_all()

    def ready_addresses(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses whose socket has frames to read or is writable again."""
        links = self.core.links
        found = []
        for address in addresses:
            socket = self._socket_by_address.get(address)
            if socket is None:
                continue  # it could not be opened
            events = _events(socket)
            link = links.get(address)
            if events & _POLLIN or (link is not None and self._has_changed(link, events)):
                found.append(address)
        return found

    def update_readiness(self) -> None:
        """Update in the core which sockets are writable. Like a send, this consumes signals."""
        for address, socket in self._socket_by_address.items():
            self._set_ready(address, is_ready=bool(_events(socket) & _POLLOUT))

    def receive(self, address: str) -> tuple[list[Call[Any]], bool]:
        """Handle received messages of a node; return the calls that are done, and whether more frames may be left."""
        socket = self._socket_by_address.get(address)
        if socket is None:
            return [], False
        has_more = True
        try:
            # One call: if a signal handler raises an exception, no frame is lost, except within pyzmq.
            self._received_by_address[address].extend(map(socket.recv, repeat(_NOBLOCK, _FRAMES_PER_TURN)))
        except zmq.Again:
            has_more = False
        link = self.core.links.get(address)
        if link is not None and (link.is_watched or not link.is_ready or self._sockets.searches_keys):
            events = _events(socket)
            has_more = has_more or bool(events & _POLLIN)  # `_events` has consumed the signal of a new frame
            if self._has_changed(link, events):
                self._set_ready(address, is_ready=not link.is_ready)
        return self._take(address), has_more

    def receive_blocking(self, address: str) -> list[Call[Any]] | None:
        """Wait up to 2 ms for a message of a node; return None if none arrives.

        Waiting inside ZeroMQ is the fastest way to a reply, but no other thread can use the socket meanwhile.
        """
        try:
            self._received_by_address[address].append(self._socket_by_address[address].recv())
        except zmq.Again:
            return None
        return self._take(address)

    def _has_changed(self, link: Link, events: int) -> bool:
        """Return whether a socket has become writable, or has lost its connection where that must be noticed."""
        if not link.is_ready:
            return bool(events & _POLLOUT)
        return (link.is_watched or self._sockets.searches_keys) and not events & _POLLOUT


def _events(socket: zmq.Socket[bytes]) -> int:
    return socket.getsockopt(_EVENTS)  # type: ignore[return-value] # pyzmq types every option as int or bytes


def _descriptor(socket: zmq.Socket[bytes]) -> int:
    return socket.getsockopt(zmq.FD)  # type: ignore[return-value] # pyzmq types every option as int or bytes
