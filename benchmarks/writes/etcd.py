"""A client for the gRPC interface of etcd.

It encodes its two requests itself, so that no generated code has to match the installed version of protobuf. The
numbers of the fields are those in `rpc.proto` and `kv.proto` of etcd.
"""

import grpc

_KEY, _PUT_VALUE = 1, 2  # of PutRequest; RangeRequest has the same key
_PAIRS = 2  # of RangeResponse
_PAIR_VALUE = 5  # of KeyValue
_WITH_LENGTH = 2  # the wire type of bytes and messages. The other fields of these replies are integers


class Etcd:
    """A blocking connection to one server."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._range = self._channel.unary_unary("/etcdserverpb.KV/Range")

    def put(self, key: str, value: bytes) -> bytes:
        """Write a key, and return the encoded reply."""
        return bytes(self._put(_field(_KEY, key.encode()) + _field(_PUT_VALUE, value)))

    def get(self, key: str) -> bytes | None:
        """Read a key."""
        pair = _fields_of(self._range(_field(_KEY, key.encode()))).get(_PAIRS, b"")
        return _fields_of(pair).get(_PAIR_VALUE)

    def close(self) -> None:
        self._channel.close()


def _field(number: int, content: bytes) -> bytes:
    assert len(content) < 0x80, "a length has one byte here"
    return bytes([number << 3 | _WITH_LENGTH, len(content)]) + content


def _fields_of(message: bytes) -> dict[int, bytes]:
    """Return the fields of a message by their numbers, except for integers."""
    fields = {}
    while message:
        tag, message = _take_integer(message)
        integer, message = _take_integer(message)
        if tag & 0b111 == _WITH_LENGTH:
            fields[tag >> 3], message = message[:integer], message[integer:]
    return fields


def _take_integer(data: bytes) -> tuple[int, bytes]:
    """Return the integer at the beginning, which has seven bits in each byte, and the rest."""
    size = next(size for size, byte in enumerate(data, 1) if byte < 0x80)
    return sum((byte & 0x7F) << 7 * index for index, byte in enumerate(data[:size])), data[size:]
