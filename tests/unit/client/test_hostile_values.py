"""No stored bytes block the program that reads them, and a client stores nothing that it would not read."""

from typing import Any

import msgpack
import pytest

from gimmal.client.queues.headers import split
from gimmal.client.values import Values
from gimmal.errors import RemoteProtocolError, TooLarge
from gimmal.wire.limits import INTEGER_KEYS_MAX

VALUES = Values()
FULL = dict.fromkeys(range(INTEGER_KEYS_MAX))


def dict_of(keys: list[Any]) -> bytes:
    """Return a map in which keys may repeat."""
    return b"\xde" + len(keys).to_bytes(2) + b"".join(msgpack.packb(key) + b"\0" for key in keys)


@pytest.mark.parametrize("extension", [msgpack.Timestamp(1), msgpack.ExtType(5, b"data"), msgpack.ExtType(5, b"")])
@pytest.mark.parametrize("padding", [0, 3_000, 30_000])
def test_extension_types_are_neither_read_nor_written(extension: Any, padding: int) -> None:
    for value in (extension, [bytes(padding), extension], {1: bytes(padding), extension: 1}):
        with pytest.raises(RemoteProtocolError, match="extension type"):
            VALUES.decode(msgpack.packb(value))
        with pytest.raises(TypeError, match="cannot be stored"):
            VALUES.encode(value)


@pytest.mark.parametrize("key", [0, 1.5, None, True])
def test_a_large_dict_has_only_keys_that_are_hashed_with_a_secret(key: Any) -> None:
    assert VALUES.decode(dict_of([key] * INTEGER_KEYS_MAX)) == {key: 0}
    data = dict_of([key] * (INTEGER_KEYS_MAX + 1))
    with pytest.raises(TooLarge, match="1,001 entries"):
        VALUES.decode(data)
    with pytest.raises(TooLarge, match="1,001 entries"):
        split(b"\xc1" + len(data).to_bytes(2) + data + b"\0")


@pytest.mark.parametrize(
    ("value", "is_accepted"),
    [
        (FULL, True),
        ({**FULL, "one more": 1}, False),
        ([FULL] * 100, True),
        ({"many": [FULL] * 101}, False),
        ([{1: 2, 3: b"four"}] * 5_000, True),
        ({1: dict.fromkeys(map(str, range(5_000)))}, True),
    ],
)
def test_writer_and_reader_have_the_same_limits(value: Any, is_accepted: bool) -> None:
    if is_accepted:
        assert VALUES.decode(bytes(8) + VALUES.encode(value), 8) == value
        return
    with pytest.raises(TooLarge, match="use str keys"):
        VALUES.encode(value)
    with pytest.raises(TooLarge, match="use str keys"):
        VALUES.decode(msgpack.packb(value))


def test_declared_sizes_of_nested_dicts_allocate_nothing() -> None:
    data = b"\x81\0\0" + b"\xdf\0\1\0\0\0" * 1_000
    with pytest.raises(RemoteProtocolError, match="declares more items"):
        VALUES.decode(b"\x92" + data + bytes(200_000))


@pytest.mark.parametrize("data", [b"", b"\x91" * 1_500 + b"\0", b"\x81\0" * 20_000 + b"\0", b"\x81\x90\0"])
def test_deep_nesting_and_other_malformed_values_are_errors(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match="not msgpack"):
        VALUES.decode(data)
