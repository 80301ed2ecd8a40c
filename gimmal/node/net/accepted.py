"""The connections that libzmq has accepted, as the operating system sees them.

libzmq reports only the descriptor of a connection. `shutdown` on it ends the connection. Then libzmq closes it, as if
the peer had disconnected. libzmq may close a descriptor at any time, and use its number again. So each use compares the
cookie of the socket, a number that Linux gives out once.
"""

import os
import socket
import struct
import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Final, NamedTuple

_TCP_INFO: Final = struct.Struct("=44xI4xI64xQQ")
"""Of `struct tcp_info` in linux/tcp.h: milliseconds since data was sent and received; bytes acknowledged, received."""

_COOKIE: Final = socket.SOL_SOCKET, 57, 8  # SO_COOKIE, and its size
_NO_LINGER: Final = struct.pack("ii", 1, 0)
_IPV4_IN_IPV6: Final = "::ffff:"
_IPV6_NETWORK_BYTES: Final = 8


class DescriptorView:
    """Holds a socket of libzmq open while it is changed. Its descriptor is fixed, because none may be left."""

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
                if self._view.getsockopt(*_COOKIE) == cookie:
                    action(self._view)
            finally:
                os.dup2(self._nothing.fileno(), self._view.fileno(), inheritable=False)

    def close(self) -> None:
        """Close the descriptors of the view itself."""
        self._view.close()
        self._nothing.close()


class Traffic(NamedTuple):
    """The counters of a connection. `sent_bytes` are those that the peer has acknowledged."""

    cookie: bytes
    idle_s: float
    sent_bytes: int
    received_bytes: int


def _borrow(descriptor: int) -> socket.SocketType:
    """Return the socket of a descriptor, to read from. The caller has to `detach` it. This is faster than a view."""
    return socket.SocketType(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)


def traffic_of(descriptor: int) -> Traffic | None:
    """Return the counters of a descriptor; None if it is no TCP socket."""
    try:
        one = _borrow(descriptor)
        try:
            info = one.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            cookie = one.getsockopt(*_COOKIE)
        finally:
            one.detach()
    except OSError:
        return None
    sent_ms, received_ms, sent_bytes, received_bytes = _TCP_INFO.unpack(info)
    return Traffic(cookie, min(sent_ms, received_ms) / 1000, sent_bytes, received_bytes)


class AcceptedConnection:
    """A connection to `port`. Raises OSError if it has ended. Any thread may use it."""

    def __init__(self, view: DescriptorView, descriptor: int, port: int) -> None:
        self.descriptor = descriptor
        self._view = view
        one = _borrow(descriptor)
        try:
            self.cookie, own, peer = one.getsockopt(*_COOKIE), one.getsockname(), one.getpeername()
        finally:
            one.detach()
        if not isinstance(own, tuple) or own[1] != port:  # another socket of the process has its descriptor now
            raise ConnectionError("the connection has ended")
        self.network = network_of(peer[0])
        self.host: str = peer[0].removeprefix(_IPV4_IN_IPV6)

    def traffic(self) -> Traffic | None:
        """Return the counters; None if the connection has ended."""
        traffic = traffic_of(self.descriptor)
        return traffic if traffic is not None and traffic.cookie == self.cookie else None

    def set_option(self, option: int, value: bytes) -> None:
        """Set an option of the socket, unless the connection has ended."""
        self._view.change(self.descriptor, self.cookie, lambda one: one.setsockopt(socket.SOL_SOCKET, option, value))

    def shut_down(self) -> None:
        """End the connection, unless it has ended."""
        self._view.change(self.descriptor, self.cookie, lambda one: one.shutdown(socket.SHUT_RDWR))

    def reset(self) -> None:
        """End the connection, and let the kernel keep nothing of it. A peer that only sends gets an error too."""
        self._view.change(self.descriptor, self.cookie, _reset)


def _reset(one: socket.socket) -> None:
    one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    one.shutdown(socket.SHUT_RDWR)


def network_of(host: str) -> Hashable:
    """Return what connections are counted for: an IPv4 address, or the network of an IPv6 address (/64).

    The hosts of an IPv6 network can choose any address in it.
    """
    host = host.partition("%")[0]
    if ":" not in host:
        return host
    if host.startswith(_IPV4_IN_IPV6) and "." in host:
        return host.removeprefix(_IPV4_IN_IPV6)
    return socket.inet_pton(socket.AF_INET6, host)[:_IPV6_NETWORK_BYTES]


def possible_descriptors(status: int) -> range:
    """Return a range with all open descriptors of the process. `status` is the descriptor of `/proc/self/status`."""
    return range(int(os.pread(status, 4_096, 0).partition(b"FDSize:")[2].split()[0]))
