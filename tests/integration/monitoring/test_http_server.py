"""The HTTP server with malformed, large, slow and many requests."""

import asyncio
import gc
import socket
from collections.abc import Callable
from contextlib import ExitStack
from typing import TypeVar

import pytest

from gimmal.errors import ConfigError
from gimmal.monitoring import http_server
from gimmal.monitoring.http_server import CONNECTIONS_MAX, HEAD_BYTES_MAX, HEADERS_MAX, Request, Response, listen, serve

T = TypeVar("T")
GET = b"GET /?query HTTP/1.1\r\n\r\n"
POST = b"POST / HTTP/1.1\r\n%s\r\n\r\n"


async def handle(request: Request) -> Response:
    assert request.path == "/"
    return Response(b"body:" + request.body)


def with_server(client: Callable[[int], T]) -> T:
    """Call `client` with the port of a server, in a thread. An error that reaches the loop would stop a node."""

    async def run() -> T:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        listener = listen("127.0.0.1:0")
        server = asyncio.create_task(serve(listener, handle))
        result = await asyncio.to_thread(client, listener.getsockname()[1])
        assert not server.done()
        return result

    errors: list[object] = []
    result = asyncio.run(run())
    assert errors == []
    return result


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=30)


def exchange(port: int, data: bytes) -> bytes:
    with connect(port) as connection, connection.makefile("rb") as stream:
        connection.sendall(data)
        return stream.read()


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (GET, 200),
        (b"\xff\x00\r\n\r\n", 400),
        (b"GET /\x1b HTTP/1.1\r\n\r\n", 400),
        (POST % b"Content-Length: -1", 400),
        (POST % (b"Content-Length: " + b"9" * 5_000), 400),
        (POST % b"Transfer-Encoding: chunked", 400),
        (POST % b"Content-Length: 1000000000", 413),
        (b"x" * HEAD_BYTES_MAX, 431),
        (b"GET / HTTP/1.1\r\n" + b"a:\r\n" * (HEADERS_MAX + 1) + b"\r\n", 431),
        (b"GET /bug HTTP/1.1\r\n\r\n", 500),
    ],
    ids=lambda value: repr(value)[:45],
)
def test_each_request_gets_its_status(data: bytes, status: int) -> None:
    assert with_server(lambda port: exchange(port, data)).startswith(b"HTTP/1.1 %d " % status)


def test_bodies_have_their_length_and_head_gets_none() -> None:
    assert with_server(lambda port: exchange(port, POST % b"content-length: 2" + b"abc")).endswith(b"body:ab")
    assert with_server(lambda port: exchange(port, b"HEAD / HTTP/1.0\r\n\r\n")).endswith(b"\r\n\r\n")


def test_an_incomplete_request_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "CONNECTION_S", 0.01)
    assert with_server(lambda port: exchange(port, b"")) == b""


def test_idle_connections_keep_no_request_out_and_leave_no_cycles(monkeypatch: pytest.MonkeyPatch) -> None:
    def flood(port: int) -> int:
        gc.collect()
        with ExitStack() as stack:
            idle = [stack.enter_context(connect(port)) for _ in range(CONNECTIONS_MAX)]
            assert exchange(port, GET).endswith(b"body:")
            assert idle[0].recv(1) == b""
        exchange(port, b"malformed\r\n\r\n")
        exchange(port, GET)
        return gc.collect()

    monkeypatch.setattr(http_server, "CONNECTION_S", 600)
    gc.disable()
    try:
        assert with_server(flood) == 0
    finally:
        gc.enable()


def test_an_address_in_use_is_a_configuration_error() -> None:
    with listen("127.0.0.1:0") as first, pytest.raises(ConfigError, match="Address already in use"):
        listen(f"127.0.0.1:{first.getsockname()[1]}")
