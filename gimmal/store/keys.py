"""The keys of one partition, and the handlers of key commands.

A record is one bytes object: 8 bytes of version, big-endian, and the value as the client sent it. The version is the
sequence number of the log entry that wrote the value. Decision 0002 has the reasons.

Expiry times are Unix milliseconds. For a write, a key has expired if its time is not after the timestamp of the log
entry, so all replicas agree. Reads ignore expiry times: the leader removes expired keys (EXPIRE) before it reads.

Handlers are `write(keys, seq, now_ms, command) -> result` in `WRITES` and `read(keys, now_ms, command) -> result` in
`READS`. A result is a plain value, or a `Refused`, which leaves the state unchanged.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

from gimmal.store.footprint import EXPIRY_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, Footprint
from gimmal.types import Command
from gimmal.wire import commands, limits
from gimmal.wire.codec import integer_of, pack_integer
from gimmal.wire.messages import Refusal

VERSION_BYTES: Final = 8
_NEVER_MS: Final = 1 << 62


class Refused(NamedTuple):
    """The result of a command that was refused. `text` gives the reason; the client adds operation and key."""

    refusal: Refusal
    text: str


class Keys:
    """The keys of one partition.

    `records` keeps insertion order. All replicas insert in log order, so the positions of SCAN are the same on all of
    them. `removals` counts all keys ever removed: SCAN corrects its position by it.
    """

    __slots__ = ("expires_at_ms", "footprint", "records", "removals")

    def __init__(self, footprint: Footprint) -> None:
        self.records: dict[bytes, bytes] = {}
        self.expires_at_ms: dict[bytes, int] = {}
        self.removals = 0
        self.footprint = footprint

    def live(self, key: bytes, now_ms: int) -> bytes | None:
        """Return the record of a key, or None. An expired key is removed."""
        record = self.records.get(key)
        if record is not None and self.expires_at_ms.get(key, _NEVER_MS) <= now_ms:
            self.remove(key)
            return None
        return record

    def put(self, key: bytes, old: bytes | None, record: bytes) -> None:
        """Store a record in place of `old`. The key's expiry time does not change."""
        footprint = self.footprint
        self.records[key] = record
        if old is None:
            footprint.entries += 1
            footprint.size_bytes += record_bytes(key, record)
        else:
            footprint.size_bytes += len(record) - len(old)

    def remove(self, key: bytes) -> None:
        """Remove an existing key and its expiry time."""
        record = self.records.pop(key)
        self.removals += 1
        self.footprint.entries -= 1
        self.footprint.size_bytes -= record_bytes(key, record)
        self.clear_expiry(key)

    def set_expiry(self, key: bytes, at_ms: int) -> None:
        """Set the expiry time of a key, in Unix milliseconds."""
        if key not in self.expires_at_ms:
            self.footprint.size_bytes += EXPIRY_OVERHEAD_BYTES
        self.expires_at_ms[key] = at_ms

    def clear_expiry(self, key: bytes) -> bool:
        """Remove the expiry time of a key. Return False if it had none."""
        if self.expires_at_ms.pop(key, None) is None:
            return False
        self.footprint.size_bytes -= EXPIRY_OVERHEAD_BYTES
        return True

    def load(self, records: dict[bytes, bytes], expires_at_ms: dict[bytes, int], removals: int) -> None:
        """Add the keys of a snapshot to an empty state. The dicts are not copied."""
        assert not self.records, "only an empty state can load a snapshot"
        self.records, self.expires_at_ms, self.removals = records, expires_at_ms, removals
        self.footprint.entries += len(records)
        self.footprint.size_bytes += self._size_bytes()

    def discard(self) -> Iterator[None]:
        """Remove all keys and reset `removals`. The steps of the result free them (`gimmal.store.footprint`)."""
        records, expires_at_ms = self.records, self.expires_at_ms
        self.records, self.expires_at_ms, self.removals = {}, {}, 0
        return self._free(records, expires_at_ms)

    def _free(self, records: dict[bytes, bytes], expires_at_ms: dict[bytes, int]) -> Iterator[None]:
        footprint = self.footprint
        while records:
            footprint.size_bytes -= record_bytes(*records.popitem())
            footprint.entries -= 1
            yield
        while expires_at_ms:
            expires_at_ms.popitem()
            footprint.size_bytes -= EXPIRY_OVERHEAD_BYTES
            yield

    def _size_bytes(self) -> int:
        sizes = map(record_bytes, self.records.keys(), self.records.values())
        return sum(sizes) + EXPIRY_OVERHEAD_BYTES * len(self.expires_at_ms)


def record_bytes(key: bytes, record: bytes) -> int:
    """Return the memory of a key and its record in bytes, without an expiry time."""
    return len(key) + len(record) + RECORD_OVERHEAD_BYTES


def version_of(record: bytes) -> int:
    """Return the version of a record."""
    return int.from_bytes(record[:VERSION_BYTES], "big")


# -- writes -----------------------------------------------------------------------------------------------------


def _set(keys: Keys, seq: int, now_ms: int, command: Command) -> object:
    """Return whether the key was set, or its version. In one type or expression, mypyc would turn True into 1."""
    _, key, value, ttl_ms, flags, if_version = command
    old = keys.live(key, now_ms) if keys.expires_at_ms else keys.records.get(key)
    if flags & (commands.XX if old is None else commands.NX):
        return False
    if if_version is not None and not _has_version(old, if_version):
        return False
    keys.put(key, old, seq.to_bytes(VERSION_BYTES, "big") + value)
    if ttl_ms:
        keys.set_expiry(key, now_ms + ttl_ms)
    elif keys.expires_at_ms and not flags & commands.KEEP_TTL:
        keys.clear_expiry(key)
    if flags & commands.VERSION:
        return seq
    return True


def _has_version(record: bytes | None, if_version: int | None) -> bool:
    """Return whether the condition `if_version` holds. The version of a missing key is 0."""
    return if_version is None or if_version == (0 if record is None else version_of(record))


def _set_many(keys: Keys, seq: int, now_ms: int, command: Command) -> int:
    _, pairs, ttl_ms = command
    for key, value in zip(pairs[::2], pairs[1::2], strict=True):
        _set(keys, seq, now_ms, (commands.SET, key, value, ttl_ms, 0, None))
    return len(pairs) // 2


def _load(keys: Keys, seq: int, now_ms: int, command: Command) -> int | Refused:
    """Add the keys of a backup with their versions. A key that exists has been written since, and is kept."""
    rows = command[1]
    highest = max(map(version_of, rows[1::3]))
    if highest > seq:
        return Refused(Refusal.INVALID, f"a key has version {highest}, and this entry is {seq}: SKIP_NUMBERS first")
    loaded = 0
    for key, record, at_ms in zip(rows[::3], rows[1::3], rows[2::3], strict=True):
        if (not at_ms or at_ms > now_ms) and keys.live(key, now_ms) is None:
            keys.put(key, None, record)
            if at_ms:
                keys.set_expiry(key, at_ms)
            loaded += 1
    return loaded


def _delete(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    _, key, if_version = command
    record = keys.live(key, now_ms)
    if record is None or not _has_version(record, if_version):
        return False
    keys.remove(key)
    return True


def _delete_many(keys: Keys, seq: int, now_ms: int, command: Command) -> int:
    return sum(_delete(keys, seq, now_ms, (commands.DELETE, key, None)) for key in command[1])


def _delete_found(keys: Keys, seq: int, now_ms: int, command: Command) -> tuple[int, int, int]:
    _, found, position, removals = command
    return position, removals, _delete_many(keys, seq, now_ms, (commands.DELETE_MANY, found))


def _set_ttl(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    _, key, ttl_ms, if_version = command
    record = keys.live(key, now_ms)
    if record is None or not _has_version(record, if_version):
        return False
    keys.set_expiry(key, now_ms + ttl_ms)
    return True


def _persist(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    return keys.live(command[1], now_ms) is not None and keys.clear_expiry(command[1])


def _incr(keys: Keys, seq: int, now_ms: int, command: Command) -> int | Refused | None:
    _, key, amount, ttl_ms, flags = command
    old = keys.live(key, now_ms)
    if old is None and flags & commands.XX:
        return None
    before = 0 if old is None else integer_of(old[VERSION_BYTES:])
    if before is None:
        return Refused(Refusal.NOT_AN_INTEGER, "the stored value is not an integer")
    count: int = before + amount
    if not limits.INTEGER_MIN <= count <= limits.INTEGER_MAX:
        return Refused(Refusal.INTEGER_OVERFLOW, f"{before} + {amount} is outside the range of signed 64 bits")
    keys.put(key, old, seq.to_bytes(VERSION_BYTES, "big") + pack_integer(count))
    if old is None and ttl_ms:
        keys.set_expiry(key, now_ms + ttl_ms)
    return count


def _expire(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    _, key, version = command
    record = keys.records.get(key)
    if record is None or version_of(record) != version or keys.expires_at_ms.get(key, _NEVER_MS) > now_ms:
        return False
    keys.remove(key)
    return True


def _evict(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    _, key, version = command
    record = keys.records.get(key)
    if record is None or version_of(record) != version:
        return False
    keys.remove(key)
    return True


WRITES: Final[dict[int, Callable[[Keys, int, int, Command], Any]]] = {
    commands.SET: _set,
    commands.SET_MANY: _set_many,
    commands.DELETE: _delete,
    commands.DELETE_MANY: _delete_many,
    commands.SET_TTL: _set_ttl,
    commands.PERSIST: _persist,
    commands.INCR: _incr,
    commands.EXPIRE: _expire,
    commands.EVICT: _evict,
    commands.DELETE_FOUND: _delete_found,
    commands.LOAD: _load,
}

# -- reads ------------------------------------------------------------------------------------------------------


def _get(keys: Keys, now_ms: int, command: Command) -> bytes | None:
    return keys.records.get(command[1])


def _get_many(keys: Keys, now_ms: int, command: Command) -> tuple[bytes | None, ...]:
    return tuple(map(keys.records.get, command[1]))


def _exists(keys: Keys, now_ms: int, command: Command) -> bool:
    return command[1] in keys.records


def _ttl(keys: Keys, now_ms: int, command: Command) -> int:
    key = command[1]
    if key not in keys.records:
        return -2
    at_ms = keys.expires_at_ms.get(key)
    return -1 if at_ms is None else max(0, at_ms - now_ms)


def _scan(keys: Keys, now_ms: int, command: Command) -> tuple[int, int, tuple[bytes, ...]]:
    """Return one page of keys, from a position in insertion order.

    A removal moves all later keys one position towards the front, and nothing else moves keys. So the scan goes back by
    the number of removals since the last page. It misses no key that exists throughout, and may return keys twice.
    """
    _, prefix, position, removals = command
    position, page = _page(keys, position, removals, limits.SCAN_EXAMINED_MAX)
    return position, keys.removals, tuple(_matching(keys, now_ms, prefix, page))


def _count(keys: Keys, now_ms: int, command: Command) -> tuple[int, int, int]:
    """Return the number of keys in one page, which is longer than one of `_scan`."""
    _, prefix, position, removals = command
    if not prefix and not position and not keys.expires_at_ms:
        return -1, keys.removals, len(keys.records)
    position, page = _page(keys, position, removals, limits.COUNT_EXAMINED_MAX)
    return position, keys.removals, len(_matching(keys, now_ms, prefix, page))


def _page(keys: Keys, position: int, removals: int, length: int) -> tuple[int, list[bytes]]:
    """Return the position of the next page (-1: none), and the keys of this one."""
    start = min(max(0, position - max(0, keys.removals - removals)), len(keys.records))
    page = list(islice(keys.records, start, start + length))
    end = start + len(page)
    return (end if end < len(keys.records) else -1), page


def _matching(keys: Keys, now_ms: int, prefix: bytes, page: list[bytes]) -> list[bytes]:
    """Return the keys of a page that start with a prefix and have not expired."""
    if prefix:
        page = [key for key in page if key.startswith(prefix)]
    expiry = keys.expires_at_ms
    return [key for key in page if expiry.get(key, _NEVER_MS) > now_ms] if expiry else page


READS: Final[dict[int, Callable[[Keys, int, Command], Any]]] = {
    commands.GET: _get,
    commands.GET_MANY: _get_many,
    commands.EXISTS: _exists,
    commands.TTL: _ttl,
    commands.SCAN: _scan,
    commands.COUNT: _count,
}
