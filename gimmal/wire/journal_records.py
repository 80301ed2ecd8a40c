"""Frames the records of the journal, the file in which a node keeps its identity and its Raft state. No I/O.

A record is `length u32, CRC-32 u32, payload`, big-endian. The payload is a msgpack array that begins with its kind.
`gimmal.cluster.raft.journal` gives the kinds their meaning.
"""

import struct
from collections.abc import Iterator
from typing import Final
from zlib import crc32

from gimmal.wire.codec import pack_tree
from gimmal.wire.messages import Wire

JOURNAL: Final = "journal"
"""The name of the file in a data directory."""

HEADER: Final = struct.Struct(">II")

IDENTITY: Final = 1
"""The kind of the record (cluster id, voter id, starts, feature level)."""

NO_CLUSTER: Final = bytes(16)
"""The cluster id in the journal of a node without a cluster."""


def encode_record(tree: Wire) -> bytes:
    """Return a record with its header."""
    payload = pack_tree(tree)
    return HEADER.pack(len(payload), crc32(payload)) + payload


def records_in(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, payload) of each record up to the first invalid one."""
    start = 0
    while (payload := payload_at(data, start)) is not None:
        yield start, payload
        start += HEADER.size + len(payload)


def payload_at(data: bytes, start: int) -> bytes | None:
    """Return the payload of the record at offset `start`, or None if there is no valid record."""
    begin = start + HEADER.size
    if begin > len(data):
        return None
    length, crc = HEADER.unpack_from(data, start)
    if not 0 < length <= len(data) - begin:  # a file system may leave zeros after a crash
        return None
    payload = data[begin : begin + length]
    return payload if crc32(payload) == crc else None
