"""The log of a node after any end of its process, any power loss, and any damage."""

from collections.abc import Iterator
from random import Random

import pytest
from hypothesis import given, strategies as st

from gimmal.errors import ConfigError
from gimmal.wire import segments as log_writer
from gimmal.wire.segments import HEADER_BYTES, Header, LogReader, LogWriter, encode_frame, encode_header, read_header
from tests.sim.cluster.disk import after_power_loss

CLUSTER = bytes(range(16))
PAYLOADS = st.lists(st.binary(min_size=1, max_size=150), min_size=1, max_size=4)
WRITES = st.lists(PAYLOADS, min_size=1, max_size=8)
RANDOMS = st.randoms(use_true_random=False)

EMPTY_FRAME_BYTES = len(encode_frame(b"mark", 1, 0, b""))

Segments = dict[int, bytes]
"""The segments in order, by the number of their first frame."""


@pytest.fixture(autouse=True)
def short_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_writer, "SEGMENT_BYTES", 400)


def written(writes: list[list[bytes]], rng: Random) -> tuple[Segments, int]:
    """Return the segments after these writes, and the synced bytes of the last one: all but the last write."""
    writer = LogWriter()
    segments, last, synced_bytes = Segments(), 0, 0
    for payloads in writes:
        writer.on_synced()
        if writer.needs_segment:
            last, synced_bytes = writer.next, 0
            segments[last] = writer.start_segment(CLUSTER, rng.randbytes(4))
        else:
            synced_bytes = len(segments[last])
        segments[last] += writer.encode(payloads)
    return segments, synced_bytes


def read(segments: Segments) -> tuple[list[bytes], LogReader]:
    reader = LogReader({first: read_header(segment) for first, segment in segments.items()})
    needed = [first for first in segments if first >= reader.oldest]
    return [payload for first in needed for payload in reader.payloads(first, segments[first])], reader


def after_loss(segments: Segments, synced_bytes: int, rng: Random) -> Segments:
    """Return what a power loss leaves of the segments."""
    last = max(segments)
    return segments | {last: after_power_loss(segments[last], synced_bytes, rng)}


def flat(writes: list[list[bytes]]) -> list[bytes]:
    return [payload for payloads in writes for payload in payloads]


@pytest.mark.slow
@given(WRITES, RANDOMS)
def test_a_complete_log_is_read_as_it_was_written(writes: list[list[bytes]], rng: Random) -> None:
    found, reader = read(written(writes, rng)[0])
    assert found == flat(writes)
    assert (reader.next, reader.synced) == (len(found) + 1, len(flat(writes[:-1])))
    assert (reader.skipped_bytes, reader.cluster) == (0, CLUSTER)


@pytest.mark.slow
@given(WRITES, RANDOMS)
def test_a_power_loss_loses_only_frames_that_were_not_synced(writes: list[list[bytes]], rng: Random) -> None:
    segments, synced_bytes = written(writes, rng)
    found, reader = read(after_loss(segments, synced_bytes, rng))
    assert found == flat(writes)[: len(found)]
    assert len(found) >= len(flat(writes[:-1]))
    assert reader.next == len(found) + 1


@pytest.mark.slow
def test_each_flipped_bit_in_a_synced_frame_is_found_and_costs_only_that_frame() -> None:
    seed = Random().randrange(10**9)
    print(f"seed {seed}")
    rng = Random(seed)
    payloads = [b"%d " % number + rng.randbytes(rng.randrange(150)) for number in range(60)]
    segments, _ = written([*([payload] for payload in payloads), [b""]], rng)  # the last frame is a confirmation
    places = [(first, position) for first in segments for position in range(HEADER_BYTES, len(segments[first]))]
    assert len(segments) > 5
    for _ in range(1_000):
        first, position = rng.choice(places[:-EMPTY_FRAME_BYTES])
        found, reader = read(flipped(segments, first, position, rng))
        missing = [payload for payload in payloads if payload not in found]
        assert reader.damage.startswith(f"frame {payloads.index(missing[0]) + 1} is missing")
        assert (len(missing), len(found)) == (1, len(payloads) - 1)


@pytest.mark.slow
@given(WRITES, RANDOMS)
def test_a_flipped_bit_in_a_header_is_found_or_costs_nothing(writes: list[list[bytes]], rng: Random) -> None:
    segments, _ = written(writes, rng)
    found, reader = read(flipped(segments, rng.choice(list(segments)), rng.randrange(HEADER_BYTES), rng))
    assert reader.damage or found == flat(writes)


def flipped(segments: Segments, first: int, position: int, rng: Random) -> Segments:
    segment = bytearray(segments[first])
    segment[position] ^= 1 << rng.randrange(8)
    return segments | {first: bytes(segment)}


# -- a log that several processes have written


def continued(segments: Segments, writes: list[list[bytes]], rng: Random) -> Iterator[Segments]:
    """Yield the segments while the next process writes `writes` in place of all that it has read."""
    _, reader = read(segments)
    writer = LogWriter(reader.next, reader.synced, reader.oldest)
    first = last = writer.next
    for payloads in writes:
        if writer.needs_segment:
            last = writer.next
            segments = segments | {last: writer.start_segment(CLUSTER, rng.randbytes(4))}
        segments = segments | {last: segments[last] + writer.encode(payloads)}
        yield segments
    writer.on_synced()
    writer.oldest = first
    yield segments | {writer.next: writer.start_segment(CLUSTER, rng.randbytes(4))}


@pytest.mark.slow
@given(WRITES, WRITES, RANDOMS)
def test_a_log_that_replaces_an_earlier_one_counts_when_it_is_complete(
    writes: list[list[bytes]], new: list[list[bytes]], rng: Random
) -> None:
    old, synced_bytes = written(writes, rng)
    *unfinished, finished = continued(old, new, rng)
    left = {first: segment for first, segment in finished.items() if first not in old}
    assert read(finished)[0] == read(left)[0] == flat(new)
    for number, segments in enumerate(unfinished, 1):  # the new process may have read what a power loss takes later
        found, _ = read(segments | after_loss(old, synced_bytes, rng))
        assert found[: len(flat(writes[:-1]))] == flat(writes[:-1])
        assert found[-len(flat(new[:number])) :] == flat(new[:number])


def test_missing_segments_are_found() -> None:
    segments, _ = written([[b"x" * 300], [b"y" * 300]] * 3, Random(1))
    assert list(segments) == [1, 3, 5]
    for missing in (1, 3):
        found, reader = read({first: segment for first, segment in segments.items() if first != missing})
        assert reader.damage == f"frame {missing} is missing at offset 0 of segment {missing + 2:020}"
        assert len(found) == 4


def test_segments_of_two_clusters_do_not_fit() -> None:
    first, second = (encode_header(Header(cluster, 1, 0, 1, b"mark")) for cluster in (CLUSTER, bytes(16)))
    with pytest.raises(ConfigError, match="belong to several clusters"):
        read({1: first, 2: second})


@pytest.mark.parametrize("number", [0, 3])
def test_an_unknown_format_is_refused(number: int) -> None:
    header = encode_header(Header(CLUSTER, 1, 0, 1, b"mark", number))
    assert len(header) == HEADER_BYTES
    with pytest.raises(ConfigError, match=f"their log has format {number}, and this version .* reads formats up to 2"):
        read({1: header})
