"""Prints keys as JSON lines, and sets the keys of such lines.

A line is `{"key": "user:7", "value": {"name": "Ada"}, "ttl": 3599.2}`, without `ttl` for a key that does not expire.
Bytes are `{"base64": "..."}`, as everywhere in the command line.
"""

import asyncio
import base64
import json
from collections.abc import AsyncIterable, AsyncIterator, Iterable
from itertools import islice
from typing import Any, Final

from gimmal.cli.app import print_json
from gimmal.client.aio.client import AsyncClient, connect_async
from gimmal.errors import InvalidArgument

_KEYS_AT_ONCE: Final = 200
_ABSENT: Final = object()
_BASE64: Final = "base64"
_FIELDS: Final = frozenset(["key", "value"])


async def export_keys(prefix: str | bytes, seeds: str, timeout: float) -> None:
    """Print the keys with a prefix."""
    async with connect_async(seeds, timeout=timeout) as client:
        async for keys in _portions(client.scan(prefix)):
            values = await asyncio.gather(*[client.get(key, _ABSENT) for key in keys])
            ttls = await asyncio.gather(*[client.ttl(key) for key in keys])
            for key, value, ttl in zip(keys, values, ttls, strict=True):
                if value is not _ABSENT and (ttl > 0 or ttl == -1):  # else it was deleted or has expired
                    print_json({"key": key, "value": value} | ({"ttl": ttl} if ttl > 0 else {}))


async def _portions(keys: AsyncIterable[str | bytes]) -> AsyncIterator[list[str | bytes]]:
    portion: list[str | bytes] = []
    async for key in keys:
        portion.append(key)
        if len(portion) == _KEYS_AT_ONCE:
            yield portion
            portion = []
    yield portion


async def import_keys(lines: Iterable[str], seeds: str, timeout: float) -> int:
    """Set the keys of the lines, and return the number of lines. Raises InvalidArgument for a malformed line."""
    count = 0
    found = (_fields_of(number, line) for number, line in enumerate(lines, 1) if line.strip())
    async with connect_async(seeds, timeout=timeout) as client:
        while portion := list(islice(found, _KEYS_AT_ONCE)):
            last_by_key = {fields["key"]: fields for fields in portion}
            await asyncio.gather(*[_set(client, **fields) for fields in last_by_key.values()])
            count += len(portion)
    return count


async def _set(client: AsyncClient, key: str | bytes, value: Any, ttl: float | None = None) -> None:
    await client.set(key, value, ttl=ttl)


def _fields_of(number: int, line: str) -> dict[str, Any]:
    try:
        fields = json.loads(line, object_hook=_value_of)
    except ValueError as reason:
        raise InvalidArgument(f"import: line {number}: {reason}") from None
    if not (isinstance(fields, dict) and _FIELDS <= fields.keys() <= _FIELDS | {"ttl"}):
        raise InvalidArgument(f'import: line {number}: expected {{"key": ..., "value": ...}}, optionally with "ttl"')
    if not isinstance(fields["key"], str | bytes):
        raise InvalidArgument(f"import: line {number}: the key is no text")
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
