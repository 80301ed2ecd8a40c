"""Sends commands to a gateway: with redis-py, or as bytes."""

import re
import socket
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from gimmal.gateway.encoding import encode


def connect(port: int, **options: Any) -> Any:
    return redis.Redis("127.0.0.1", port, socket_timeout=60, retry=Retry(NoBackoff(), 0), **options)


def raw(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=60)


def requests(script: str) -> bytes:
    return b"".join(encode(command.encode().split(b" "), 2) for command in script.split("; "))


def exchange(port: int, data: bytes) -> str:
    """Send bytes, and return all lines of the replies with `|` between them."""
    with raw(port) as connection, connection.makefile("rb") as replies:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        return "|".join(replies.read().decode().splitlines())


def assert_replies(port: int, script: str, replies: str) -> None:
    """Check the result of `exchange`. In `replies`, three dots stand for the rest of a line, or a part of it."""
    found = exchange(port, requests(script))
    assert re.fullmatch(re.escape(replies).replace(r"\.\.\.", "[^|]*"), found), found
