"""The lines of `gimmal export` and `gimmal import`: turns a key into one, and one into the writes that set its key.

A line is `{"key": "user:7", "value": {"name": "Ada"}, "expires_at": 1798761600.5}`, with the time in Unix seconds, or
without it for a key that does not expire. In its place, an import also accepts `ttl`: the seconds from now on. A key
that is marked as cache also has `"cache": true`. Keys and values have the form of `gimmal.cli.json_values`, as
everywhere in the command line.

The line of a collection has a `type`, and a list as its value: `hash` with [field, value] pairs, `set` with members,
`zset` with [member, score] pairs, or `list` with items.
"""

import json
import math
from typing import Any, Final, NamedTuple

from gimmal.cli.app import to_json
from gimmal.cli.json_values import is_pair, value_of_object
from gimmal.client.collections import reads, writes
from gimmal.client.commands import encode_key, new_ttl_to_ms
from gimmal.client.numbers import score
from gimmal.client.values import Values
from gimmal.errors import CommandError, InvalidArgument
from gimmal.store import keys as kv
from gimmal.store.cache import as_cache
from gimmal.store.collection import HASH, LIST, SET, SORTED_SET, STREAM, pack_score
from gimmal.store.lists import push_command
from gimmal.store.members import KEY_EXISTS, pairs_fit, put_members_command
from gimmal.types import Command
from gimmal.wire import limits
from gimmal.wire.commands import is_request

VALUES: Final = Values()
EXPECTED: Final = 'expected {"key": ..., "value": ...}, optionally with "expires_at" or "ttl", "type" and "cache"'

_COMMAND_BYTES: Final = 1024 * 1024
_KINDS: Final[dict[str, int]] = {reads.TYPES[kind]: kind for kind in (HASH, SET, SORTED_SET, STREAM, LIST)}
_REQUIRED: Final = frozenset(["key", "value"])
_ALLOWED: Final = _REQUIRED | {"expires_at", "ttl", "type", "cache"}
_DECODER: Final = json.JSONDecoder(object_hook=value_of_object)  # `json.loads` would build one for each line


def text_of(key: str | bytes, found: reads.Contents, expires_at: float | None, *, is_cache: bool) -> str:
    """Return the line of a key. Raises InvalidArgument if its value has no JSON form."""
    fields: dict[str, Any] = {"key": key}
    if found.kind:
        fields["type"] = reads.TYPES[found.kind]
    if found.kind == SET:
        fields["value"] = sorted(found.value, key=writes.encode_member)
    else:
        fields["value"] = list(found.value.items()) if found.kind and found.kind != LIST else found.value
    if expires_at is not None:
        fields["expires_at"] = expires_at
    if is_cache:
        fields["cache"] = True
    try:
        return to_json(fields)
    except (TypeError, RecursionError) as reason:
        raise InvalidArgument(f"its value has no JSON form: {reason}") from None


class Line(NamedTuple):
    """A line that a node will accept, with everything encoded.

    `kind` is 0 for a plain `value`. A collection has `batches` instead: the members or items of each write.
    """

    key: bytes
    kind: int
    value: bytes
    batches: list[tuple[bytes, ...]]
    ttl_ms: int
    expires_at: float | None
    is_cache: bool

    def ttl_ms_at(self, now: float) -> int | None:
        """Return the time to live at a Unix time: 0 if the key never expires, and None if it has expired."""
        if self.expires_at is None:
            return self.ttl_ms
        left_ms = math.floor((self.expires_at - now) * 1000)
        return min(left_ms, limits.TTL_MS_MAX) if left_ms > 0 else None

    def writes(self, ttl_ms: int, flags: int = 0) -> list[Command]:
        """Return the writes that set a plain value, or create a collection whose key does not exist.

        `flags` are for a plain value, or for the members that are added after the write that has created their key.
        If a collection expires between two writes, none creates it again.
        """
        if self.kind:
            found = self._collection_writes(ttl_ms, flags)
        else:
            found = [kv.set_command(self.key, self.value, ttl_ms=ttl_ms, flags=flags)]
        return list(map(as_cache, found)) if self.is_cache else found

    def _collection_writes(self, ttl_ms: int, flags: int) -> list[Command]:
        key, (first, *others) = self.key, self.batches
        if self.kind == LIST:
            must_exist = bool(ttl_ms) or self.is_cache  # any other list is created again: workers may have emptied it
            pushes = [push_command(key, more, is_right=True, must_exist=must_exist) for more in others]
            return [push_command(key, first, ttl_ms=ttl_ms, is_right=True), *pushes]
        additions = [put_members_command(key, self.kind, more, flags=KEY_EXISTS | flags) for more in others]
        return [put_members_command(key, self.kind, first, ttl_ms=ttl_ms), *additions]


def malformed(number: int, reason: object) -> InvalidArgument:
    """Return the error about a line."""
    return InvalidArgument(f"import: line {number}: {reason}")


def line_of(number: int, text: str, now: float) -> Line:
    """Read a line at a Unix time. Raises InvalidArgument with its number if a node would refuse any of its writes."""
    try:
        return _read(_DECODER.decode(text), now)
    except RecursionError:
        raise malformed(number, "it is nested too deeply") from None
    except json.JSONDecodeError as reason:
        raise malformed(number, f"{reason.msg} (character {reason.pos + 1}). Each line must be one object") from None
    except (ValueError, TypeError, OverflowError, CommandError) as reason:
        raise malformed(number, reason) from None


def _read(fields: Any, now: float) -> Line:
    if not (isinstance(fields, dict) and _REQUIRED <= fields.keys() <= _ALLOWED):
        raise ValueError(EXPECTED)
    if not isinstance(fields["key"], str | bytes):
        raise TypeError("the key must be a string")
    if type(is_cache := fields.get("cache", False)) is not bool:
        raise TypeError("cache must be true or false")
    key, ttl_ms, expires_at = encode_key(fields["key"]), new_ttl_to_ms(fields.get("ttl")), fields.get("expires_at")
    if expires_at is not None:
        if ttl_ms:
            raise ValueError("expires_at and ttl exclude each other")
        if type(expires_at) not in (int, float) or not 0 < expires_at <= now + limits.TTL_MS_MAX / 1000:
            raise ValueError("expires_at must be a Unix time in seconds, at most 100 years from now")
    if "type" not in fields:
        return Line(key, 0, VALUES.encode(fields["value"]), [], ttl_ms, expires_at, is_cache)
    if fields["type"] not in _KINDS:
        raise ValueError(f"the type must be one of {', '.join(_KINDS)}")
    kind = _KINDS[fields["type"]]
    line = Line(key, kind, b"", _batches_of(kind, fields["value"]), ttl_ms, expires_at, is_cache)
    if not all(map(is_request, line.writes(ttl_ms))):
        raise ValueError(f"the value is no valid {fields['type']}")
    return line


def _batches_of(kind: int, items: Any) -> list[tuple[bytes, ...]]:
    parts = {SET: "members", LIST: "items"}.get(kind, "pairs")
    if not (isinstance(items, list) and items and (parts != "pairs" or all(map(is_pair, items)))):
        raise ValueError(f"the value of a {reads.TYPES[kind]} must be a list of one or more {parts}")
    if kind == LIST:
        return list(writes.item_batches(map(VALUES.encode, items), _COMMAND_BYTES))
    if kind == SET:
        pairs = [(member, b"") for member in items]
    elif kind == SORTED_SET:
        pairs = [(member, pack_score(score("a score", number))) for member, number in items]
    else:
        pairs = [(field, VALUES.encode(value)) for field, value in items]
    batches = list(writes.batches([(writes.encode_member(name), value) for name, value in pairs], _COMMAND_BYTES))
    if not all(map(pairs_fit, batches)):
        raise ValueError(f"one field with its value can have at most {limits.FIELD_AND_VALUE_BYTES_MAX} bytes")
    return batches
