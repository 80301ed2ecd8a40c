"""The options that a connection of the gateway gets from its listening socket."""

import socket
import sys

import pytest

from gimmal.gateway.server import _listener
from gimmal.system.endpoints import Endpoint

pytestmark = pytest.mark.slow

_REDIS_PROBES_AFTER_S = 300


def test_an_idle_connection_is_probed_before_a_nat_forgets_it() -> None:
    idle_option = getattr(socket, "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE")
    with (
        _listener(Endpoint(socket.AF_INET, ("127.0.0.1", 0))) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        after_s, every_s, count = (
            accepted.getsockopt(socket.IPPROTO_TCP, option)
            for option in (idle_option, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        )
    assert after_s + count * every_s <= _REDIS_PROBES_AFTER_S
