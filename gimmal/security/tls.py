"""Encrypts the connections of direct reads in a cluster with keys: TLS 1.3 with a pre-shared key, from `ssl`.

The key is the secret of a ticket, which the client has received over its encrypted ZeroMQ connection. It authenticates
both sides. No certificate can take its place: a node has none, and a client accepts none. The handshake only
encrypts the connection: the ticket in its first frame decides the permissions.
"""

import socket
import ssl
from collections.abc import Callable
from typing import Any, Final

HAS_PSK: Final[bool] = getattr(ssl, "HAS_PSK", False)
"""Whether this Python has pre-shared keys. Without them, reads in a cluster with keys stay on ZeroMQ."""

NEEDS_PSK: Final = "with keys, direct reads need Python 3.13 or newer"

WOULD_BLOCK: Final = BlockingIOError, ssl.SSLWantReadError
"""What a socket raises, with or without TLS, when it has nothing to read yet."""

OVERHEAD_BYTES_MAX: Final = 256
"""Encrypted bytes of one request that are not its data. A record needs 22, and an update of the keys 27."""

_RECORD_BYTES_MAX: Final = 16 * 1024


def shake_hands(connected: socket.socket, name: bytes, secret: bytes) -> ssl.SSLSocket:
    """Return a client's connection, encrypted with a ticket. Raises OSError unless the other side has that ticket."""
    context: Any = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # it verifies certificates, and has no authority for them
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.set_psk_client_callback(lambda hint: (name.hex(), secret))
    encrypted: ssl.SSLSocket = context.wrap_socket(connected)
    if not encrypted.session_reused:  # an application may give authorities to all contexts, as truststore does
        encrypted.close()
        raise ConnectionError("the other side has shown a certificate instead of the ticket")
    return encrypted


def server_context(secret_of: Callable[[str], bytes]) -> ssl.SSLContext:
    """Return the context of a read port. `secret_of` takes the name of a ticket in hex; empty means unknown."""
    context: Any = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # a resumed session would outlive its key
    context.set_psk_server_callback(lambda name: secret_of(name or ""))
    return context  # type: ignore[no-any-return] # the types are those of Python 3.11


class AcceptedSocket:
    """The node's end of an encrypted connection, with the methods of a non-blocking socket that the read port uses.

    The node reads the socket itself, and passes the bytes to OpenSSL in memory. With an `ssl.SSLSocket`, the other side
    would decide how long a call takes, because OpenSSL reads records until one of them completes a message.

    Records without data, such as key updates, take far more time than reads of the same size. So from the first reply
    on, each request may have only `OVERHEAD_BYTES_MAX` besides its data. Until then, the caller has to limit its calls.
    """

    def __init__(self, context: ssl.SSLContext, accepted: socket.socket) -> None:
        self._socket = accepted
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._has_replied = False
        self._overhead_bytes = 0  # received since the last reply, and not returned as data; includes a partial record

    def fileno(self) -> int:
        """Return the descriptor. It shows all input, because `recv` keeps no complete record."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the connection, without a message of TLS."""
        self._socket.close()

    def recv(self, max_bytes: int) -> bytes:
        """Process at most `max_bytes` encrypted bytes, also of the handshake. Return the data, or b"" at the end.

        Raises:
            BlockingIOError, ssl.SSLWantReadError: there is no data yet.
            OSError: the connection has failed, or the other side has violated the protocol.
        """
        if self._has_replied:
            overhead_max_bytes = OVERHEAD_BYTES_MAX + max_bytes  # a record counts until it is complete
            self._check_overhead(overhead_max_bytes)
            max_bytes = min(max_bytes, overhead_max_bytes + 1 - self._overhead_bytes)
        encrypted = self._socket.recv(max_bytes)
        if not encrypted:
            return b""
        self._incoming.write(encrypted)
        data = b""
        try:
            while self._incoming.pending and (record := self._tls.read(_RECORD_BYTES_MAX)):
                data += record
        except ssl.SSLWantReadError:
            if not data:
                raise
        finally:
            self._overhead_bytes += len(encrypted) - len(data)
            if self._outgoing.pending:  # a step of the handshake, or an alert
                self._flush()
        return data

    def sendall(self, reply: bytes) -> None:
        """Send the reply to a request. Raises OSError if that had too much overhead, or the kernel has no room."""
        self._check_overhead(OVERHEAD_BYTES_MAX)
        self._has_replied, self._overhead_bytes = True, 0
        self._tls.write(reply)
        self._flush()

    def _check_overhead(self, max_bytes: int) -> None:
        if self._has_replied and self._overhead_bytes > max_bytes:
            raise ConnectionError("the other side sends records without data")

    def _flush(self) -> None:
        try:
            self._socket.sendall(self._outgoing.read())
        except BlockingIOError:  # the caller of `recv` would wait, and continue after a gap in the output
            raise ConnectionError("the other side does not read") from None
