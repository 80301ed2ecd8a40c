"""Resolves `host:port` addresses to numeric ZeroMQ endpoints, for the I/O layers of nodes and clients.

libzmq resolves a name to one address only, and in the thread that carries all messages. So it only gets numeric ones.
"""

import _socket
import socket
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

NO_ADDRESS: Final = (OSError, ValueError, OverflowError)
"""Raised by Python for unknown names, invalid ports and labels that are too long."""

PROBE_AFTER_S: Final = 30
PROBE_EVERY_S: Final = 10
PROBES_MAX: Final = 3
"""The TCP keepalive of nodes and gateways: when an idle connection is first probed, how often, and how many times.

A NAT or a load balancer forgets a silent connection after minutes, but systems first probe after two hours by default.
"""

_LOOKUP_PAUSE_MIN_S: Final = 1.0
_LOOKUP_PAUSE_MAX_S: Final = 30.0


class Endpoint(NamedTuple):
    """A numeric address in the form of the `socket` module."""

    family: socket.AddressFamily
    address: tuple[Any, ...]

    @property
    def url(self) -> str:
        """The address in the form of ZeroMQ."""
        return f"tcp://{self}"

    def __str__(self) -> str:
        host, port, *others = self.address
        if self.family != socket.AF_INET6:
            return f"{host}:{port}"
        interface = f"%{others[1]}" if others[1] and "%" not in host else ""  # of a link-local address
        return f"[{host}{interface}]:{port}"


def numeric(address: str) -> Endpoint | None:
    """Return the endpoint of a `host:port` with a numeric host; None if the host is a name. This never waits."""
    try:
        # gevent replaces the function of `socket` by one that waits for a thread, even if no name server is needed.
        return _endpoints(address, _socket.getaddrinfo, socket.AI_NUMERICHOST)[0]
    except NO_ADDRESS:
        return None


def look_up(address: str) -> list[Endpoint]:
    """Return all endpoints of a `host:port`. This may take as long as the name servers need.

    Raises:
        OSError, ValueError, OverflowError: the name is unknown or invalid.
    """
    return _endpoints(address, socket.getaddrinfo, 0)


def bindable(address: str) -> str:
    """Return the `host:port` to bind for a listen address. `[::]` and `*` mean IPv4, and IPv6 if the kernel has it."""
    host, _, port = address.rpartition(":")
    if host not in ("[::]", "*"):
        return address
    return f"[::]:{port}" if socket.has_dualstack_ipv6() else f"0.0.0.0:{port}"


def listen_on(address: str) -> socket.socket:
    """Return a TCP socket that listens on a `host:port`; for a name, on its IPv4 address. Raises OSError."""
    host, _, port = address.rpartition(":")
    endpoint = numeric(bindable(address)) or Endpoint(socket.AF_INET, (host, int(port)))
    return socket.create_server(endpoint.address, family=endpoint.family, dualstack_ipv6=endpoint.address[0] == "::")


def probe_idle_connections(listener: socket.socket) -> None:
    """Turn on TCP keepalive for the connections that a socket will accept. They end if the other side has vanished."""
    idle_option = getattr(socket, "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE")  # of macOS
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    listener.setsockopt(socket.IPPROTO_TCP, idle_option, PROBE_AFTER_S)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_EVERY_S)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES_MAX)


def unmapped(host: str) -> str:
    """Return a numeric host as its peer knows it. An IPv6 socket reports 10.0.0.5 as ::ffff:10.0.0.5."""
    return host.removeprefix("::ffff:") if "." in host else host


def lookup_pause_s(age_s: float) -> float:
    """Return the pause between lookups that check whether a connection of this age still matches its name.

    A connection never changes its process. So it is wrong from the start or not at all, and a lookup shows that as soon
    as the DNS caches have expired. The pause adds a tenth to that time, and old connections cost name servers little.
    """
    return min(max(_LOOKUP_PAUSE_MIN_S, age_s / 10), _LOOKUP_PAUSE_MAX_S)


def _endpoints(address: str, getaddrinfo: Callable[..., Sequence[tuple[Any, ...]]], flags: int) -> list[Endpoint]:
    host, _, port = address.rpartition(":")
    found = getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM, flags=flags)
    return list(dict.fromkeys(Endpoint(socket.AddressFamily(family), end) for family, _, _, _, end in found))


def own_address() -> str:
    """Return the address of the interface that has the default route; loopback if there is none."""
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            probe.connect(("192.0.2.1", 9))  # reserved for examples. UDP only looks up the route here
            host, _ = probe.getsockname()
            return str(host)
    except OSError:
        return "127.0.0.1"
