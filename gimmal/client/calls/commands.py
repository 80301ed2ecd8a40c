"""Turns the arguments of a user's call into a `Call`, and its results into Python values.

The clients for threads and for asyncio both build their calls here. Invalid arguments raise an error before anything is
sent. The arguments are annotated as `object`, because mypyc enforces annotations at run time: with a narrower type, the
compiled module would convert or refuse a value before these checks see it.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, Final, Literal, TypeAlias, TypeVar

from gimmal.client.calls.numbers import integer, milliseconds
from gimmal.client.calls.tags import divided
from gimmal.client.core.calls import Call
from gimmal.client.core.compensations import OpenPops
from gimmal.client.values.encoding import Values, unreadable
from gimmal.client.values.plain import entries
from gimmal.errors import GimmalError, InvalidArgument, TooLarge, WrongType
from gimmal.hashing import SLOTS, key_slot
from gimmal.store import keys as kv
from gimmal.store.cache import IS_CACHE, MARK_AS_CACHE, SET_CACHE, SET_MANY_CACHE
from gimmal.store.channels import PUBLISH
from gimmal.store.collection import KIND_NAMES, has_later_kind, kind_in
from gimmal.types import Command, PlacedCommand
from gimmal.wire import limits
from gimmal.wire.codec import pack_value
from gimmal.wire.quoting import quoted, with_key

_T = TypeVar("_T")

Key: TypeAlias = str | bytes
Consistency: TypeAlias = Literal["linearizable", "any"]

_VERSION_BYTES: Final = 8


def encode_key(key: object, what: str = "key", bytes_max: int = limits.KEY_BYTES_MAX) -> bytes:
    """Return the bytes of a key, or of a member. Raises InvalidArgument for its length, TypeError for its type."""
    if isinstance(key, str):
        try:
            data = str.encode(key)
        except UnicodeEncodeError as reason:
            raise InvalidArgument(f"{what} {quoted(key)} is not valid Unicode: {reason.reason}") from None
    elif isinstance(key, bytes):
        data = bytes(key)
    else:
        raise TypeError(f"a {what} must be str or bytes, not {type(key).__name__}")
    if not 0 < len(data) <= bytes_max:
        allowed = "1 to" if what == "key" else "at most"
        raise InvalidArgument(f"a {what} must have {allowed} {bytes_max} bytes, not {len(data)}")
    return data


def prefix_bytes(prefix: object) -> bytes:
    """Return the bytes of a key prefix, which may be empty."""
    return b"" if not prefix and isinstance(prefix, str | bytes) else encode_key(prefix)


def ttl_to_ms(ttl: object) -> int:
    """Return a time to live in whole milliseconds, rounded up. Raises InvalidArgument."""
    return milliseconds("ttl", ttl, above_zero=True)


def new_ttl_to_ms(ttl: object) -> int:
    """Return the time to live of a new value in milliseconds; 0 for none."""
    return 0 if ttl is None else ttl_to_ms(ttl)


def _condition(if_version: object) -> int | None:
    return None if if_version is None else integer("if_version", if_version, 0, limits.INTEGER_MAX)


def _get_command(keys: Collection[bytes]) -> Command:
    return (kv.GET, *keys) if len(keys) == 1 else (kv.GET_MANY, tuple(keys))


def _delete_command(keys: Collection[bytes]) -> Command:
    return (kv.DELETE, *keys, None) if len(keys) == 1 else (kv.DELETE_MANY, tuple(keys))


def _aliases(names: Any, groups: Iterable[dict[bytes, object]]) -> dict[bytes, object]:
    """Return the other spelling of each key that the caller has passed twice, for example as "a" and as b"a".

    `groups` keeps only one spelling of a key, but the result of `get_many` must have both.
    """
    if sum(map(len, groups)) == len(names):
        return {}
    kept = {name for group in groups for name in group.values()}
    return {encode_key(name): name for name in names if name not in kept}


def _within_size(pairs: list[bytes]) -> list[list[bytes]]:
    """Divide keys and values so that each part fits into one SET_MANY."""
    if sum(map(len, pairs)) <= limits.SET_MANY_BYTES_MAX:
        return [pairs]
    value_by_key = dict(zip(pairs[::2], pairs[1::2], strict=True))
    parts = divided({key: len(key) + len(value) for key, value in value_by_key.items()})
    return [[item for key in keys for item in (key, value_by_key[key])] for keys in parts]


def _with_consistency(call: Call[_T], consistency: object) -> Call[_T]:
    """Allow any replica to reply to a call, if the consistency is "any"."""
    if consistency == "any":
        call.may_read_any_replica = True
    elif consistency != "linearizable":
        raise InvalidArgument(f"consistency must be 'linearizable' or 'any', not {consistency!r}")
    return call


def _unreadable(key: object, record: bytes, reason: Exception) -> GimmalError:
    """Return the error for a record without a value that can be decoded, such as that of a collection."""
    name = f"key {quoted(key)}"
    if kind := kind_in(record):
        return with_key(WrongType(f"cannot read {name}: it holds a {KIND_NAMES[kind]}, not a value"), key)
    if has_later_kind(record):
        problem = "it holds a kind of collection that needs a later release of gimmal"
        return with_key(WrongType(f"cannot read {name}: {problem}"), key)
    return with_key(unreadable(name, reason), key)


def _first(results: list[Any]) -> Any:
    return results[0]


def _version(results: list[Any]) -> int:
    return int(results[0])


def _seconds(results: list[Any]) -> float:
    ms: int = results[0]
    return ms / 1000 if ms >= 0 else float(ms)


class Commands:
    """Builds calls for a cluster of `partitions` partitions."""

    def __init__(self, partitions: int, values: Values) -> None:
        self._slots_per_partition = SLOTS // partitions
        self._values = values
        self.open_pops = OpenPops()

    def typed(self, annotation: Any) -> "Commands":
        """Return a `Commands` that encodes and decodes values as `annotation`, the `type=` argument of a call."""
        values = self._values.typed(annotation)
        if values is self._values:
            return self
        typed = Commands(SLOTS // self._slots_per_partition, values)
        typed.open_pops = self.open_pops
        return typed

    # -- one key ----------------------------------------------------------------------------------------------

    def get(self, key: object, default: Any, consistency: object) -> Call[Any]:
        """Return the call for the value of a key, or the default."""
        call = self.one((kv.GET, encode_key(key)), partial(self._value, key, default))
        return call if consistency == "linearizable" else _with_consistency(call, consistency)

    def get_versioned(self, key: object) -> Call[tuple[Any, int] | None]:
        """Return the call for a key's value and version."""
        return self.one((kv.GET, encode_key(key)), partial(self._versioned, key))

    def set(
        self,
        key: object,
        value: Any,
        ttl: object = None,
        *,
        nx: object = False,
        xx: object = False,
        keep_ttl: object = False,
        if_version: object = None,
        cache: object = False,
    ) -> Call[bool]:
        """Return the call that sets a key."""
        bits = self._flags(ttl, nx=nx, xx=xx, keep_ttl=keep_ttl) if nx or xx or keep_ttl else 0
        ttl_ms, version = new_ttl_to_ms(ttl), _condition(if_version)
        code = SET_CACHE if cache else kv.SET
        return self.one((code, encode_key(key), self._values.encode(value), ttl_ms, bits, version))

    def claim(self, key: object, owner: str, ttl: object) -> Call[int]:
        """Return the call that sets an absent key, and returns its version; 0 if the key exists."""
        command = kv.set_command(encode_key(key), pack_value(owner), ttl_ms=ttl_to_ms(ttl), flags=kv.NX | kv.VERSION)
        return self.one(command, _version)

    def unclaim(self, key: object, owner: str) -> Call[bool]:
        """Return the call that deletes a key if `claim` has set it for this owner."""
        return self.one((kv.DELETE_IF_VALUE, encode_key(key), pack_value(owner)))

    def delete(self, key: object, if_version: object = None) -> Call[bool]:
        """Return the call that deletes a key."""
        return self.one(kv.delete_command(encode_key(key), if_version=_condition(if_version)))

    def check(self, key: object, version: object) -> Call[int]:
        """Return the step of a transaction that requires a version of a key."""
        return self.one(kv.check_command(encode_key(key), version=integer("version", version, 0, limits.INTEGER_MAX)))

    def exists(self, key: object, consistency: object) -> Call[bool]:
        """Return the call that checks whether a key exists."""
        return _with_consistency(self.one((kv.EXISTS, encode_key(key))), consistency)

    def ttl(self, key: object, consistency: object) -> Call[float]:
        """Return the call for the time to live of a key in seconds: -1 without expiry, -2 without such a key."""
        return _with_consistency(self.one((kv.TTL, encode_key(key)), _seconds), consistency)

    def expire(self, key: object, ttl: object, if_version: object = None, *, nx: object = False) -> Call[bool]:
        """Return the call that sets the time to live of a key; with `nx`, only if it has none."""
        command = kv.set_ttl_command(encode_key(key), ttl_ms=ttl_to_ms(ttl), if_version=_condition(if_version))
        return self.one(kv.ONLY_WITHOUT_TTL.added_to(command, value=True) if nx else command)

    def persist(self, key: object) -> Call[bool]:
        """Return the call that removes the time to live of a key."""
        return self.one((kv.PERSIST, encode_key(key)))

    def mark_as_cache(self, key: object) -> Call[bool]:
        """Return the call that marks a key as cache."""
        return self.one((MARK_AS_CACHE, encode_key(key)))

    def is_cache(self, key: object) -> Call[bool]:
        """Return the call that checks whether a key is marked as cache."""
        return self.one((IS_CACHE, encode_key(key)))

    def incr(self, key: object, amount: object, ttl: object = None, *, xx: object = False) -> Call[int | None]:
        """Return the call that adds to a counter.

        `ttl` applies if the counter has no time to live. With `xx`, a missing counter is not created.
        """
        flags = kv.XX if xx else 0
        return self.one(
            kv.incr_command(encode_key(key), integer("amount", amount), ttl_ms=new_ttl_to_ms(ttl), flags=flags)
        )

    def decr(self, key: object, amount: object, ttl: object = None, *, xx: object = False) -> Call[int | None]:
        """Return the call that subtracts from a counter; otherwise as `incr`."""
        return self.incr(key, integer("-amount", -integer("amount", amount)), ttl, xx=xx)

    # -- many keys --------------------------------------------------------------------------------------------

    def get_many(self, keys: Iterable[object], consistency: object) -> Call[dict[Any, Any]]:
        """Return the call for the values of many keys, in their order."""
        names: Iterable[object] = keys if isinstance(keys, str | bytes) else list(keys)
        partitions, groups = self.by_partition(names)
        aliases = _aliases(names, groups)
        parts = [(partition, _get_command(group)) for partition, group in zip(partitions, groups, strict=True)]
        values = self._values

        def decode(results: list[Any]) -> dict[Any, Any]:
            found: dict[Any, Any] = {}
            failed: dict[Any, GimmalError] = {}
            for group, result in zip(groups, results, strict=True):
                if result is not None:  # None: no such key, or this part failed
                    records = result if type(result) is tuple else (result,)
                    for key, record in zip(group.values(), records, strict=True):
                        if record is not None:
                            try:
                                found[key] = values.decode(record, _VERSION_BYTES)
                            except Exception as reason:  # noqa: BLE001 - a user's serializer may raise anything
                                failed[key] = _unreadable(key, record, reason)
            for data, alias in aliases.items():
                key = data if isinstance(alias, str) else data.decode()
                for by_key in (found, failed):
                    if key in by_key:
                        by_key[alias] = by_key[key]
            if len(groups) > 1 or aliases:
                found = {key: found[key] for key in names if key in found}
            if failed:
                error = next(iter(failed.values()))
                error.done, error.failed = found, failed
                raise error
            return found

        return _with_consistency(Call(parts, decode, [*groups, aliases]), consistency)

    def set_many(self, mapping: object, ttl: object, *, cache: object = False) -> Call[int]:
        """Return the call that sets many keys."""
        ttl_ms = new_ttl_to_ms(ttl)
        given = entries(mapping)
        partitions, groups = self.by_partition(given)
        parts: list[PlacedCommand] = []
        for partition, group in zip(partitions, groups, strict=True):
            pairs: list[bytes] = []
            for data, key in group.items():
                pairs += (data, self._values.encode(given[key]))
            if len(pairs) == 2:
                parts.append((partition, (SET_CACHE if cache else kv.SET, pairs[0], pairs[1], ttl_ms, 0, None)))
            else:
                for some in _within_size(pairs):
                    parts.append((partition, (SET_MANY_CACHE if cache else kv.SET_MANY, tuple(some), ttl_ms)))
        return Call(parts, sum, groups)

    def delete_many(self, keys: Iterable[object]) -> Call[int]:
        """Return the call that deletes many keys."""
        partitions, groups = self.by_partition(keys)
        parts = [(partition, _delete_command(group)) for partition, group in zip(partitions, groups, strict=True)]
        return Call(parts, sum, groups)

    # -- channels ---------------------------------------------------------------------------------------------

    def publish(self, channel: bytes, messages: Iterable[Any]) -> Call[int]:
        """Return the call that publishes messages on a channel, all at once."""
        payloads = tuple([self._values.encode(message) for message in messages])
        if len(payloads) > limits.PUBLISH_MAX:
            raise InvalidArgument(f"publish of {len(payloads)} messages: at most {limits.PUBLISH_MAX} at once")
        size_bytes = sum(map(len, payloads))
        if size_bytes > limits.SET_MANY_BYTES_MAX:
            raise TooLarge(f"publish of {size_bytes} bytes: at most {limits.SET_MANY_BYTES_MAX} at once")
        partition = key_slot(channel) // self._slots_per_partition
        return Call(((partition, (PUBLISH, channel, payloads)),) if payloads else (), sum)

    # -- shared ---------------------------------------------------------------------------------------------

    def one(self, command: Command, decode: Callable[[list[Any]], Any] = _first) -> Call[Any]:
        """Return the call for a command whose first argument is its only key."""
        return Call(((key_slot(command[1]) // self._slots_per_partition, command),), decode)

    def part(self, command: Command) -> PlacedCommand:
        """Return (partition, command) for a command whose first argument is its only key."""
        return key_slot(command[1]) // self._slots_per_partition, command

    def value_of(self, key: object, record: bytes) -> Any:
        """Return the value in the record of a key."""
        return self._value(key, None, [record])

    def by_partition(self, keys: Iterable[object]) -> tuple[list[int], list[dict[bytes, object]]]:
        """Divide keys among commands. Return the partition of each command, and its keys as given, by their bytes."""
        if isinstance(keys, str | bytes):
            raise TypeError(f"expected several keys, not the one key {quoted(keys)}")
        slots_per_partition = self._slots_per_partition
        groups: dict[int, dict[bytes, object]] = {}
        for key in keys:
            data = encode_key(key)
            partition = key_slot(data) // slots_per_partition
            group = groups.get(partition)
            if group is None:
                groups[partition] = {data: key}
            else:
                group[data] = key
        if max(map(len, groups.values()), default=0) <= limits.OPERATIONS_MAX:
            return list(groups), list(groups.values())
        partitions: list[int] = []
        parts: list[dict[bytes, object]] = []
        for partition, whole in groups.items():
            for some in divided({data: len(data) for data in whole}):
                partitions.append(partition)
                parts.append({data: whole[data] for data in some})
        return partitions, parts

    def _value(self, key: object, default: Any, results: list[Any]) -> Any:
        record = results[0]
        if record is None:
            return default
        try:
            return self._values.decode(record, _VERSION_BYTES)
        except GimmalError as error:
            raise _unreadable(key, record, error) from error

    def _versioned(self, key: object, results: list[Any]) -> tuple[Any, int] | None:
        record = results[0]
        if record is None:
            return None
        return self._value(key, None, results), int.from_bytes(record[:_VERSION_BYTES], "big")

    def _flags(self, ttl: object, *, nx: object, xx: object, keep_ttl: object) -> int:
        if nx and xx:
            raise InvalidArgument("nx (only if absent) and xx (only if present) exclude each other")
        if keep_ttl and ttl is not None:
            raise InvalidArgument("keep_ttl and ttl exclude each other")
        return (kv.NX if nx else 0) | (kv.XX if xx else 0) | (kv.KEEP_TTL if keep_ttl else 0)
