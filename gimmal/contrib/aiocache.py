"""A backend for aiocache: `docs/how-to/integrations/caches.md`.

The serializers of aiocache return text or bytes. The text of an integer is stored as an integer, so that the nodes can
add to it. All caches of an event loop use its shared client, which `close` leaves open.
"""

import re
from collections.abc import Awaitable, Iterable
from typing import Any, Final

from aiocache.base import BaseCache
from aiocache.serializers import JsonSerializer

import gimmal
from gimmal.contrib.entries import Namespace
from gimmal.contrib.outages import LenientCache
from gimmal.errors import CLUSTER_ERRORS

_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")


class GimmalCache(LenientCache, BaseCache):
    """An aiocache cache in the cluster at `url`. A key consists of `key_prefix`, the namespace, a colon and the name.

    With `ignore_errors`, a cluster error or a timeout is not raised: a read counts as a miss, and a write reports that
    it has failed. `add`, `increment`, `clear` and locks still raise the error.

    A full node evicts entries, but not locks, or the keys that `add` and `increment` create. With `keep`, it evicts
    none.
    """

    NAME = "gimmal"

    def __init__(
        self,
        url: str,
        *,
        key_prefix: str = "aiocache:",
        serializer: Any = None,
        ignore_errors: bool = False,
        keep: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(serializer=serializer or JsonSerializer(), **options)
        self.ignore_errors = ignore_errors
        self._keeps_all = keep
        self._url = url
        self._key = Namespace(key_prefix).key

    async def get(self, key: Any, default: Any = None, *arguments: Any, **options: Any) -> Any:
        """Return a value, or `default`."""
        return await self._result_or(default, super().get(key, default, *arguments, **options))

    async def multi_get(self, keys: Iterable[Any], *arguments: Any, **options: Any) -> Any:
        """Return a value or None for each key."""
        keys = list(keys)
        return await self._result_or([None] * len(keys), super().multi_get(keys, *arguments, **options))

    async def exists(self, *arguments: Any, **options: Any) -> bool:
        """Return whether a key exists."""
        return bool(await self._result_or(None, super().exists(*arguments, **options)))

    async def set(self, *arguments: Any, **options: Any) -> bool:
        """Store a value; return whether it was stored."""
        return bool(await self._result_or(None, super().set(*arguments, **options)))

    async def multi_set(self, *arguments: Any, **options: Any) -> bool:
        """Store several values; return whether they were stored."""
        return bool(await self._result_or(None, super().multi_set(*arguments, **options)))

    async def expire(self, *arguments: Any, **options: Any) -> bool:
        """Set the time to live of a key; return whether it exists."""
        return bool(await self._result_or(None, super().expire(*arguments, **options)))

    async def delete(self, *arguments: Any, **options: Any) -> int:
        """Delete a key; return the number of deleted keys."""
        return int(await self._result_or(0, super().delete(*arguments, **options)))

    async def _result_or(self, fallback: Any, call: Awaitable[Any]) -> Any:
        """Return the result of a public method. These apply aiocache's `timeout`, which may end before the client's."""
        try:
            return await call
        except (*CLUSTER_ERRORS, TimeoutError) as error:
            if not self.ignore_errors:
                raise
            self.log_ignored(error)
            return fallback

    def _build_key(self, key: Any, namespace: str | None = None) -> Any:
        namespace = self.namespace if namespace is None else namespace
        return super()._build_key(key, f"{namespace}:" if namespace else "")

    async def _get(self, key: str, encoding: str | None = "utf-8", _conn: object = None) -> Any:
        db = await gimmal.shared_async(self._url)
        return _serialized(await db.get(self._key(key)), encoding)

    async def _gets(self, key: str, encoding: str | None = "utf-8", _conn: object = None) -> int | None:
        db = await gimmal.shared_async(self._url)
        found = await db.get_versioned(self._key(key))
        return None if found is None else found[1]

    async def _multi_get(self, keys: Iterable[str], encoding: str | None = "utf-8", _conn: object = None) -> list[Any]:
        db = await gimmal.shared_async(self._url)
        stored_keys = [self._key(key) for key in keys]
        found = await db.get_many(stored_keys)
        return [_serialized(found.get(key), encoding) for key in stored_keys]

    async def _set(
        self, key: str, value: Any, ttl: float | None = None, _cas_token: int | None = None, _conn: object = None
    ) -> bool:
        db = await gimmal.shared_async(self._url)
        return await db.set(
            self._key(key), _stored(value), cache=not self._keeps_all, ttl=ttl or None, if_version=_cas_token
        )

    async def _multi_set(self, pairs: list[tuple[str, Any]], ttl: float | None = None, _conn: object = None) -> None:
        db = await gimmal.shared_async(self._url)
        entries = {self._key(key): _stored(value) for key, value in pairs}
        await db._set_entries(entries, ttl or None, kept=entries if self._keeps_all else ())

    async def _add(self, key: str, value: Any, ttl: float | None = None, _conn: object = None) -> None:
        db = await gimmal.shared_async(self._url)
        if not await db.set(self._key(key), _stored(value), ttl=ttl or None, nx=True):
            raise ValueError(f"cannot add key {key!r}: it exists; use `set` to replace its value")

    async def _exists(self, key: str, _conn: object = None) -> bool:
        db = await gimmal.shared_async(self._url)
        return await db.exists(self._key(key))

    async def _increment(self, key: str, delta: int, _conn: object = None) -> int:
        db = await gimmal.shared_async(self._url)
        try:
            return await db.incr(self._key(key), delta)
        except (gimmal.NotAnInteger, gimmal.WrongType) as error:
            raise TypeError(f"cannot increment key {key!r}: its value is not an integer") from error

    async def _expire(self, key: str, ttl: float, _conn: object = None) -> bool:
        db = await gimmal.shared_async(self._url)
        if ttl:
            return await db.expire(self._key(key), ttl)
        return await db.persist(self._key(key)) or await db.exists(self._key(key))

    async def _delete(self, key: str, _conn: object = None) -> int:
        db = await gimmal.shared_async(self._url)
        return int(await db.delete(self._key(key)))

    async def _clear(self, namespace: str | None = None, _conn: object = None) -> bool:
        db = await gimmal.shared_async(self._url)
        await db.delete_prefix(self._key(f"{namespace}:" if namespace else ""))
        return True

    async def _raw(self, command: str, *args: Any, encoding: object = None, _conn: object = None, **kwargs: Any) -> Any:
        db = await gimmal.shared_async(self._url)
        return await getattr(db, command)(*args, **kwargs)

    async def _redlock_release(self, key: str, value: str) -> int:
        db = await gimmal.shared_async(self._url)
        holder, version = await db.get_versioned(self._key(key)) or (None, 0)
        return int(holder == value and await db.delete(self._key(key), if_version=version))


def _stored(serialized: Any) -> Any:
    """Return the stored form of the output of a serializer."""
    if isinstance(serialized, str) and _INTEGER.fullmatch(serialized) and int(serialized).bit_length() < 64:
        return int(serialized)
    return serialized


def _serialized(stored: Any, encoding: str | None) -> Any:
    """Return the input for a serializer: text if it has an encoding, else bytes."""
    data = str(stored) if type(stored) is int else stored
    if encoding is None:
        return data.encode() if isinstance(data, str) else data
    return data.decode(encoding) if isinstance(data, bytes) else data
