"""The commands that mark keys as cache, which a node may evict when its memory is full. All other data is kept.

The mark behaves like an expiry time: a plain SET replaces the key and removes the mark, and a write that changes a
counter or a collection leaves it. It is replicated state, so each replica knows what may be lost.
`docs/internals/decisions-data.md#cache-and-eviction` has the reasons, and `gimmal.node.data.eviction` chooses the keys
to evict.
"""

from typing import Any, Final

from gimmal.store import lists, members
from gimmal.store.footprint import CACHE_OVERHEAD_BYTES
from gimmal.store.key_state import Keys
from gimmal.store.keys import EVICT, INCR, LOAD, PART, SET, SET_MANY
from gimmal.store.missing_ttl import TTL_VARIANTS
from gimmal.types import Command
from gimmal.wire.commands import COMMANDS, KEY, Added, Write, also_need, as_step, keys_of, may_be_large, since
from gimmal.wire.permissions import READ, WRITE
from gimmal.wire.schema import NATURAL


def _apply_as(code: int, keys: Keys, seq: int, now_ms: int, command: Command) -> Any:
    """Apply the command `code`, which has the same arguments."""
    write = COMMANDS[code].write
    assert write is not None, "the command is logged"
    return write(keys, seq, now_ms, command)


def _variant_of(plain_code: int, code: int, handler: Write) -> int:
    """Add the row of a write that has the arguments of a plain one, and marks its keys."""
    plain = COMMANDS[plain_code]

    def growth(keys: Keys, command: Command) -> Added:
        assert plain.growth is not None, "the write adds data"
        entries, size_bytes = plain.growth(keys, command)
        return entries, size_bytes + CACHE_OVERHEAD_BYTES * len(keys_of(command))

    PART.write(
        code,
        f"{plain.name} (cache)",
        handler,
        *plain.shapes,
        permission=plain.permissions,
        growth=growth,
        rule=plain.rule,
        check=plain.accepts,
        size=plain.size,
    )
    since(plain.level, code)
    COMMANDS[code].later = plain.later
    return code


def _set_cache(keys: Keys, seq: int, now_ms: int, command: Command) -> object:
    """Return the result of SET. A key is marked only if it was set."""
    _, key, _value, _ttl_ms, _flags, _if_version = command
    result = _apply_as(SET, keys, seq, now_ms, command)
    if result is not False:
        keys.mark_as_cache(key)
    return result


SET_CACHE: Final = _variant_of(SET, 27, _set_cache)


def _set_many_cache(keys: Keys, seq: int, now_ms: int, command: Command) -> int:
    """Return the number of keys."""
    _, pairs, _ttl_ms = command
    count: int = _apply_as(SET_MANY, keys, seq, now_ms, command)
    for key in pairs[::2]:
        keys.mark_as_cache(key)
    return count


SET_MANY_CACHE: Final = _variant_of(SET_MANY, 28, _set_many_cache)
may_be_large(SET_MANY_CACHE, since=COMMANDS[SET_MANY].large_level)


def _marking(plain_code: int) -> Write:
    """Return a handler that applies a plain write, and marks the keys that it has created or given a new version."""

    def write(keys: Keys, seq: int, now_ms: int, command: Command) -> object:
        before = {key: keys.records.get(key) for key in keys_of(command) if not keys.has_expired(key, now_ms)}
        result = _apply_as(plain_code, keys, seq, now_ms, command)
        for key in keys_of(command):
            if key in keys.records and not keys.has_expired(key, now_ms) and keys.records[key] != before.get(key):
                keys.mark_as_cache(key)
        return result

    return write


CACHE_VARIANTS: Final = {SET: SET_CACHE, SET_MANY: SET_MANY_CACHE} | {
    plain_code: _variant_of(plain_code, code, _marking(plain_code))
    for code, plain_code in (
        (33, INCR),
        (34, LOAD),
        (35, members.PUT_MEMBERS),
        (36, members.INCR_MEMBER),
        (37, members.LOAD_COLLECTION),
        (38, lists.PUSH),
        (39, lists.MOVE),
        (214, TTL_VARIANTS[INCR]),
        (215, TTL_VARIANTS[members.PUT_MEMBERS]),
        (216, TTL_VARIANTS[members.INCR_MEMBER]),
        (217, TTL_VARIANTS[lists.PUSH]),
    )
}
"""The code of the variant of each write that creates keys. With it, a key is cache from its first moment on."""


def as_cache(command: Command) -> Command:
    """Return the variant of a command that marks its keys as cache, or the command itself if it has none."""
    code, *arguments = command
    return CACHE_VARIANTS.get(code, code), *arguments


def with_variants(*plain_codes: int) -> frozenset[int]:
    """Return these codes, and those of their variants for cache."""
    return frozenset([*plain_codes, *(CACHE_VARIANTS.get(code, code) for code in plain_codes)])


def _mark_as_cache(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    """Return whether the key exists. It may be of any kind."""
    _, key = command
    if keys.live(key, now_ms) is None:
        return False
    if key not in keys.cache:
        keys.mark_as_cache(key)
        keys.on_amended(key)
    return True


def _mark_growth(keys: Keys, command: Command) -> Added:
    _, key = command
    return 0, CACHE_OVERHEAD_BYTES if key in keys.records and key not in keys.cache else 0


MARK_AS_CACHE: Final = PART.write(29, "mark_as_cache", _mark_as_cache, KEY, permission=WRITE, growth=_mark_growth)

MARKING: Final = frozenset([*CACHE_VARIANTS.values(), MARK_AS_CACHE])


def _is_cache(keys: Keys, now_ms: int, command: Command) -> bool:
    _, key = command
    return key in keys.cache


IS_CACHE: Final = PART.read(30, "is_cache", _is_cache, KEY, permission=READ)


def _evict_cache(keys: Keys, seq: int, now_ms: int, command: Command) -> bool:
    """Return whether the key was removed. It is not if kept data has taken its name since the leader saw it."""
    _, key, _version = command
    return key in keys.cache and bool(_apply_as(EVICT, keys, seq, now_ms, command))


EVICT_CACHE: Final = PART.internal(74, "evict cache (timer)", _evict_cache, KEY, NATURAL)

KEPT_PERCENT: Final = PART.on_leader(175, "kept percent", KEY, permission=READ)
"""Returns how much of its closest limit the kept data takes on the leader of a key, or on a nearly full follower."""

as_step(MARK_AS_CACHE, *(code for plain, code in CACHE_VARIANTS.items() if COMMANDS[plain].is_step))
also_need(READ, *(code for plain, code in CACHE_VARIANTS.items() if COMMANDS[plain].second_permission))
