"""The commands on ephemeral keys, which exist for as long as a client keeps renewing them.

Such a key is an ordinary one with an expiry time, and has an *owner*: random bytes that its holder has chosen. Only the
owner renews or deletes it, so a holder that was replaced cannot harm its successor. The owner goes with the expiry
time, and with a SET that gives a new one.

`Keys.owners` is sorted, so a listing takes no time for other keys. A backup has no owners: a restored key runs out.
"""

from typing import Final

from gimmal.store.footprint import owner_bytes
from gimmal.store.key_state import Keys
from gimmal.store.keys import NX, PART, SET, set_command
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS, KEY, PREFIX, VALUE, Added, Ttl, since
from gimmal.wire.permissions import READ, WRITE
from gimmal.wire.schema import BOOL, NATURAL, Bytes, Many

OWNER_BYTES: Final = 8
OWNER: Final = Bytes(OWNER_BYTES, OWNER_BYTES)

RENEWED_MAX: Final = 256
"""The keys of one renewal. It is as much work as a step of background work."""

_LISTED_MAX: Final = 1_000
_LEASE_MS: Final = Ttl(1, limits.TTL_MS_MAX)


def _as_set(command: Command) -> Command:
    _, key, value, ttl_ms, _, only_if_absent = command
    return set_command(key, value, ttl_ms=ttl_ms, flags=NX if only_if_absent else 0)


def _set(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    """Return whether the key was set."""
    _, key, _value, _ttl_ms, owner, _only_if_absent = command
    write = COMMANDS[SET].write
    assert write is not None, "SET is logged"
    if not write(keys, seq, now_ms, _as_set(command)):
        return False
    keys.set_owner(key, owner)
    return True


def _set_growth(keys: Keys, command: Command) -> Added:
    growth = COMMANDS[SET].growth
    assert growth is not None, "SET adds data"
    entries, size_bytes = growth(keys, _as_set(command))
    return entries, size_bytes + owner_bytes(command[1])


SET_EPHEMERAL: Final = PART.write(
    237, "ephemeral", _set, KEY, VALUE, _LEASE_MS, OWNER, BOOL, permission=WRITE, growth=_set_growth
)


def _renew(keys: Keys, seq: int, now_ms: int, command: Command) -> tuple[int, ...]:
    """Extend the keys that still have their owners. Return the indexes of those that do not exist."""
    pairs: tuple[bytes, ...]
    _, pairs, ttl_ms = command
    absent = []
    for index in range(len(pairs) // 2):
        key = pairs[2 * index]
        if keys.live(key, now_ms) is None:
            absent.append(index)
        elif keys.owners.get(key) == pairs[2 * index + 1]:
            keys.set_expiry(key, now_ms + ttl_ms)
            keys.on_amended(key)
    return tuple(absent)


RENEW_EPHEMERAL: Final = PART.write(
    254, "renew ephemeral", _renew, Many(KEY, OWNER, high=RENEWED_MAX), _LEASE_MS, permission=WRITE, growth=None
)


def _delete(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    """Return whether the key had this owner, and was deleted."""
    _, key, owner = command
    if keys.live(key, now_ms) is None or keys.owners.get(key) != owner:
        return False
    keys.remove(key)
    return True


DELETE_EPHEMERAL: Final = PART.write(253, "delete ephemeral", _delete, KEY, OWNER, permission=WRITE, growth=None)


def _list(keys: Keys, now_ms: int, command: Command) -> tuple[int, bytes, tuple[bytes, ...]]:
    """Return a page as SCAN does, in the order of the keys. Its token is the last key. Keys may have expired."""
    _, prefix, _position, after = command
    highest = prefix.ljust(limits.KEY_BYTES_MAX, b"\xff")
    found = keys.owners.keys_within(max(prefix, after + b"\0"), highest, _LISTED_MAX, is_reverse=False)
    return (0, found[-1], tuple(found)) if len(found) == _LISTED_MAX else (-1, b"", tuple(found))


def _list_steps(keys: Keys, command: Command) -> int:
    return 1  # it examines only what it returns, and the leader charges that


LIST_EPHEMERAL: Final[int] = PART.scan(
    239, "ephemerals", _list, PREFIX, NATURAL, Bytes(0, limits.KEY_BYTES_MAX), permission=READ, steps=_list_steps
)

since(8, SET_EPHEMERAL, RENEW_EPHEMERAL, DELETE_EPHEMERAL, LIST_EPHEMERAL)
