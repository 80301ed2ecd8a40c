"""Implements `gimmal export` and `gimmal import`: writes keys as JSON lines, and loads them from such lines.

A line is `{"key": "user:7", "value": {"name": "Ada"}, "ttl": 3599.2}`, without `ttl` for a key that does not expire.
A key that is marked as cache also has `"cache": true`.
Keys and values have the form of `gimmal.cli.json_values`, as everywhere in the command line.

The line of a collection has a `type`, and a list as its value: `hash` with [field, value] pairs, `set` with members,
`zset` with [member, score] pairs, or `list` with items.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterable, AsyncIterator
from itertools import islice
from typing import Any, BinaryIO, Final

from gimmal.cli.app import print_text, to_json
from gimmal.cli.json_values import is_pair, value_of_object
from gimmal.cli.progress import CommandProgress
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.client.arguments import key_text
from gimmal.client.collections import reads, writes
from gimmal.client.commands import Commands, encode_key, new_ttl_to_ms
from gimmal.client.low_level import AsyncLowLevelClient
from gimmal.client.numbers import score
from gimmal.client.transactions.advisory_locks import random_id
from gimmal.client.transactions.commit import commit
from gimmal.client.values import Values
from gimmal.errors import CommandError, Conflict, GimmalError, InvalidArgument, RemoteProtocolError, TooLarge, WrongType
from gimmal.store import keys as kv
from gimmal.store.cache import as_cache
from gimmal.store.collection import HASH, LIST, SET, SORTED_SET, STREAM, pack_score
from gimmal.store.lists import push_command
from gimmal.store.members import KEY_EXISTS, put_members_command
from gimmal.types import Command

_KEYS_AT_ONCE: Final = 200
_COMMAND_BYTES: Final = 1024 * 1024
_KINDS: Final[dict[str, int]] = {reads.TYPES[kind]: kind for kind in (HASH, SET, SORTED_SET, STREAM, LIST)}
_FIELDS: Final = frozenset(["key", "value"])
_VALUES: Final = Values()
_COMMANDS: Final = Commands(1, _VALUES)  # only for its commands, not for their partitions


async def export_keys(prefix: str | bytes, seeds: str, timeout: float, progress: CommandProgress) -> int:
    """Print the keys with a prefix. Report those whose value cannot be read or printed, and return their number."""
    omitted = done = 0
    async with connect_async(seeds, timeout=timeout) as client:
        progress.begin("export", "key")
        total = await client.count(prefix) if progress.is_shown else 0
        async for keys in _batches(client.scan(prefix)):
            for line in await asyncio.gather(*[_line_of(client, key) for key in keys]):
                if isinstance(line, str):
                    print_text(line)
                elif line is not None:
                    progress.print_problem(f"export: left out a key: {line}")
                    omitted += 1
            done += len(keys)
            progress.update(done, done / total if total else None)
    return omitted


async def _line_of(client: AsyncClient, key: str | bytes) -> str | GimmalError | None:
    """Return the line of a key, or the fault of its value; None if the key was deleted or has expired."""
    low_level = AsyncLowLevelClient(client)
    try:
        found = await low_level.run_pages(reads.scanned_contents(low_level.commands, _VALUES, key), None)
    except (RemoteProtocolError, TooLarge, WrongType) as error:  # of this key; other errors concern the cluster
        return error
    is_cache = await client.is_cache(key)
    ttl = await client.ttl(key)
    if found is None or not (ttl > 0 or ttl == -1):
        return None
    fields = {"value": found.value}
    if found.kind == LIST:
        fields = {"type": "list"} | fields
    elif found.kind:
        items = sorted(found.value, key=writes.encode_member) if found.kind == SET else list(found.value.items())
        fields = {"type": reads.TYPES[found.kind], "value": items}
    try:
        return to_json(
            {"key": key} | fields | ({"ttl": ttl} if ttl > 0 else {}) | ({"cache": True} if is_cache else {})
        )
    except (TypeError, RecursionError) as reason:
        return InvalidArgument(f"the value of key {key!r} has no JSON form: {reason}")


async def _batches(keys: AsyncIterable[str | bytes]) -> AsyncIterator[list[str | bytes]]:
    batch: list[str | bytes] = []
    async for key in keys:
        batch.append(key)
        if len(batch) == _KEYS_AT_ONCE:
            yield batch
            batch = []
    yield batch


async def import_keys(
    lines: BinaryIO, seeds: str, timeout: float, progress: CommandProgress, *, keep_existing: bool
) -> tuple[int, int]:
    """Set the keys of the lines. Return how many lines were imported, and how many existing keys were kept instead.

    Raises:
        InvalidArgument: a line is malformed.
    """
    count = kept = 0
    flags = kv.NX if keep_existing else 0  # a client may set a member between two writes of a large collection
    found = (writes_of(number, line, flags) for number, line in enumerate(lines, 1) if line.strip())
    async with connect_async(seeds, timeout=timeout) as client:
        progress.begin("import", "key")
        size_bytes = os.fstat(lines.fileno()).st_size if progress.is_shown and lines.seekable() else 0
        while batch := list(islice(found, _KEYS_AT_ONCE)):
            last_by_key = {commands[0][1]: commands for commands in batch}
            if keep_existing:
                are_new = await asyncio.gather(
                    *[_create(client, commands, progress) for commands in last_by_key.values()]
                )
                kept += are_new.count(False)
            else:
                await asyncio.gather(*[_write(client, commands) for commands in last_by_key.values()])
            count += len(batch)
            progress.update(count, lines.tell() / size_bytes if size_bytes else None)
    return count - kept, kept


async def _create(client: AsyncClient, commands: list[Command], progress: CommandProgress) -> bool:
    """Apply the writes of a line unless its key exists. Return whether they were applied.

    The first write is a transaction with a check, because not every kind of write has a condition of its own.
    """
    low_level = AsyncLowLevelClient(client)
    first, *others = [command for command in commands if command[0] != kv.DELETE]
    key = first[1]
    steps = [*low_level.commands.check(key, 0).parts, *low_level.commands.one(first).parts]
    try:
        await low_level.run_flow(commit(steps, random_id), None)
        await _write(client, others)
    except Conflict:
        return False
    except BaseException:  # also a cancellation, after the error of another key
        if others:  # the next import would keep the key as it is
            progress.print_problem(f"import: key {key_text(key)!r} may be incomplete. Check it before you import again")
        raise
    return True


async def _write(client: AsyncClient, commands: list[Command]) -> None:
    low_level = AsyncLowLevelClient(client)
    for command in commands:
        await low_level.run(low_level.commands.one(command), None)


def writes_of(number: int, line: bytes, member_flags: int = 0) -> list[Command]:
    """Return the writes that set the key of a line. Raises InvalidArgument with its number if it is malformed.

    `member_flags` are for the writes that add further members to a collection, after the write that has created it.
    """
    try:
        fields = json.loads(line.decode(), object_hook=value_of_object)
        if not (isinstance(fields, dict) and _FIELDS <= fields.keys() <= _FIELDS | {"ttl", "type", "cache"}):
            raise ValueError('expected {"key": ..., "value": ...}, optionally with "ttl", "type" and "cache"')
        if not isinstance(fields["key"], str | bytes):
            raise TypeError("the key must be a string")
        if type(is_cache := fields.get("cache", False)) is not bool:
            raise TypeError("cache must be true or false")
        if "type" in fields:
            found = _collection_writes(
                fields["key"], fields["type"], fields["value"], fields.get("ttl"), member_flags, is_cache=is_cache
            )
            return list(map(as_cache, found)) if is_cache else found
        return [command for _, command in _COMMANDS.set(**fields).parts]
    except RecursionError:
        raise InvalidArgument(f"import: line {number}: it is nested too deeply") from None
    except (ValueError, TypeError, OverflowError, CommandError) as reason:
        raise InvalidArgument(f"import: line {number}: {reason}") from None


def _collection_writes(
    key: str | bytes, type_name: Any, items: Any, ttl: Any, member_flags: int, *, is_cache: bool
) -> list[Command]:
    """Return the writes that replace a key with a collection. If it expires in between, none creates it again."""
    if type_name not in _KINDS:
        raise ValueError(f"the type must be one of {', '.join(_KINDS)}")
    kind = _KINDS[type_name]
    parts = {SET: "members", LIST: "items"}.get(kind, "pairs")
    if not (isinstance(items, list) and items and (parts != "pairs" or all(map(is_pair, items)))):
        raise ValueError(f"the value of a {type_name} must be a list of one or more {parts}")
    if kind == LIST:
        return _list_writes(encode_key(key), items, new_ttl_to_ms(ttl), is_cache=is_cache)
    if kind == SET:
        pairs = [(member, b"") for member in items]
    elif kind in (HASH, STREAM):
        pairs = [(field, _VALUES.encode(value)) for field, value in items]
    else:
        pairs = [(member, pack_score(score("a score", number))) for member, number in items]
    data = encode_key(key)
    first, *others = writes.batches([(writes.encode_member(one), value) for one, value in pairs], _COMMAND_BYTES)
    return [
        kv.delete_command(data),
        put_members_command(data, kind, first, ttl_ms=new_ttl_to_ms(ttl)),
        *[put_members_command(data, kind, more, flags=KEY_EXISTS | member_flags) for more in others],
    ]


def _list_writes(key: bytes, items: list[Any], ttl_ms: int, *, is_cache: bool) -> list[Command]:
    """A kept list without a time to live is created again: workers may empty it in between."""
    first, *others = writes.item_batches(map(_VALUES.encode, items), _COMMAND_BYTES)
    pushes = [push_command(key, more, is_right=True, must_exist=bool(ttl_ms) or is_cache) for more in others]
    return [kv.delete_command(key), push_command(key, first, ttl_ms=ttl_ms, is_right=True), *pushes]
