"""The client-side read cache behind `get(key, max_age=...)`, which answers repeated reads without a round trip.

A read gets a `CacheEntry` when it starts, and fills it with its reply. A write of this client removes the entries of
its keys when it starts, so the reply to an earlier read fills an entry outside the cache. While a write has no reply,
reads of its keys get no entry: they could overtake it.

The entries are in two generations. When the young one is full, the old one is dropped. Unlike in an LRU list, a hit
therefore does not modify the cache, and any thread may call `find` and `store`. Times are monotonic seconds.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

from gimmal.client.core.calls import Call
from gimmal.client.core.write_sessions import WriteSessions
from gimmal.store import keys as kv
from gimmal.types import Command, PlacedCommand
from gimmal.wire.commands import COMMANDS, keys_of

GENERATION_BYTES = 16 * 1024 * 1024

_ENTRY_BYTES: Final = 256


class CacheEntry:
    """`state` is (time before the request, record or None). It is one field, so that threads see both or neither."""

    __slots__ = ("state",)

    def __init__(self) -> None:
        self.state: tuple[float, bytes | None] = -math.inf, None


class CachedRead(Call[Any]):
    """A GET whose result is the record, for the cache. `entry` is None if the record must not be stored."""

    __slots__ = ("entry",)

    def __init__(self, part: PlacedCommand) -> None:
        super().__init__((part,), list)
        self.entry: CacheEntry | None = None


class ReadCache:
    """The cache of one client. It sees no call until `is_used` is set."""

    def __init__(self, call_by_number: Mapping[int, Call[Any]], write_sessions: WriteSessions) -> None:
        self.is_used = False
        self._call_by_number = call_by_number
        self._write_sessions = write_sessions
        self._young: dict[bytes, CacheEntry] = {}
        self._old: dict[bytes, CacheEntry] = {}
        self._young_bytes = 0  # removals do not reduce it

    def find(self, key: bytes, since: float) -> CacheEntry | None:
        """Return the entry of a key, if its record was requested after `since`."""
        for entry in (self._young.get(key), self._old.get(key)):
            if entry is not None and entry.state[0] > since:
                return entry
        return None

    def store(self, read: CachedRead, asked_at: float, record: bytes | None) -> None:
        """Store the reply to a read, unless a later read was faster, or concurrent reads have filled the cache."""
        entry = read.entry
        if entry is not None and entry.state[0] < asked_at and self._young_bytes <= GENERATION_BYTES:
            self._young_bytes += max(0, len(record or b"") - len(entry.state[1] or b""))
            entry.state = asked_at, record

    def on_start(self, call: Call[Any]) -> None:
        """Process a call that is about to be sent."""
        if isinstance(call, CachedRead):
            partition, command = call.parts[0]
            call.entry = None if self._is_being_written(partition, command[1]) else self._entry_of(command[1])
        elif call.is_write:
            prefixes: dict[bytes, None] = {}
            for _, command in call.parts:
                for key in keys_of(command):
                    self._young.pop(key, None)
                    self._old.pop(key, None)
                prefix = _prefix_of(command)
                if prefix is not None:
                    prefixes[prefix] = None
            for prefix in prefixes:
                self.drop_prefix(prefix)

    def drop_prefix(self, prefix: bytes) -> None:
        """Drop the keys that start with a prefix. Any thread may call this."""
        for entries in (self._young, self._old):
            for key in list(entries):
                if key.startswith(prefix):
                    entries.pop(key, None)

    def _entry_of(self, key: bytes) -> CacheEntry:
        """Return the entry that all reads of a key share. With one for each, overlapping reads would never fill it."""
        if self._young_bytes > GENERATION_BYTES:
            self._old, self._young, self._young_bytes = self._young, {}, 0
        entry = self._young.get(key)
        if entry is None:
            entry = self._young[key] = CacheEntry()
            self._young_bytes += _ENTRY_BYTES + len(key)
        return entry

    def _is_being_written(self, partition: int, key: bytes) -> bool:
        session = self._write_sessions.by_partition.get(partition)
        if session is None:
            return False
        for number in session.numbers + session.waiting:
            call = self._call_by_number.get(number)
            if call is not None and _may_change(call.parts[number - call.first][1], key):
                return True
        return False


def _prefix_of(command: Command) -> bytes | None:
    """Return the prefix of the keys that a write may change without naming them, or None."""
    spec = COMMANDS[command[0]]
    return spec.prefix(command) if spec.part is kv.PART else None


def _may_change(command: Command, key: bytes) -> bool:
    prefix = _prefix_of(command)
    return key in keys_of(command) if prefix is None else key.startswith(prefix)
