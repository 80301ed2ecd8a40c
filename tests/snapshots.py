"""Restores an engine from the chunks of a snapshot."""

from collections.abc import Iterable

from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.snapshot import SnapshotReader
from gimmal.wire.messages import Wire


def engine_of(footprint: Footprint, chunks: Iterable[Wire]) -> Engine:
    """Return an engine with the state of a snapshot; ValueError or TypeError if chunks are missing or malformed."""
    reader = SnapshotReader()
    for chunk in chunks:
        reader.take(chunk)
    return Engine.from_reader(footprint, reader)
