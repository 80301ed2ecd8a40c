"""The protocol of *direct reads*: small reads that bypass ZeroMQ, whose threads take most of the time of a call.

A node has a *read port* for them, which is plain TCP. It replies at once, with the result or with "not now". After that
reply, or any trouble, the client makes the ordinary call. The port changes no data, so it needs no sessions or retries.

A client first fetches a `Ticket` over its ZeroMQ connection. The ticket has the permissions of that connection, and
ends with it. In a cluster with keys, its secret is also the pre-shared key of TLS: see `gimmal.security.tls`.

A frame is four bytes of length, and a body. Each frame of the client gets one reply, before the client sends the next:

    client                              node
    name and secret of the ticket       its proof, which a stranger at this port would not know
    a `DirectRead` in msgpack           the result in msgpack, or an empty body for "not now"
    an array of two or more of them     the array of their results, or "not now" for all

The node closes the connection after anything else.
"""

from typing import Any, Final, TypeAlias

from gimmal.errors import RemoteProtocolError
from gimmal.types import Command
from gimmal.wire.codec import pack_tree, unpack_tree
from gimmal.wire.commands import COMMANDS, is_request
from gimmal.wire.items import CLIENT_LISTS_MAX, has_more_items

DirectRead: TypeAlias = tuple[int, int, int, Command]
"""(version of the client's cluster table, partition, leader epoch, command)."""

LENGTH_BYTES: Final = 4

REQUEST_BYTES_MAX: Final = 4 * 1024
RESULT_BYTES_MAX: Final = 64 * 1024
"""Larger reads take the ordinary way, which has flow control."""

READS_MAX: Final = 64
"""In one frame, and in one call."""

CONNECTIONS_MAX: Final = 8
"""Between one client and one node. A connection serves one thread at a time."""

NOT_NOW: Final = bytes(LENGTH_BYTES)


def framed(body: bytes) -> bytes:
    """Return the frame with a body."""
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def frame_of(tree: object) -> bytes:
    """Return the frame of a read or a result."""
    return framed(pack_tree(tree))


def body_of(received: bytes, max_bytes: int) -> bytes | None:
    """Return the body of the one frame that was received; None if a part of it is still missing.

    Raises:
        RemoteProtocolError: the body exceeds `max_bytes`, or more data follows it.
    """
    if len(received) < LENGTH_BYTES:
        return None
    size_bytes = int.from_bytes(received[:LENGTH_BYTES], "big")
    missing_bytes = LENGTH_BYTES + size_bytes - len(received)
    if size_bytes > max_bytes or missing_bytes < 0:
        raise RemoteProtocolError(f"expected one frame of at most {max_bytes} bytes")
    return None if missing_bytes else received[LENGTH_BYTES:]


def decode_reads(body: bytes) -> tuple[DirectRead, ...]:
    """Return the reads in a frame; none unless this release can answer each directly. The ordinary way then says why.

    Raises:
        RemoteProtocolError: the body is not msgpack.
    """
    size_bytes = len(body)
    if size_bytes > CLIENT_LISTS_MAX and has_more_items(body, size_bytes, 0, CLIENT_LISTS_MAX):
        raise RemoteProtocolError("malformed read: its arrays declare more items than the frame has bytes")
    tree: Any = unpack_tree(body)
    try:
        reads: Any = tree if type(tree[0]) is tuple and 1 < len(tree) <= READS_MAX else (tree,)
        for table_version, partition, epoch, command in reads:
            has_types = type(table_version) is type(partition) is type(epoch) is type(command[0]) is int
            is_direct = has_types and type(command) is tuple and COMMANDS[command[0]].is_direct
            if not (is_direct and epoch > 0 and is_request(command)):  # epoch 0 would accept stale data
                return ()
    except (ValueError, TypeError, LookupError):
        return ()
    checked: tuple[DirectRead, ...] = reads
    return checked
