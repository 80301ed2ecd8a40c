"""Frames the records of the journal, the file in which a node keeps its identity and its Raft state. No I/O.

A record is `length u32, CRC-32 u32, payload`, big-endian. The payload is a msgpack array that begins with its kind.
`gimmal.cluster.raft.journal` gives the kinds their meaning. The framing is here because the client of a local store
needs `check_oldest_level` too.
"""

import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Final
from zlib import crc32

from gimmal import version
from gimmal.errors import ConfigError, RemoteProtocolError
from gimmal.wire.codec import pack_tree, unpack_tree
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


def check_oldest_level(journal: bytes, way_out: str = "") -> None:
    """Raise ConfigError if the node of a journal has not seen its cluster enable `version.OLDEST_LEVEL`.

    `way_out` is as for `version.too_old`. Damage is left to the reader of the whole journal.
    """
    with suppress(RemoteProtocolError):
        for _, payload in records_in(journal):
            match unpack_tree(payload):
                case (kind, cluster, _, _, int(level)) if kind == IDENTITY:
                    if cluster != NO_CLUSTER and level < version.OLDEST_LEVEL:
                        raise ConfigError(f"cannot use the data directory: it has {version.too_old(level, way_out)}")
                    return
