"""Reads requests from a stream. This is apart from the parser, because a compiled module has no coroutines."""

import asyncio

from gimmal.gateway.request_parser import RequestParser


async def read_request(reader: asyncio.StreamReader, parser: RequestParser, bytes_max: int) -> list[bytes]:
    """Wait for the next request of a connection. Its parser keeps what has arrived after that.

    Raises:
        RemoteProtocolError: the request is malformed or too large.
        EOFError, OSError: the connection has ended.
    """
    while (request := parser.take(bytes_max)) is None:
        if not (data := await reader.read(bytes_max)):
            raise EOFError
        parser.feed(data)
    return request
