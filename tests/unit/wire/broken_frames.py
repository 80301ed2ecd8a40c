"""Checks that broken frames are refused, for messages of clients and of nodes."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any

import pytest
from hypothesis import strategies as st

from gimmal.errors import RemoteProtocolError
from gimmal.wire.codec import VERSION, decode, encode, pack_value
from gimmal.wire.messages import KINDS, Message


def check_cut_and_flipped(frame: bytes, decode_or_refuse: Callable[[bytes], None], data: st.DataObject) -> None:
    """Refuse what is cut; take what has a byte flipped only if it is well formed."""
    for _ in range(10):
        cut = data.draw(st.integers(0, len(frame) - 1))
        with pytest.raises(RemoteProtocolError):
            decode(frame[:cut])
        flipped = bytearray(frame)
        flipped[cut] ^= data.draw(st.integers(1, 255))
        decode_or_refuse(bytes(flipped))


UNKNOWN_KINDS = sorted(set(range(256)) - set(KINDS))
NO_NATURAL_NUMBERS: list[Any] = [-1, 2**63, True, 1.0, "1", b"1", None, (1,), {}, {1: 1}]


def check_malformed_is_refused(message: Message, data: st.DataObject) -> None:
    """Refuse frames that differ from a good one in something that no message may have."""
    frame = encode(message)
    tree: list[Any] = [getattr(message, field.name) for field in fields(message)]
    source = [field.name for field in fields(message)].index("source")
    malformed = [
        bytes([data.draw(st.integers(0, 255).filter(lambda version: version != VERSION))]) + frame[1:],
        frame[:1] + bytes([data.draw(st.sampled_from(UNKNOWN_KINDS))]) + frame[2:],
        frame[:2] + pack_value(tree[:-1]),
        frame[:2] + pack_value([*tree, 0]),
        frame[:2] + pack_value(dict(enumerate(tree))),
        frame + data.draw(st.binary(min_size=1, max_size=5)),
        *(frame[:2] + pack_value([*tree[:source], wrong, *tree[source + 1 :]]) for wrong in NO_NATURAL_NUMBERS),
    ]
    for one in malformed:
        with pytest.raises(RemoteProtocolError):
            decode(one)
