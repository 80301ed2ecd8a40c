"""A node reads the whole address of an accepted connection."""

import socket
from contextlib import closing

import pytest

from gimmal.node.net.backpressure import DescriptorView
from gimmal.node.net.connections import AcceptedConnection


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_an_ipv4_client_of_an_ipv6_socket_has_its_own_address() -> None:
    with (
        socket.create_server(("::ffff:127.0.0.1", 0), family=socket.AF_INET6, dualstack_ipv6=True) as server,
        socket.create_connection(("127.0.0.1", server.getsockname()[1]), 30, ("127.0.0.9", 0)) as client,
        server.accept()[0] as accepted,
        closing(DescriptorView()) as view,
    ):
        connection = AcceptedConnection(view, accepted.fileno())
        assert connection.network == "127.0.0.9"
        connection.shut_down()
        assert client.recv(1) == b""
