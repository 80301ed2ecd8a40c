"""Encodes replies in the Redis protocol, RESP2 or RESP3."""

from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Any, Final

from gimmal.gateway.resp import (
    REPLY_BYTES_MAX,
    BigNumber,
    Boolean,
    NoArray,
    Pairs,
    Push,
    Reply,
    ReplyError,
    Unordered,
    Verbatim,
    digits_of,
    too_large,
)
from gimmal.security.escaping import escaped

_MARKERS: Final[dict[type, bytes]] = {Push: b">", Unordered: b"~", Pairs: b"%"}


def encode(reply: Reply, protocol: int, bytes_max: int = REPLY_BYTES_MAX) -> bytes:
    """Return the bytes of a reply, or those of an error if they exceed `bytes_max`."""
    if type(reply) is bytes and len(string := _string(reply)) <= bytes_max:  # most replies, without a copy
        return string
    data = bytearray()
    return bytes(data) if _append(data, (reply,), protocol, bytes_max) else encode(too_large(), protocol)


def _append(data: bytearray, replies: Iterable[Reply], protocol: int, bytes_max: int) -> bool:
    """Append replies, and return whether they fit."""
    for reply in replies:
        if type(reply) is bytes:
            data += _string(reply)
        elif type(reply) is list or type(reply) is tuple:  # such as the entries of a stream
            data += b"*%d\r\n" % len(reply)
            _append(data, reply, protocol, bytes_max)
        elif (scalar := _scalar(reply, protocol)) is not None:
            data += scalar
        else:
            header, items = _aggregate(reply, protocol)
            data += header
            _append(data, items, protocol, bytes_max)
        if len(data) > bytes_max:
            return False
    return True


def _scalar(reply: Reply, protocol: int) -> bytes | None:
    """Return the bytes of a reply; None if it has items."""
    match reply:
        case float():
            return b",%b\r\n" % digits_of(reply) if protocol == 3 else _string(digits_of(reply))
        case int():
            is_boolean = protocol == 3 and isinstance(reply, Boolean)
            return (b"#t\r\n" if reply else b"#f\r\n") if is_boolean else b":%d\r\n" % reply
        case str():
            return b"+%b\r\n" % reply.encode()
        case None:
            return b"_\r\n" if protocol == 3 else b"$-1\r\n"
        case NoArray():
            return b"_\r\n" if protocol == 3 else b"*-1\r\n"
        case Verbatim():
            return b"=%d\r\n%b\r\n" % (len(reply), reply) if protocol == 3 else _string(reply[4:])
        case BigNumber() if protocol == 3:
            return b"(%b\r\n" % reply
        case bytes():
            return _string(reply)
        case ReplyError():
            return b"-%b\r\n" % escaped(str(reply)).encode(errors="backslashreplace")
    return None


def _aggregate(reply: Any, protocol: int) -> tuple[bytes, Iterable[Reply]]:
    """Return the first line of an array, a set or a map, and its items."""
    if isinstance(reply, Mapping):
        reply = Pairs(chain.from_iterable(reply.items()))
    marker, count = _MARKERS.get(type(reply), b"*") if protocol == 3 else b"*", len(reply)
    return b"%b%d\r\n" % (marker, count // 2 if marker == b"%" else count), reply


def _string(reply: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(reply), reply)
