"""Lets a node inspect and close single TCP connections that libzmq has accepted, through their file descriptors.

libzmq reports only the descriptor of a connection. `shutdown` on it ends the connection. Then libzmq closes it, as if
the peer had disconnected. libzmq may close a descriptor at any time, and use its number again. So before it acts on a
descriptor, the node checks that it is still the same connection, by the socket's *cookie*: a unique id (SO_COOKIE),
or its addresses on a system without such ids.
"""

import os
import socket
import struct
import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Final

from gimmal.system.calls import Traffic, cookie_of, read_traffic
from gimmal.system.endpoints import unmapped
from gimmal.system.facilities import tcp_support

_NO_LINGER: Final = struct.pack("ii", 1, 0)
_IPV6_NETWORK_BYTES: Final = 8


class DescriptorView:
    """Keeps a socket of libzmq open while it is changed. Its descriptor is fixed, because none may be left."""

    def __init__(self) -> None:
        # Python truncates addresses to the size of this family. The descriptor also exists on machines without IPv6.
        self._view = socket.socket(socket.AF_INET6, fileno=socket.socket().detach())
        self._nothing = socket.socket()
        self._lock = threading.Lock()

    def change(self, descriptor: int, cookie: bytes, action: Callable[[socket.socket], object]) -> None:
        """Apply an action to the socket of a descriptor, if that is still the one with this cookie."""
        with self._lock, suppress(OSError):
            os.dup2(descriptor, self._view.fileno(), inheritable=False)
            try:
                if cookie_of(self._view) == cookie:
                    action(self._view)
            finally:
                os.dup2(self._nothing.fileno(), self._view.fileno(), inheritable=False)

    def close(self) -> None:
        """Close the descriptors of the view itself."""
        self._view.close()
        self._nothing.close()


def _borrow(descriptor: int) -> socket.SocketType:
    """Return the socket of a descriptor, to read from. The caller has to `detach` it. This is faster than a view."""
    return socket.SocketType(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)


def traffic_of(descriptor: int) -> Traffic | None:
    """Return the counters of a descriptor; None if it is no TCP socket, or if the system has no counters."""
    if not tcp_support().has_counters:
        return None
    try:
        one = _borrow(descriptor)
        try:
            return read_traffic(one)
        finally:
            one.detach()
    except OSError:
        return None


class AcceptedConnection:
    """A connection to `port`. Raises OSError if it has ended. Any thread may use it."""

    def __init__(self, view: DescriptorView, descriptor: int, port: int) -> None:
        self.descriptor = descriptor
        self._view = view
        self._counted, self._counted_at_s = (0, 0), 0.0
        one = _borrow(descriptor)
        try:
            self.cookie, own, peer = cookie_of(one), one.getsockname(), one.getpeername()
        finally:
            one.detach()
        if not isinstance(own, tuple) or own[1] != port:  # another socket of the process has its descriptor now
            raise ConnectionError("the connection was closed")
        self.network = network_of(peer[0])
        self.host: str = unmapped(peer[0])

    def traffic(self) -> Traffic | None:
        """Return the counters; None if the connection has ended, or if the system has no counters."""
        traffic = traffic_of(self.descriptor)
        return traffic if traffic is not None and traffic.cookie == self.cookie else None

    def idle_s(self, now_s: float) -> float | None:
        """Return the seconds without data; None if `traffic` is None. Only one thread may call this.

        If the system does not report them, or reports zero, they count from the last call that found new data.
        """
        traffic = self.traffic()
        if traffic is None:
            return None
        if (counted := (traffic.sent_bytes, traffic.received_bytes)) != self._counted:
            self._counted, self._counted_at_s = counted, now_s
        return traffic.idle_s or now_s - self._counted_at_s

    def change(self, action: Callable[[socket.socket], object]) -> None:
        """Apply an action to the socket, unless the connection has ended."""
        self._view.change(self.descriptor, self.cookie, action)

    def shut_down(self) -> None:
        """End the connection, unless it has ended."""
        self.change(lambda one: one.shutdown(socket.SHUT_RDWR))

    def reset(self) -> None:
        """End the connection, and let the kernel keep nothing of it. A peer that only sends gets an error too."""
        self.change(_reset)


def _reset(one: socket.socket) -> None:
    one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    one.shutdown(socket.SHUT_RDWR)


def network_of(host: str) -> Hashable:
    """Return what connections are counted for: an IPv4 address, or the network of an IPv6 address (/64).

    The hosts of an IPv6 network can choose any address in it.
    """
    host = unmapped(host.partition("%")[0])
    if ":" not in host:
        return host
    return socket.inet_pton(socket.AF_INET6, host)[:_IPV6_NETWORK_BYTES]
