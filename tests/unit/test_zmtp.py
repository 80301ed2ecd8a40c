"""ZeroMQ's wire protocol: frames are found however the stream is cut, and other peers are refused."""

from collections import deque
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gimmal.errors import RemoteProtocolError
from gimmal.wire import limits, zmtp

OF_ROUTER = zmtp.HANDSHAKE.replace(b"DEALER", b"ROUTER")
PONG = b"\4\5\4PONG"


def frames_of(*chunks: bytes) -> list[bytes]:
    reader, frames = zmtp.FrameReader(), deque[bytes]()
    for chunk in chunks:
        reader.feed(chunk, frames)
    return list(frames)


@given(st.lists(st.sampled_from([0, 1, 255, 256, 700]), max_size=6), st.lists(st.integers(0, 2_000)))
def test_frames_are_found_in_any_chunks(sizes: list[int], cuts: list[int]) -> None:
    frames = [bytes([number]) * size for number, size in enumerate(sizes)]
    stream = OF_ROUTER + b"".join(zmtp.header(len(frame)) + frame + PONG for frame in frames)
    assert frames_of(*(stream[begin:end] for begin, end in pairwise([0, *sorted(cuts), len(stream)]))) == frames
    assert frames_of(*(bytes([byte]) for byte in stream)) == frames


@pytest.mark.parametrize(
    "stream",
    [
        b"HTTP/1.1 400 Bad Request".ljust(64),
        OF_ROUTER.replace(b"NULL\0", b"CURVE"),
        OF_ROUTER.replace(b"\x7f\3", b"\x7f\2"),
        zmtp.HANDSHAKE,
        OF_ROUTER[:64] + b"\4\6\5ERROR",
        OF_ROUTER[:64] + b"\0" + OF_ROUTER[65:],
    ],
    ids=["http", "keys", "version", "dealer", "error", "message before READY"],
)
def test_other_peers_are_refused(stream: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match="not a ZeroMQ ROUTER"):
        frames_of(stream)


def test_a_frame_above_the_limit_is_refused_by_its_header() -> None:
    assert frames_of(OF_ROUTER, zmtp.header(limits.MESSAGE_BYTES_MAX)) == []
    with pytest.raises(RemoteProtocolError, match="exceeds"):
        frames_of(OF_ROUTER, zmtp.header(limits.MESSAGE_BYTES_MAX + 1))


@given(st.binary(max_size=300))
def test_any_bytes_raise_no_other_error(data: bytes) -> None:
    try:
        frames_of(OF_ROUTER, data)
    except RemoteProtocolError as error:
        assert "exceeds" in str(error)  # noqa: PT017 - the error is optional
