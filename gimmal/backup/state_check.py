"""Checks the state of a partition while a backup writes it, so that a backup fails now and not at its restore.

One partition can hold most of the data, and the destination can be a pipe. So the check sees each chunk once, and keeps
only counts. A state announces its keys and queue shards, the members of each collection, and the items of each shard
(`gimmal.store.snapshot`). The check compares these numbers with what arrives.
"""

from dataclasses import dataclass, field

from gimmal.store import snapshot
from gimmal.store.collection import kind_in
from gimmal.store.queues import snapshot as queue_snapshot
from gimmal.store.queues.shard_keys import queue_of
from gimmal.wire.messages import Wire


@dataclass(slots=True)
class Counts:
    """The keys, the names of the queues and the messages in a part of a backup."""

    keys: int = 0
    queues: set[bytes] = field(default_factory=set)
    messages: int = 0


class StateCheck:
    """Checks that chunks add up to one complete state. `counts` has what they contain."""

    def __init__(self) -> None:
        self.counts = Counts()
        self._position = 0  # of the next item
        self._announced: tuple[int, int] | None = None  # keys and queue shards; None before the first item
        self._shards = 0  # those that have ended
        self._shard_position: int | None = None  # of the first item of the shard that has not ended
        self._missing_members = 0  # of the last collection
        self._missing_collections = 0  # the record of a key says if it has one

    def take(self, chunk: Wire) -> None:
        """Check the next chunk. Raises ValueError or TypeError if it is malformed, or does not continue the state."""
        position, items = chunk
        if position != self._position:
            raise ValueError(f"a chunk begins at item {position}, and the one before it ends at {self._position}")
        for kind, *fields in items:
            if (kind == snapshot.HEAD) != (self._position == 0):
                raise ValueError("the head is not the first item")
            if (kind == snapshot.MEMBER) != (self._missing_members > 0):
                raise ValueError("a collection does not have the members that it has announced")
            self._take_item(kind, fields)
            self._position += 1

    def _take_item(self, kind: int, fields: Wire) -> None:
        match kind:
            case snapshot.HEAD:
                _removals, _deleted_last, keys, _sessions, shards = fields
                self._announced = keys, shards
            case snapshot.RECORD | snapshot.CACHE_RECORD:
                _key, record, _expires_at_ms = fields
                self.counts.keys += 1
                self._missing_collections += 1 if kind_in(record) else 0
            case snapshot.COLLECTION:
                _key, _kind, self._missing_members, _checksum = fields
                self._missing_collections -= 1
            case snapshot.PACKED:
                self._missing_collections -= 1
            case snapshot.MEMBER:
                self._missing_members -= 1
            case queue_snapshot.SHARD:
                if self._shard_position is not None:
                    raise ValueError("a queue shard begins within another one")
                key, _settings, _base, _last = fields
                self.counts.queues.add(queue_of(key))
                self._shard_position = self._position
            case queue_snapshot.MESSAGE:
                self.counts.messages += 1
            case queue_snapshot.END:
                (item_count,) = fields
                if self._shard_position != self._position + 1 - item_count:
                    raise ValueError("a queue shard does not have the items that it has announced")
                self._shard_position = None
                self._shards += 1

    def finish(self) -> None:
        """Raise ValueError if the chunks so far are not the whole state."""
        if self._missing_members or self._shard_position is not None:
            raise ValueError("it ends within a collection or a queue shard")
        if self._missing_collections:
            raise ValueError("it does not have one collection for each key that announces one")
        found = self.counts.keys, self._shards
        if found != self._announced:
            raise ValueError(f"it has announced {self._announced} keys and queue shards, and has {found}")
