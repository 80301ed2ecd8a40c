"""Finds free ports on this machine.

Another process may bind a port before the node does. `LocalCluster` then retries with other ports.
"""

import socket
from typing import Final, NamedTuple

_HOST: Final = "127.0.0.1"


class NodeAddresses(NamedTuple):
    """The addresses on which a node listens, each as `host:port`. `http` is empty for a node without HTTP."""

    client: str
    peer: str
    pubsub: str
    http: str = ""

    def by_setting(self) -> dict[str, str]:
        """Return the addresses that are set."""
        return {setting: address for setting, address in self._asdict().items() if address}


def free_places(count: int, *, http: bool = False) -> list[NodeAddresses]:
    """Return free addresses for `count` nodes."""
    each = 4 if http else 3
    addresses = [f"{_HOST}:{port}" for port in free_ports(each * count)]
    return [NodeAddresses(*addresses[start : start + each]) for start in range(0, len(addresses), each)]


def free_ports(count: int) -> list[int]:
    """Return different ports that are free now."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for one in sockets:
            one.bind((_HOST, 0))
        return [int(one.getsockname()[1]) for one in sockets]
    finally:
        for one in sockets:
            one.close()
