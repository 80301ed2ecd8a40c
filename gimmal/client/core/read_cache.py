"""The client-side read cache behind `get(key, max_age=...)`, which answers repeated reads without a round trip.

A read gets a `CacheEntry` when it starts, and stores its reply in that entry. When this client starts a write, it
removes the entries of the written keys from the cache. An earlier read may still return the old value afterwards. That
does no harm, because the value is stored in the removed entry. While a write is unanswered, reads of its keys are not
cached, because they could overtake the write and return the old value.

The cache has a young and an old generation. When the young generation is full, it replaces the old generation. Unlike
in an LRU list, a hit does not modify the cache, so any thread may call `find` and `store`. Times are monotonic seconds.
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

_ENTRY_OVERHEAD_BYTES: Final = 256


class CacheEntry:
    """The cached value of one key.

    `state` is (time at which the read was started, record or None if the key is missing). Both are in one tuple, so
    that another thread never sees a new time with an old record.
    """

    __slots__ = ("state",)

    def __init__(self) -> None:
        self.state: tuple[float, bytes | None] = -math.inf, None


class CachedRead(Call[Any]):
    """A GET that returns the undecoded record, so that it can be cached. `entry` is None if it must not be cached."""

    __slots__ = ("entry",)

    def __init__(self, part: PlacedCommand) -> None:
        super().__init__((part,), list)
        self.entry: CacheEntry | None = None


class ReadCache:
    """The read cache of one client.

    To save time in clients that never use the cache, the core calls `on_start` only after `is_used` has been set.
    """

    def __init__(self, call_by_number: Mapping[int, Call[Any]], write_sessions: WriteSessions) -> None:
        self.is_used = False
        self._call_by_number = call_by_number
        self._write_sessions = write_sessions
        self._young_generation: dict[bytes, CacheEntry] = {}
        self._old_generation: dict[bytes, CacheEntry] = {}
        self._young_generation_bytes = 0  # not reduced when entries are removed

    def find(self, key: bytes, since: float) -> CacheEntry | None:
        """Return the cache entry of a key if its value was requested after the time `since`; otherwise None."""
        for entry in (self._young_generation.get(key), self._old_generation.get(key)):
            if entry is not None and entry.state[0] > since:
                return entry
        return None

    def store(self, read: CachedRead, asked_at: float, record: bytes | None) -> None:
        """Store the reply to a read in its cache entry, unless the entry has a newer value or the cache is full."""
        entry = read.entry
        if entry is not None and entry.state[0] < asked_at and self._young_generation_bytes <= GENERATION_BYTES:
            self._young_generation_bytes += max(0, len(record or b"") - len(entry.state[1] or b""))
            entry.state = asked_at, record

    def on_start(self, call: Call[Any]) -> None:
        """Give a starting `CachedRead` its cache entry, or invalidate the keys that a starting write changes."""
        if isinstance(call, CachedRead):
            partition, command = call.parts[0]
            key = command[1]
            call.entry = None if self._has_pending_write(partition, key) else self._get_or_create_entry(key)
        elif call.is_write:
            prefixes: dict[bytes, None] = {}
            for _, command in call.parts:
                for key in keys_of(command):
                    self._young_generation.pop(key, None)
                    self._old_generation.pop(key, None)
                prefix = _affected_prefix(command)
                if prefix is not None:
                    prefixes[prefix] = None
            for prefix in prefixes:
                self.drop_prefix(prefix)

    def drop_prefix(self, prefix: bytes) -> None:
        """Drop the keys that start with a prefix. Any thread may call this."""
        for entries in (self._young_generation, self._old_generation):
            for key in list(entries):
                if key.startswith(prefix):
                    entries.pop(key, None)

    def _get_or_create_entry(self, key: bytes) -> CacheEntry:
        """Return the entry of a key in the newer of the cache's two generations, and create the entry if necessary.

        Concurrent reads of a key share this entry. Otherwise each read would replace the entry of the previous read
        before its reply arrives, and a key that is read constantly would never be cached.
        """
        if self._young_generation_bytes > GENERATION_BYTES:
            self._old_generation, self._young_generation, self._young_generation_bytes = self._young_generation, {}, 0
        entry = self._young_generation.get(key)
        if entry is None:
            entry = self._young_generation[key] = CacheEntry()
            self._young_generation_bytes += _ENTRY_OVERHEAD_BYTES + len(key)
        return entry

    def _has_pending_write(self, partition: int, key: bytes) -> bool:
        session = self._write_sessions.by_partition.get(partition)
        if session is None:
            return False
        for number in session.numbers + session.waiting:
            call = self._call_by_number.get(number)
            if call is not None and _may_change_key(call.parts[number - call.first][1], key):
                return True
        return False


def _affected_prefix(command: Command) -> bytes | None:
    """Return the key prefix of a write that changes all keys with that prefix; None for other commands."""
    spec = COMMANDS[command[0]]
    return spec.prefix(command) if spec.part is kv.PART else None


def _may_change_key(command: Command, key: bytes) -> bool:
    prefix = _affected_prefix(command)
    return key in keys_of(command) if prefix is None else key.startswith(prefix)
