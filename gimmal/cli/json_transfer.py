"""Prints keys as JSON lines, and sets the keys of such lines.

A line is `{"key": "user:7", "value": {"name": "Ada"}, "ttl": 3599.2}`, without `ttl` for a key that does not expire.
Bytes are `{"base64": "..."}`, as everywhere in the command line.
"""

import asyncio
import base64
import json
import os
from collections.abc import AsyncIterable, AsyncIterator
from itertools import islice
from typing import Any, BinaryIO, Final

from gimmal.cli.app import print_text, to_json
from gimmal.cli.progress import CommandProgress
from gimmal.client.admin.progress import Progress
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.client.commands import Commands
from gimmal.client.values import Values
from gimmal.errors import CommandError, GimmalError, InvalidArgument, RemoteProtocolError, TooLarge

_KEYS_AT_ONCE: Final = 200
_ABSENT: Final = object()
_BASE64: Final = "base64"
_FIELDS: Final = frozenset(["key", "value"])
_COMMANDS: Final = Commands(1, Values())  # only to check arguments


async def export_keys(prefix: str | bytes, seeds: str, timeout: float, progress: CommandProgress) -> int:
    """Print the keys with a prefix. Report those whose value cannot be read or printed, and return their number."""
    omitted = done = 0
    async with connect_async(seeds, timeout=timeout) as client:
        progress.begin("export", "key")
        total = await client.count(prefix) if progress.is_shown else 0
        async for keys in _portions(client.scan(prefix)):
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
    try:
        value = await client.get(key, _ABSENT)
    except (RemoteProtocolError, TooLarge) as error:  # of this value; other errors concern the cluster
        return error
    ttl = await client.ttl(key)
    if value is _ABSENT or not (ttl > 0 or ttl == -1):
        return None
    try:
        return to_json({"key": key, "value": value} | ({"ttl": ttl} if ttl > 0 else {}))
    except (TypeError, RecursionError) as reason:
        return InvalidArgument(f"the value of key {key!r} has no JSON form: {reason}")


async def _portions(keys: AsyncIterable[str | bytes]) -> AsyncIterator[list[str | bytes]]:
    portion: list[str | bytes] = []
    async for key in keys:
        portion.append(key)
        if len(portion) == _KEYS_AT_ONCE:
            yield portion
            portion = []
    yield portion


async def import_keys(lines: BinaryIO, seeds: str, timeout: float, progress: Progress) -> int:
    """Set the keys of the lines, and return the number of lines. Raises InvalidArgument for a malformed line."""
    count = 0
    found = (fields_of(number, line) for number, line in enumerate(lines, 1) if line.strip())
    async with connect_async(seeds, timeout=timeout) as client:
        progress.begin("import", "key")
        size_bytes = os.fstat(lines.fileno()).st_size if progress.is_shown and lines.seekable() else 0
        while portion := list(islice(found, _KEYS_AT_ONCE)):
            last_by_key = {fields["key"]: fields for fields in portion}
            await asyncio.gather(*[_set(client, **fields) for fields in last_by_key.values()])
            count += len(portion)
            progress.update(count, lines.tell() / size_bytes if size_bytes else None)
    return count


async def _set(client: AsyncClient, key: str | bytes, value: Any, ttl: float | None = None) -> None:
    await client.set(key, value, ttl=ttl)


def fields_of(number: int, line: bytes) -> dict[str, Any]:
    """Return key, value and ttl of a line. Raises InvalidArgument with its number unless a client can set them."""
    try:
        fields = json.loads(line.decode(), object_hook=_value_of)
        if not (isinstance(fields, dict) and _FIELDS <= fields.keys() <= _FIELDS | {"ttl"}):
            raise ValueError('expected {"key": ..., "value": ...}, optionally with "ttl"')
        if not isinstance(fields["key"], str | bytes):
            raise TypeError("the key is no text")
        _COMMANDS.set(**fields)
    except RecursionError:
        raise InvalidArgument(f"import: line {number}: it is nested too deeply") from None
    except (ValueError, TypeError, OverflowError, CommandError) as reason:
        raise InvalidArgument(f"import: line {number}: {reason}") from None
    return fields


def _value_of(fields: dict[str, Any]) -> Any:
    """Return the value of a JSON object. This is the inverse of `gimmal.cli.app.jsonable`."""
    if fields.keys() == {_BASE64}:
        return base64.b64decode(fields[_BASE64], validate=True)
    if fields.keys() == {"float"}:
        return float(fields["float"])
    return {_key_of(key): value for key, value in fields.items()}


def _key_of(key: str) -> str | bytes:
    encoding, _, data = key.partition(":")
    return base64.b64decode(data, validate=True) if encoding == _BASE64 and data else key
