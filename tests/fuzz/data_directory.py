"""Fuzzes the log and the journal of a node behind their checksums, and starts the node.

The node refuses to start with a clear error, or it runs. If it finds its log damaged, it keeps the segments.
"""

import logging
import struct
from collections import Counter
from collections.abc import Callable
from functools import cache
from random import Random
from typing import Final
from unittest.mock import patch
from zlib import crc32

from gimmal.cluster.raft.journal import FORMAT, SYNCED
from gimmal.errors import ConfigError
from gimmal.wire.codec import pack_tree, unpack_tree
from gimmal.wire.segments import HEADER_BYTES, encode_frame, encode_header, frames_behind, read_header
from tests.fuzz.commands import FuzzedNode
from tests.fuzz.mutations import NUMBERS, mutated, mutated_bytes
from tests.harness.cluster.stored_node import StoredNode
from tests.sim.cluster.disk import Disk, SegmentDisk
from tests.sim.violation import require

_DIRECTORIES: Final = 3
_RECORD: Final = struct.Struct(">II")
_FIELD_VALUES: Final = [number for number in NUMBERS if number >= 0]


@cache
def _directory(seed: int) -> tuple[bytes, dict[int, bytes]]:
    """Return a journal, and segments with snapshots and later entries."""
    node = FuzzedNode(Random(seed), lambda _: None)
    for step in range(80):
        node.step()
        if step == 50:
            node.restart()
    node.is_stalled = False
    node.wait(0.1)
    return node.journal.read(), {first: node.segments.read(first) for first in node.segments.segments()}


def log_case(rng: Random, note: Callable[[str], None]) -> Counter[str]:
    journal, segments = _directory(rng.randrange(_DIRECTORIES))
    (first,) = rng.choices(list(segments), [len(segment) for segment in segments.values()])
    return _start(journal, {**segments, first: _changed_segment(segments[first], rng, note)})


def journal_case(rng: Random, note: Callable[[str], None]) -> Counter[str]:
    journal, segments = _directory(rng.randrange(_DIRECTORIES))
    return _start(_changed_journal(journal, rng, note), segments)


def _changed(payload: bytes, start: int, rng: Random, note: Callable[[str], None]) -> bytes:
    """Return a payload with another tree from `start` on, or with other bytes."""
    if len(payload) <= start or rng.random() < 0.15:
        changed = mutated_bytes(payload, rng)
        note(f"{payload!r}\n -> {changed!r}")
        return changed
    tree = unpack_tree(payload[start:])
    other = mutated(tree, rng)
    note(repr(tree))
    note(f"-> {other!r}")
    return payload[:start] + pack_tree(other)


def _changed_segment(segment: bytes, rng: Random, note: Callable[[str], None]) -> bytes:
    header = read_header(segment)
    assert header is not None
    frames = [frame[:3] for frame in frames_behind(segment, HEADER_BYTES, header.mark)]
    if not frames or rng.random() < 0.05:
        field, value = rng.choice(("first", "synced", "oldest")), rng.choice(_FIELD_VALUES)
        note(f"{field} of the header is {value}")
        header = header._replace(**{field: value})  # type: ignore[arg-type]
    else:
        (at,) = rng.choices(range(len(frames)), [len(payload) + 1 for _, _, payload in frames])
        number, synced, payload = frames[at]
        if rng.random() < 0.1:
            frames[at] = rng.choice((number, *_FIELD_VALUES)), rng.choice((synced, *_FIELD_VALUES)), payload
            note(f"frame {number} has the numbers {frames[at][:2]}")
        else:
            frames[at] = number, synced, _changed(payload, 2, rng, note)
    return encode_header(header) + b"".join(encode_frame(header.mark, *frame) for frame in frames)


def _changed_journal(journal: bytes, rng: Random, note: Callable[[str], None]) -> bytes:
    """Return a journal with one changed record, and mostly without the lengths that would reveal the change."""
    payloads, start = [], 0
    while start < len(journal):
        length, _ = _RECORD.unpack_from(journal, start)
        start += _RECORD.size + length
        payloads.append(journal[start - length : start])
    if rng.random() < 0.9:
        _, number, _ = unpack_tree(payloads[0])
        others = [payload for payload in payloads[1:] if unpack_tree(payload)[0] != SYNCED]
        payloads = [pack_tree((FORMAT, number, 0)), *others]
    (at,) = rng.choices(range(len(payloads)), [len(payload) for payload in payloads])
    payloads[at] = _changed(payloads[at], 0, rng, note)
    return b"".join(_RECORD.pack(len(payload), crc32(payload)) + payload for payload in payloads)


class _Node(StoredNode):
    """A node that does not start by itself."""

    def start(self) -> None:
        pass


def _start(journal: bytes, segments: dict[int, bytes]) -> Counter[str]:
    node = _Node()
    node.journal, node.segments = Disk(), SegmentDisk(node.rng)
    node.journal.replace(journal)
    for first, segment in segments.items():
        node.segments.create(first, segment)
    with patch.object(logging.getLogger("gimmal.node"), "disabled", True):
        try:
            node.boot()
            node.restore()
        except ConfigError as error:
            is_other_version = "Use the version" in str(error)
            require(is_other_version or "data" in str(error), "clear errors", f"the error names no file: {error}")
            return Counter([type(error).__name__])
    node.wait(3.0)
    node.core.status(node.instant())
    for replica in node.core.data.serving.replica_manager.replicas.values():
        replica.engine.digest()
    if node.log.is_damaged:
        require(node.segments.unreadable.keys() == segments.keys(), "damaged logs", "segments were not kept")
        return Counter(["set aside"])
    return Counter(["serves" if node.core.data.leads_any else "runs and does not serve"])
