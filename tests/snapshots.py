"""Restores an engine from the chunks of a snapshot."""

from collections.abc import Iterable

from gimmal.store.collection import Collection
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.snapshot import COLLECTION, MEMBER, PACKED, SnapshotReader
from gimmal.wire.messages import Wire


def engine_of(footprint: Footprint, chunks: Iterable[Wire]) -> Engine:
    """Return an engine with the state of a snapshot; ValueError or TypeError if chunks are missing or malformed."""
    reader = SnapshotReader()
    for chunk in chunks:
        reader.take(chunk)
    return Engine.from_reader(footprint, reader)


def unpacked(items: Iterable[Wire]) -> list[Wire]:
    """Return the items of a snapshot with each small collection as its members, as releases up to 0.9.0 stored it."""
    result: list[Wire] = []
    for item in items:
        if item[0] == PACKED:
            key, found = result[-1][1], Collection.unpack(item[1], 0)
            result.append((COLLECTION, key, found.kind, found.members.length, found.checksum))
            result += [(MEMBER, member, value) for member, value in found.members.items()]
        else:
            result.append(item)
    return result
