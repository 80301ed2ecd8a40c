"""The commands of a partition: codes, arguments and results, and the checks of what clients send.

A command is a tuple `(code, *arguments)`. The comment of each code gives its arguments and its result. Keys and values
are bytes; times are integer milliseconds; `if_version` is a version or None. A record is the version of the value (8
bytes, big-endian) followed by the value.

Commands from `FIRST_WRITE` on change the state and are logged. Those from `FIRST_OWN` on are only created by leaders,
on timers for example. They name the version that the leader saw, and do nothing if it has changed. Queue commands are
in `gimmal.wire.queue_commands`.
"""

from collections.abc import Callable
from typing import Final

from gimmal.types import Command
from gimmal.wire import limits, queue_commands

GET: Final = 1  # key -> record | None
GET_MANY: Final = 2  # keys -> (record | None, ...)
EXISTS: Final = 3  # key -> bool
TTL: Final = 4  # key -> milliseconds left | -1: does not expire | -2: no such key
SCAN: Final = 5  # prefix, position, removals -> pages of keys (see `PAGED`)
PUBLISH: Final = 11  # channel, payloads -> number of receivers; changes no state and is not logged
COUNT: Final = 13  # prefix, position, removals -> pages with the number of keys (see `PAGED`)
READ_STATE: Final = 14  # reader, index -> chunk `index` of the partition's state (`gimmal.node.data.scans`)
SET: Final = 16  # key, value, ttl_ms (0: none), flags, if_version -> bool: whether it was set; or the version (VERSION)
SET_MANY: Final = 17  # (key, value, key, value, ...), ttl_ms -> number of keys
DELETE: Final = 18  # key, if_version -> bool: whether it was deleted
DELETE_MANY: Final = 19  # keys -> number of deleted keys
SET_TTL: Final = 20  # key, ttl_ms, if_version -> bool: whether it was set
PERSIST: Final = 21  # key -> bool: whether it had an expiry time
INCR: Final = 22  # key, amount, ttl_ms (of a new key; 0: none), flags (XX) -> the new integer | None: no such key
DELETE_PREFIX: Final = 23  # prefix, position, removals -> (next position | -1: end, removals, number of deleted keys)
LOAD: Final = 24  # (key, record, expiry time in Unix ms (0: none), ...) -> number of keys; those that exist are kept
SKIP_NUMBERS: Final = 25  # number -> bool; later versions, message numbers and tokens are higher than it
OPEN_SESSION: Final = 32  # -> id of the write session: 62 random bits, which the leader adds as an argument
EXPIRE: Final = 64  # key, version -> bool
EVICT: Final = 65  # key, version -> bool
NOOP: Final = 66  # the first entry of each epoch
CLOSE_SESSION: Final = 67  # session, highest operation number -> bool
DELETE_FOUND: Final = 80  # keys, position, removals -> as DELETE_PREFIX, which the leader logs in this form

FIRST_WRITE: Final = SET
"""Lower codes only read."""

FIRST_OWN: Final = EXPIRE
"""Clients may send lower codes only."""

PAGED: Final = frozenset([SCAN, COUNT])
"""Reads of all keys with a prefix, in the partition of the operation and in others that the node leads.

The result is `(finished, pages)`. `finished` has the numbers of partitions without further keys. A page is `(partition,
next position | -1: end, removals, keys or their number)`. A read starts with position 0 and removals 0, and continues
with those of the last page. They apply to the partition of the operation; the others, with higher numbers, start at 0.
"""

STALE_READS: Final = frozenset([GET, GET_MANY, EXISTS, TTL]) | PAGED | queue_commands.FOR_READING
"""Reads that any replica answers under leader epoch 0, with the state that it has."""

ONE_KEY: Final = frozenset(
    [GET, EXISTS, TTL, SET, DELETE, SET_TTL, PERSIST, INCR, EXPIRE, EVICT, PUBLISH]
) | queue_commands.CODES - {queue_commands.LIST_QUEUES}
"""Commands whose first argument is their only key."""

NX: Final = 1  # flag of SET: only if the key does not exist
XX: Final = 2  # flag of SET and INCR: only if the key exists
KEEP_TTL: Final = 4  # flag of SET: keep the expiry time
VERSION: Final = 8  # flag of SET: the result is the new version instead of True

NAMES: Final = {
    GET: "get",
    GET_MANY: "get_many",
    EXISTS: "exists",
    TTL: "ttl",
    SCAN: "scan",
    COUNT: "count",
    READ_STATE: "read state",
    PUBLISH: "publish",
    SET: "set",
    SET_MANY: "set_many",
    DELETE: "delete",
    DELETE_MANY: "delete_many",
    SET_TTL: "expire",
    PERSIST: "persist",
    INCR: "incr",
    DELETE_PREFIX: "delete_prefix",
    LOAD: "load",
    SKIP_NUMBERS: "skip numbers",
    OPEN_SESSION: "open session",
    EXPIRE: "expire (timer)",
    EVICT: "evict (timer)",
    NOOP: "no-op",
    CLOSE_SESSION: "close session (timer)",
    DELETE_FOUND: "delete_prefix (leader)",
    **queue_commands.NAMES,
}


def keys_of(command: Command) -> tuple[bytes, ...]:
    """Return the keys of a command; empty for commands with a prefix, and for those without a key."""
    code = command[0]
    if code in (GET_MANY, DELETE_MANY, DELETE_FOUND):
        keys: tuple[bytes, ...] = command[1]
        return keys
    if code == SET_MANY:
        pairs: tuple[bytes, ...] = command[1]
        return pairs[::2]
    if code == LOAD:
        rows: tuple[bytes, ...] = command[1]
        return rows[::3]
    return () if code in _KEYLESS else (command[1],)


_KEYLESS: Final = frozenset(
    [
        *(SCAN, COUNT, READ_STATE, DELETE_PREFIX, SKIP_NUMBERS, OPEN_SESSION, NOOP, CLOSE_SESSION),
        queue_commands.LIST_QUEUES,
    ]
)


ENTRY_BYTES: Final = 320
"""Approximate memory of a log entry besides its keys and values."""


def size_of(command: Command) -> int:
    """Return the approximate size of a command in a log in bytes."""
    code = command[0]
    if code == SET:
        return ENTRY_BYTES + len(command[1]) + len(command[2])
    if code in (SET_MANY, DELETE_MANY, DELETE_FOUND):
        return ENTRY_BYTES + sum(map(len, command[1])) + 64 * len(command[1])
    if code == LOAD:
        rows = command[1]
        return ENTRY_BYTES + sum(map(len, rows[::3])) + sum(map(len, rows[1::3])) + 64 * len(rows)
    return ENTRY_BYTES + queue_commands.extra_bytes(command) if code in queue_commands.CODES else ENTRY_BYTES


_KEY_BYTES_MAX: Final = limits.KEY_BYTES_MAX  # used for every operation: a global name is faster than an attribute
_VALUE_BYTES_MAX: Final = limits.VALUE_BYTES_MAX
_TTL_MS_MAX: Final = limits.TTL_MS_MAX
_FLAGS: Final = NX | XX | KEEP_TTL | VERSION
_VERSION_BYTES: Final = 8


def _key(key: object) -> bool:
    return type(key) is bytes and 0 < len(key) <= limits.KEY_BYTES_MAX


def _value(value: object) -> bool:
    return type(value) is bytes and 0 < len(value) <= limits.VALUE_BYTES_MAX


def _between(number: object, low: int, high: int) -> bool:
    return type(number) is int and low <= number <= high


def _one_key(command: Command) -> bool:
    _, key = command
    return type(key) is bytes and 0 < len(key) <= _KEY_BYTES_MAX


def _many_keys(command: Command) -> bool:
    _, keys = command
    return type(keys) is tuple and 0 < len(keys) <= limits.OPERATIONS_MAX and all(map(_key, keys))


def _with_a_prefix(command: Command) -> bool:
    _, prefix, position, removals = command
    return (
        type(prefix) is bytes
        and len(prefix) <= limits.KEY_BYTES_MAX
        and _between(position, 0, limits.INTEGER_MAX)
        and _between(removals, 0, limits.INTEGER_MAX)
    )


def _set(command: Command) -> bool:
    _, key, value, ttl_ms, flags, if_version = command
    return (
        type(key) is type(value) is bytes
        and 0 < len(key) <= _KEY_BYTES_MAX
        and 0 < len(value) <= _VALUE_BYTES_MAX
        and type(ttl_ms) is type(flags) is int
        and 0 <= ttl_ms <= _TTL_MS_MAX
        and 0 <= flags <= _FLAGS
        and (if_version is None or _is_condition(if_version))
    )


def _is_condition(if_version: object) -> bool:
    return if_version is None or _between(if_version, 0, limits.INTEGER_MAX)


def _delete(command: Command) -> bool:
    _, key, if_version = command
    return _key(key) and _is_condition(if_version)


def _set_many(command: Command) -> bool:
    _, pairs, ttl_ms = command
    return (
        type(pairs) is tuple
        and 0 < len(pairs) <= 2 * limits.OPERATIONS_MAX
        and len(pairs) % 2 == 0
        and all(map(_key, pairs[::2]))
        and all(map(_value, pairs[1::2]))
        and sum(map(len, pairs)) <= limits.SET_MANY_BYTES_MAX
        and _between(ttl_ms, 0, limits.TTL_MS_MAX)
    )


def _read_state(command: Command) -> bool:
    _, reader, index = command
    return _between(reader, 1, limits.INTEGER_MAX) and _between(index, 0, limits.INTEGER_MAX)


def _load(command: Command) -> bool:
    _, rows = command
    return (
        type(rows) is tuple
        and 0 < len(rows) <= 3 * limits.LOAD_MAX
        and len(rows) % 3 == 0
        and all(map(_key, rows[::3]))
        and all(map(_record, rows[1::3]))
        and all(_between(at_ms, 0, limits.INTEGER_MAX) for at_ms in rows[2::3])
        and sum(map(len, rows[1::3])) <= limits.SET_MANY_BYTES_MAX
    )


def _record(record: object) -> bool:
    return type(record) is bytes and _VERSION_BYTES < len(record) <= _VERSION_BYTES + limits.VALUE_BYTES_MAX


def _skip_numbers(command: Command) -> bool:
    _, number = command
    return _between(number, 0, limits.SKIPPED_NUMBER_MAX)


def _publish(command: Command) -> bool:
    _, channel, payloads = command
    return (
        type(channel) is bytes
        and 0 < len(channel) <= limits.CHANNEL_BYTES_MAX
        and type(payloads) is tuple
        and 0 < len(payloads) <= limits.PUBLISH_MAX
        and all(map(_value, payloads))
    )


def _set_ttl(command: Command) -> bool:
    _, key, ttl_ms, if_version = command
    return _key(key) and _between(ttl_ms, 1, limits.TTL_MS_MAX) and _is_condition(if_version)


def _incr(command: Command) -> bool:
    _, key, amount, ttl_ms, flags = command
    return (
        _key(key)
        and _between(amount, limits.INTEGER_MIN, limits.INTEGER_MAX)
        and _between(ttl_ms, 0, limits.TTL_MS_MAX)
        and type(flags) is int
        and flags in (0, XX)
    )


def _alone(command: Command) -> bool:
    return type(command) is tuple and len(command) == 1  # bytes have a first item, too


def _opening(command: Command) -> bool:
    _, session = command
    return type(command) is tuple and _between(session, 1, limits.INTEGER_MAX)


def _about_a_version(command: Command) -> bool:
    _, key, version = command
    return _key(key) and _between(version, 0, limits.INTEGER_MAX)


def _found(command: Command) -> bool:
    _, keys, position, removals = command
    return (
        type(keys) is tuple
        and len(keys) <= limits.SCAN_EXAMINED_MAX
        and all(map(_key, keys))
        and _between(position, -1, limits.INTEGER_MAX)
        and _between(removals, 0, limits.INTEGER_MAX)
    )


def _about_a_session(command: Command) -> bool:
    _, session, number = command
    return (
        type(command) is tuple and _between(session, 1, limits.INTEGER_MAX) and _between(number, 0, limits.INTEGER_MAX)
    )


IS_WELL_FORMED: Final[dict[int, Callable[[Command], bool]]] = {
    GET: _one_key,
    GET_MANY: _many_keys,
    EXISTS: _one_key,
    TTL: _one_key,
    SCAN: _with_a_prefix,
    COUNT: _with_a_prefix,
    READ_STATE: _read_state,
    PUBLISH: _publish,
    SET: _set,
    SET_MANY: _set_many,
    DELETE: _delete,
    DELETE_MANY: _many_keys,
    SET_TTL: _set_ttl,
    PERSIST: _one_key,
    INCR: _incr,
    DELETE_PREFIX: _with_a_prefix,
    LOAD: _load,
    SKIP_NUMBERS: _skip_numbers,
    OPEN_SESSION: _alone,
    **queue_commands.IS_WELL_FORMED,
}
"""For each code that a client may send: the check of its arguments. It may raise TypeError or ValueError."""

MAY_BE_LOGGED: Final = {
    **{code: check for code, check in IS_WELL_FORMED.items() if code >= FIRST_WRITE and code != DELETE_PREFIX},
    OPEN_SESSION: _opening,
    EXPIRE: _about_a_version,
    EVICT: _about_a_version,
    NOOP: _alone,
    CLOSE_SESSION: _about_a_session,
    DELETE_FOUND: _found,
    **queue_commands.OWN_ARE_WELL_FORMED,
}
"""The same for each code that a log may have."""
