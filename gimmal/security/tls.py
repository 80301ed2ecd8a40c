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
