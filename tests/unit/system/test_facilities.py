"""What the trials of facilities find is what the system does."""

import select
import socket
from contextlib import suppress
from unittest.mock import Mock

import pytest

from gimmal.system import calls
from gimmal.system.facilities import TcpSupport, tcp_support


@pytest.mark.slow
@pytest.mark.skipif(not calls.IS_LINUX, reason="other systems have no socket filters")
def test_a_node_relies_on_socket_filters_exactly_if_they_drop_data() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as peer,
        server.accept()[0] as accepted,
    ):
        with suppress(OSError):
            calls.pause_input(accepted)
        peer.sendall(b"!")
        has_arrived = bool(select.select([accepted], [], [], 0.1 if tcp_support().can_pause else 30)[0])
    assert has_arrived is not tcp_support().can_pause


def test_without_loopback_a_node_relies_only_on_posix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "create_server", Mock(side_effect=OSError))
    assert tcp_support.__wrapped__() == TcpSupport(can_close=True, has_counters=False, can_pause=False)


@pytest.mark.parametrize("has_loopback", [True, False])
@pytest.mark.parametrize("call", ["shutdown", "getsockname", "getpeername"])
def test_a_node_knows_that_it_cannot_close_connections_without_any_of_their_calls(
    call: str, has_loopback: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would start with keys, and a withdrawn key would keep its access."""
    if not has_loopback:
        monkeypatch.setattr(socket, "create_server", Mock(side_effect=OSError))
    monkeypatch.setattr(socket.socket, call, Mock(side_effect=PermissionError))
    assert not tcp_support.__wrapped__().can_close
