"""The ports for nodes that a program starts."""

import socket

import pytest

from gimmal.errors import NoRoute
from gimmal.system import ports


def test_no_outgoing_connection_can_take_a_port() -> None:
    assert max(ports.free_ports(20)) < 32_768


def test_a_server_can_listen_on_a_port_and_no_other_caller_gets_it(monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = ports.free_ports(1)
    monkeypatch.setattr(ports, "PORTS", range(port, port + 1))
    with pytest.raises(NoRoute, match="cannot find 1 free ports"):
        ports.free_ports(1)
    with socket.create_server(("127.0.0.1", port)), pytest.raises(NoRoute):
        ports.free_ports(1)
