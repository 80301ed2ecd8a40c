"""Limits the data that libzmq has received and the node has not processed.

libzmq reads all connections as fast as it can, and the receive queues of the node have no limit (`sockets`). So a
client could fill the memory of a busy node. And libzmq processes all subscriptions that have arrived in one call, which
would take seconds for some megabytes.

A thread therefore watches the connections. It pauses those that have sent too much, until the node has processed it: a
socket filter drops their data, and TCP sends it again later. Data to the clients is not affected.
"""

import ctypes
import os
import select
import socket
import struct
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from gimmal.node.net.sockets import Progress


class DescriptorView:
    """Gives access to sockets of libzmq by their descriptors, without closing them."""

    def __init__(self) -> None:
        # Python truncates addresses to the size of this family. The descriptor also exists on machines without IPv6.
        self._view = socket.socket(socket.AF_INET6, fileno=socket.socket().detach())
        self._nothing = socket.socket()

    @contextmanager
    def open(self, descriptor: int) -> Iterator[socket.socket]:
        """Return the socket of a descriptor, until the end of the block. Raises OSError if it is closed."""
        os.dup2(descriptor, self._view.fileno(), inheritable=False)
        try:
            yield self._view
        finally:
            os.dup2(self._nothing.fileno(), self._view.fileno(), inheritable=False)

    def close(self) -> None:
        """Close the descriptors of the view itself."""
        self._view.close()
        self._nothing.close()


CLIENT_BYTES_MAX: Final = 64 * 1024 * 1024
"""Requests of all clients that wait in the node. A client that has sent less than `SHARE_BYTES` is not paused."""

SHARE_BYTES: Final = 1024 * 1024

SUBSCRIBER_BYTES_MAX: Final = 128 * 1024
"""Subscriptions of one connection that wait in the node: up to 50 ms of work."""

_CHECK_S: Final = 0.05
_CHECK_SOON_S: Final = 0.005
_FLOOD_BYTES: Final = 4 * SHARE_BYTES
_FLOOD_CHECKS: Final = 100
"""Checks that follow soon after one that found `_FLOOD_BYTES`: loopback delivers 50 MB within `_CHECK_S`."""

_RECEIVED: Final = struct.Struct("=128xQ")
"""`tcpi_bytes_received` of `struct tcp_info` in linux/tcp.h."""

_SO_ATTACH_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_SO_COOKIE: Final = 57
_COOKIE_BYTES: Final = 8
_DROP_DATA: Final = (  # a program for the classic Berkeley packet filter: code, jump if true, jump if false, operand
    (0x30, 0, 0, 12),  # A = the byte with the length of the TCP header
    (0x74, 0, 0, 2),
    (0x54, 0, 0, 0x3C),
    (0x07, 0, 0, 0),  # X = that length in bytes
    (0x80, 0, 0, 0),  # A = the length of the segment
    (0x2D, 0, 1, 0),  # if A > X
    (0x06, 0, 0, 0),  # drop it
    (0x06, 0, 0, 0xFFFFFFFF),  # else accept it: it has no data
)


class Connection:
    """A connection that libzmq has accepted, named by its descriptor. Raises OSError if it has ended.

    `waiting_bytes` is what has arrived since the loop found the socket empty, as of the last `look`.
    """

    __slots__ = ("_cookie", "_received_bytes", "_times_empty", "descriptor", "waiting_bytes")

    def __init__(self, descriptor: int, view: DescriptorView) -> None:
        self.descriptor = descriptor
        self.waiting_bytes = 0
        self._received_bytes = 0
        self._times_empty = 0
        with view.open(descriptor) as one:
            self._cookie = one.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, _COOKIE_BYTES)

    def look(self, view: DescriptorView, times_empty: int, *, is_first: bool = False) -> int:
        """Update `waiting_bytes` and return it. The first time after the socket was empty, `is_first` ignores it."""
        with view.open(self.descriptor) as one:
            (received_bytes,) = _RECEIVED.unpack(one.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED.size))
        arrived_bytes, self._received_bytes = received_bytes - self._received_bytes, received_bytes
        if times_empty == self._times_empty:
            self.waiting_bytes += arrived_bytes
        else:
            self._times_empty = times_empty
            self.waiting_bytes = 0 if is_first else arrived_bytes
        return self.waiting_bytes

    def pause(self, view: DescriptorView) -> None:
        """Drop all data that arrives, until `resume`."""
        code = b"".join(struct.pack("=HBBI", *instruction) for instruction in _DROP_DATA)
        program = ctypes.create_string_buffer(code)
        self._set_filter(view, _SO_ATTACH_FILTER, struct.pack("HL", len(_DROP_DATA), ctypes.addressof(program)))

    def resume(self, view: DescriptorView) -> None:
        """Accept data again."""
        self._set_filter(view, _SO_DETACH_FILTER, bytes(4))

    def _set_filter(self, view: DescriptorView, option: int, value: bytes) -> None:
        with view.open(self.descriptor) as one:
            if one.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, _COOKIE_BYTES) == self._cookie:
                one.setsockopt(socket.SOL_SOCKET, option, value)


class Backpressure:
    """Watches the connections of the sockets for clients and for subscribers, in a thread of its own.

    `pauses` counts how often a connection was paused.
    """

    def __init__(self, clients: Progress, subscribers: Progress) -> None:
        self.pauses = 0
        self._clients = clients
        self._subscribers = subscribers
        self._accepted: deque[tuple[dict[int, Connection], int]] = deque()
        self._of_clients: dict[int, Connection] = {}
        self._of_subscribers: dict[int, Connection] = {}
        self._paused: dict[Connection, tuple[Progress, int]] = {}
        self._arrivals = select.epoll()
        self._view = DescriptorView()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="gimmal-backpressure", daemon=True)
        self._thread.start()

    def add_client(self, descriptor: int) -> None:
        """Watch a connection to the socket for clients."""
        self._accepted.append((self._of_clients, descriptor))

    def add_subscriber(self, descriptor: int) -> None:
        """Watch a connection to the socket for subscribers."""
        self._accepted.append((self._of_subscribers, descriptor))
        with suppress(OSError):
            self._arrivals.register(descriptor, select.EPOLLIN | select.EPOLLET)  # ends when libzmq closes it

    def close(self) -> None:
        """Stop the thread."""
        self._is_closed = True
        self._thread.join()
        self._arrivals.close()
        self._view.close()

    # -- the thread -----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        times_empty = processed_bytes = flood_checks = 0
        while not self._is_closed:
            arrivals = self._arrivals.poll(_CHECK_SOON_S if self._paused or flood_checks else _CHECK_S)
            while self._accepted:
                connections, descriptor = self._accepted.popleft()
                with suppress(OSError):
                    connections[descriptor] = Connection(descriptor, self._view)
            # epoll is silent about data that libzmq has read before this thread runs.
            missed = self._of_subscribers if not arrivals and self._subscribers.is_behind else ()
            for descriptor in [descriptor for descriptor, _ in arrivals] or list(missed):
                self._check_subscriber(descriptor)
            clients = self._clients
            is_flood = clients.processed_bytes - processed_bytes > _FLOOD_BYTES
            flood_checks = _FLOOD_CHECKS if is_flood else max(0, flood_checks - 1)
            if clients.times_empty != times_empty or not clients.is_behind:
                times_empty, processed_bytes = clients.times_empty, clients.processed_bytes
            else:
                self._check_clients(clients.processed_bytes - processed_bytes)
            for connection, (progress, times) in list(self._paused.items()):
                if progress.times_empty == times and progress.is_behind:
                    continue
                del self._paused[connection]
                with suppress(OSError):
                    connection.resume(self._view)

    def _check_subscriber(self, descriptor: int) -> None:
        connection = self._of_subscribers.get(descriptor)
        if connection is not None:
            progress = self._subscribers
            with suppress(OSError):
                if connection.look(self._view, progress.times_empty) > SUBSCRIBER_BYTES_MAX:
                    if progress.is_behind:
                        self._pause(connection, progress)
                    else:
                        connection.waiting_bytes = 0

    def _check_clients(self, processed_bytes: int) -> None:
        """Pause the clients that have sent most, if too much waits. `processed_bytes` do not wait any more."""
        waiting_bytes = -processed_bytes
        for connection in list(self._of_clients.values()):
            try:
                waiting_bytes += connection.look(self._view, self._clients.times_empty, is_first=True)
            except OSError:
                del self._of_clients[connection.descriptor]
        if waiting_bytes > CLIENT_BYTES_MAX:
            for connection in self._of_clients.values():
                if connection.waiting_bytes > SHARE_BYTES:
                    with suppress(OSError):
                        self._pause(connection, self._clients)

    def _pause(self, connection: Connection, progress: Progress) -> None:
        if connection not in self._paused:
            connection.pause(self._view)
            self.pauses += 1
            self._paused[connection] = progress, progress.times_empty
