"""What the gateway does about connections that are idle, and about those that have not sent the password."""

import asyncio
import socket
import sys
from collections import deque
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest

from gimmal.gateway.connection import Connection
from gimmal.gateway.dispatch import Dispatcher
from gimmal.gateway.server import _listener, _Reader, _serve_requests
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


def test_a_stranger_gets_one_request_in_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    order = list[bytes]()

    async def record(_: Dispatcher, arrived: deque[list[bytes]]) -> bytes:
        order.extend(arrived.popleft())
        return b""

    async def serve(name: bytes) -> None:
        reader = _Reader()
        reader.feed_data(b"%b\r\n" % name * 3)
        reader.feed_eof()
        stranger = SimpleNamespace(writer=Mock(drain=AsyncMock()), has_quit=False, is_authenticated=False)
        await _serve_requests(cast(Connection, stranger), reader)

    async def serve_both() -> None:
        await asyncio.gather(serve(b"a"), serve(b"b"))

    monkeypatch.setattr(Dispatcher, "reply_to_next", record)
    asyncio.run(serve_both())
    assert order == [b"a", b"b"] * 3
