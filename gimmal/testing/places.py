"""Assigns fixed ports to the nodes of a `LocalCluster` that was given an address, and checks that they are free."""

import socket
from typing import Final

from gimmal.errors import InvalidArgument
from gimmal.node.setting_parsers import CLIENT_PORT, is_loopback, parse_host
from gimmal.system.endpoints import look_up
from gimmal.system.ports import NodeAddresses

_PORTS_PER_NODE: Final = 10


def places_from(first: str, count: int, *, http: bool = False) -> list[NodeAddresses]:
    """Return the addresses of `count` nodes that are 10 ports apart. `first` is the `HOST[:PORT]` of the first one.

    Raises:
        InvalidArgument: `first` is not a loopback address, or leaves too few ports.
    """
    each = 4 if http else 3
    try:
        host, port = parse_host(first)
        starts = [(port or CLIENT_PORT) + _PORTS_PER_NODE * index for index in range(count)]
        if not is_loopback(f"{host}:{starts[0]}"):
            raise ValueError("it is not a loopback address. For a cluster on a network, use gimmal node")
        if starts[-1] + each > 65_536:
            raise ValueError(f"{count} nodes need ports up to {starts[-1] + each - 1}. Choose a lower port")
    except ValueError as reason:
        raise InvalidArgument(f"cannot start a local cluster at {first!r}: {reason}") from None
    host = "127.0.0.1" if host == "localhost" else host
    return [NodeAddresses(*(f"{host}:{start + offset}" for offset in range(each))) for start in starts]


def taken_address(places: list[NodeAddresses]) -> str | None:
    """Return the first address on which a node cannot listen now, or None."""
    for address in (address for place in places for address in place.by_setting().values()):
        try:
            endpoint, *_ = look_up(address)
            socket.create_server(endpoint.address, family=endpoint.family).close()
        except OSError:
            return address
    return None
