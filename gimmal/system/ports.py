"""Finds free ports on loopback, for nodes that a program starts.

The kernel gives each outgoing connection a port of the ephemeral range. A node with such a port would lose it to any
connection that is opened before the node listens, or while it restarts. So the ports here are below that range.
"""

import errno
import socket
from random import SystemRandom
from typing import Final, NamedTuple

from gimmal.errors import NoRoute
from gimmal.system.posix import IS_POSIX

PORTS: Final = range(10_000, 30_000)
"""The node ports of Kubernetes begin at 30,000. The ephemeral range begins at 32,768 on Linux, and 49,152 on macOS."""

NODE_PORT_COUNT: Final = 5
"""A node has consecutive ports for clients, other nodes, subscribers, HTTP and direct reads."""

_HOST: Final = "127.0.0.1"
_ATTEMPTS_MAX: Final = 1_000


class NodeAddresses(NamedTuple):
    """The addresses on which a node listens, each as `host:port`. `http` is empty for a node without HTTP."""

    client: str
    peer: str
    pubsub: str
    http: str = ""

    def by_setting(self) -> dict[str, str]:
        """Return the addresses that are set."""
        return {setting: address for setting, address in self._asdict().items() if address}

    def ports(self) -> list[int]:
        """Return the ports of the addresses that are set."""
        return [int(address.rpartition(":")[2]) for address in self.by_setting().values()]


def free_places(count: int, *, http: bool = False) -> list[NodeAddresses]:
    """Return free addresses for `count` nodes. The default read port of each is free too."""
    firsts = [free_run(NODE_PORT_COUNT) for _ in range(count)]
    return [NodeAddresses(*(f"{_HOST}:{first + offset}" for offset in range(4 if http else 3))) for first in firsts]


def free_ports(count: int) -> list[int]:
    """Return different ports that are free now. For about a minute, no call in any process returns them again.

    A server needs SO_REUSEADDR to listen on one. Another program may still take it first, so callers retry.

    Raises:
        NoRoute: nearly all ports are in use.
    """
    ports: list[int] = []
    for port in SystemRandom().sample(PORTS, min(len(PORTS), count + _ATTEMPTS_MAX)):
        if len(ports) < count and _reserve(port):
            ports.append(port)
    if len(ports) < count:
        raise _none_free(count)
    return ports


def free_run(count: int) -> int:
    """Return the first of `count` consecutive ports. They are free as those of `free_ports` are."""
    for first in SystemRandom().sample(PORTS[:-count], _ATTEMPTS_MAX):
        if all(map(_reserve, range(first, first + count))):
            return first
    raise _none_free(count)


def can_listen(port: int) -> bool:
    """Return whether a node could listen on a port of loopback now."""
    try:
        socket.create_server((_HOST, port)).close()
    except OSError:
        return False
    return True


def _none_free(count: int) -> NoRoute:
    return NoRoute(f"cannot find {count} free ports from {PORTS[0]} to {PORTS[-1]}: stop programs that use them")


def _reserve(port: int) -> bool:
    """Return whether a port was free. It is left in the state TIME_WAIT, in which a bind without SO_REUSEADDR fails."""
    with socket.socket(type=socket.SOCK_DGRAM) as lock, socket.socket() as server:
        try:
            lock.bind((_HOST, port))  # the UDP port keeps other callers out between the two binds below
            with socket.socket() as probe:
                probe.bind((_HOST, port))
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # gVisor would ignore it after `bind`
            server.bind((_HOST, port))
            server.listen()
        except OSError as error:
            is_reserved = not IS_POSIX and isinstance(error, PermissionError)  # as Hyper-V does with whole ranges
            if error.errno != errno.EADDRINUSE and not is_reserved:
                raise
            return False
        with socket.create_connection((_HOST, port)):
            server.accept()[0].close()  # the side that closes first keeps its port
    return True
