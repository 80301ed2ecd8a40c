"""A connection to Redis for requests that only read. It outlasts an idle timeout, and limits the size of replies.

Redis can only estimate what a reply will have, and one large member makes that wrong by any factor. So the bytes are
counted as they arrive.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from gimmal.errors import ConfigError, TooLarge, Unavailable
from gimmal.wire import limits

try:
    import redis
except ModuleNotFoundError:
    raise ConfigError("cannot read from Redis without redis-py: pip install 'gimmal[redis]'") from None

Request = Sequence[bytes | int]

REPLY_BYTES_MAX: Final = limits.VALUE_BYTES_MAX + 4 * 1024 * 1024
"""Room for the largest value, behind a batch of others."""


class _CountingSocket:
    """Tells `connection` what a socket receives."""

    def __init__(self, socket: Any, connection: "Connection") -> None:
        self._socket = socket
        self._connection = connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def recv(self, *arguments: int) -> bytes:
        data: bytes = self._socket.recv(*arguments)
        self._connection.count(len(data))
        return data

    def recv_into(self, *arguments: Any) -> int:
        size_bytes: int = self._socket.recv_into(*arguments)
        self._connection.count(size_bytes)
        return size_bytes


class Connection:
    """Takes the options of redis-py. It connects when it is used, and is for one thread at a time.

    `received_bytes` is the size of the last replies.
    """

    def __init__(self, options: dict[str, Any]) -> None:
        self.address: str = options.get("path") or address_of(options.get("host", "localhost"), options.get("port"))
        self.received_bytes = 0
        self._bytes_max = 0
        counting = _counting(options.get("connection_class", redis.Connection), self)
        self._redis: Any = redis.ConnectionPool(**options | {"connection_class": counting}).make_connection()

    def close(self) -> None:
        self._redis.disconnect()

    def count(self, size_bytes: int) -> None:
        self.received_bytes += size_bytes
        if self.received_bytes > self._bytes_max:
            raise TooLarge(f"one part of it has more than {self._bytes_max:,} bytes")

    def replies(self, requests: Sequence[Request], bytes_max: int = REPLY_BYTES_MAX) -> list[Any]:
        """Send a pipeline, and return the reply to each request, or its refusal as an exception.

        Raises:
            TooLarge: the replies have more than `bytes_max` together. The connection can be used again.
            ConfigError: Redis refuses the password.
            Unavailable: Redis cannot be reached.
        """
        self._bytes_max = bytes_max
        with _explained():
            try:
                return self._exchange(requests)
            except redis.ConnectionError:  # with the setting `timeout`, Redis closes a connection that was idle
                return self._exchange(requests)

    def _exchange(self, requests: Sequence[Request]) -> list[Any]:
        self.received_bytes, replies = 0, list[Any]()
        try:
            self._redis.send_packed_command(self._redis.pack_commands(requests))
            for _ in requests:
                try:
                    replies.append(self._redis.read_response())
                except redis.ResponseError as refusal:
                    replies.append(refusal)
        except BaseException:
            self.close()  # the remaining replies must not pass for those of the next requests
            raise
        return replies


def _counting(kind: Any, connection: Connection) -> Any:
    """Return a subclass of redis-py's class for TCP, TLS or Unix sockets. Each opens its socket in `_connect`."""

    class Counting(kind):  # type: ignore[misc]
        def _connect(self) -> _CountingSocket:
            return _CountingSocket(super()._connect(), connection)

    return Counting


def address_of(host: str, port: object) -> str:
    """Return an address as it stands in a URL."""
    return f"[{host}]:{port or 6379}" if ":" in host else f"{host}:{port or 6379}"


def options_of(url: str) -> dict[str, Any]:
    """Return the options of redis-py for a URL or an address. Raises ConfigError."""
    try:
        return dict(redis.connection.parse_url(url if "://" in url else f"redis://{url}"))  # type: ignore[no-untyped-call]
    except ValueError:  # its text may have a part of the password
        raise ConfigError("cannot use the URL of Redis: it has the form redis://HOST:PORT/DATABASE") from None


def is_denied(reply: object) -> bool:
    """Return whether a reply is a refusal for lack of a permission, which says nothing about what Redis has."""
    return isinstance(reply, redis.exceptions.NoPermissionError)


def unreadable(refusal: Exception) -> Unavailable:
    """Return the error for a request that Redis has not served."""
    return Unavailable(f"cannot read from Redis: {refusal}")


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except (redis.AuthenticationError, redis.exceptions.AuthenticationWrongNumberOfArgsError) as error:
        raise ConfigError(f"Redis refuses the password: {error} Give it in REDISCLI_AUTH or in the URL") from None
    except redis.RedisError as error:
        raise unreadable(error) from None
