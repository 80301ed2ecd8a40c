"""A small HTTP/1.1 server for nodes and the dashboard: one request per connection, bounded in size, time and number.

At the limit of connections a new one replaces the oldest, so idle connections cannot keep a probe out. No error of a
request reaches the loop, where it would stop the node.

It uses plain sockets: each asyncio transport is a reference cycle, which a node does not free (`gimmal.node.run`).
"""

import asyncio
import logging
import re
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Final, NamedTuple, TypeAlias

from gimmal.errors import ConfigError
from gimmal.system.endpoints import listen_on
from gimmal.system.readers import readers_of
from gimmal.timing.backoff import STANDARD_RETRY_S

logger = logging.getLogger("gimmal.node")

CONNECTIONS_MAX: Final = 128
CONNECTION_S: Final = 15.0
HEAD_BYTES_MAX: Final = 16_384
HEADERS_MAX: Final = 100  # one turn of a node may have to parse those of all connections
BODY_BYTES_MAX: Final = 4_096

_REQUEST_LINE: Final = re.compile(r"([A-Z]+) (/[!-~]*) HTTP/1\.[01]")
_HEADERS: Final = (
    "Connection: close",
    "Cache-Control: no-store",
    "Content-Security-Policy: default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy: same-origin",
    "Referrer-Policy: same-origin",
    "X-Content-Type-Options: nosniff",
)


class Request(NamedTuple):
    """A request. `path` has no query, and the names of `headers` are in lower case."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes


class Response(NamedTuple):
    """A response in UTF-8."""

    body: bytes
    media_type: str = "text/plain"
    status: HTTPStatus = HTTPStatus.OK


class HttpError(Exception):
    """Refuses a request with a status and a text."""

    def __init__(self, status: HTTPStatus, text: str) -> None:
        super().__init__(text)
        self.response = Response(f"{text}\n".encode(errors="backslashreplace"), status=status)


Handler: TypeAlias = Callable[[Request], Awaitable[Response]]


def listen(address: str, setting: str = "'http'") -> socket.socket:
    """Return a socket that listens on a `host:port`; raise ConfigError if that is not possible."""
    try:
        listener = listen_on(address)
    except OSError as reason:
        raise ConfigError(f"cannot listen on {address}: {reason.strerror}. Change {setting}") from None
    listener.settimeout(0)
    return listener


async def serve(listener: socket.socket, handler: Handler) -> None:
    """Serve requests until the task is cancelled, then close the listener."""
    tasks: dict[asyncio.Task[None], None] = {}

    def close(connection: socket.socket, task: asyncio.Task[None]) -> None:
        tasks.pop(task, None)
        connection.close()

    with listener:
        while True:
            await _readable(listener)
            try:
                connection, _ = listener.accept()
            except OSError:  # the process has no descriptor left, or the peer has aborted
                await asyncio.sleep(STANDARD_RETRY_S)
                continue
            connection.settimeout(0)
            if len(tasks) >= CONNECTIONS_MAX:
                oldest = next(iter(tasks))
                del tasks[oldest]
                oldest.cancel()
            task = asyncio.create_task(_exchange(connection, handler))
            task.add_done_callback(partial(close, connection))
            tasks[task] = None


async def _readable(source: socket.socket) -> None:
    """Wait until a socket is readable. Unlike `sock_accept` and `sock_recv`, this always gives the node a turn."""
    readers, is_readable = readers_of(asyncio.get_running_loop()), asyncio.Event()
    readers.add_reader(source.fileno(), is_readable.set)
    try:
        await is_readable.wait()
    finally:
        readers.remove_reader(source.fileno())


async def _exchange(connection: socket.socket, handler: Handler) -> None:
    send = partial(asyncio.get_running_loop().sock_sendall, connection)
    with suppress(OSError):  # also the timeout
        async with asyncio.timeout(CONNECTION_S):
            request = None
            try:
                request = await _read_request(connection)
                response = await _respond(request, handler)
            except HttpError as error:
                response = error.response
            await send(_head_of(response))
            if request is None or request.method != "HEAD":
                await send(response.body)


async def _respond(request: Request, handler: Handler) -> Response:
    try:
        return await handler(request)
    except HttpError:
        raise
    except Exception:
        logger.exception("HTTP request failed: %s %s", request.method, request.path)
        raise HttpError(HTTPStatus.INTERNAL_SERVER_ERROR, "internal error: see the log of the server") from None


async def _read_request(connection: socket.socket) -> Request:
    data = b""
    while b"\r\n\r\n" not in data:
        if len(data) >= HEAD_BYTES_MAX:
            text = f"cannot read the request: its headers have more than {HEAD_BYTES_MAX} bytes"
            raise HttpError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, text)
        data += await _receive(connection, HEAD_BYTES_MAX - len(data))
    head, _, body = data.partition(b"\r\n\r\n")
    if head.count(b"\r\n") > HEADERS_MAX:
        text = f"cannot read the request: it has more than {HEADERS_MAX} headers"
        raise HttpError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, text)
    first, *lines = head.decode("latin-1").split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    start = _REQUEST_LINE.fullmatch(first)
    digits = re.fullmatch("[0-9]{1,20}", headers.get("content-length", "0"))
    if start is None or digits is None or "transfer-encoding" in headers:
        raise HttpError(HTTPStatus.BAD_REQUEST, "cannot read the request: use HTTP/1.1, and Content-Length for a body")
    length = int(digits[0])
    if length > BODY_BYTES_MAX:
        text = f"cannot read the request: its body has more than {BODY_BYTES_MAX} bytes"
        raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, text)
    while len(body) < length:
        body += await _receive(connection, length - len(body))
    method, target = start.group(1, 2)
    path, _, _ = target.partition("?")
    return Request(method, path, headers, body[:length])


async def _receive(connection: socket.socket, bytes_max: int) -> bytes:
    await _readable(connection)
    if data := connection.recv(bytes_max):
        return data
    raise ConnectionAbortedError


def _head_of(response: Response) -> bytes:
    lines = [
        f"HTTP/1.1 {response.status.value} {response.status.phrase}",
        f"Content-Type: {response.media_type}; charset=utf-8",
        f"Content-Length: {len(response.body)}",
        *_HEADERS,
    ]
    if response.status == HTTPStatus.UNAUTHORIZED:
        lines.append('WWW-Authenticate: Basic realm="gimmal", charset="UTF-8"')
    return "\r\n".join([*lines, "", ""]).encode()
