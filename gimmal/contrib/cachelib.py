"""A cache for cachelib, and so for Flask-Caching and Flask-Session: `docs/how-to/integrations/caches.md`."""

import pickle
from datetime import timedelta
from typing import Any, Final, TypeAlias

from cachelib import BaseCache

import gimmal
from gimmal.client.calls.halving import delete_all, read_all
from gimmal.contrib.entries import Namespace, dump, load, store
from gimmal.contrib.outages import LenientCache

_Timeout: TypeAlias = int | timedelta | None

_SESSION_PREFIX: Final = b"session:"
"""The default `SESSION_KEY_PREFIX` of Flask-Session."""


class GimmalCache(LenientCache, BaseCache):
    """A cachelib cache in the cluster at `url`. Its keys start with `key_prefix`, by default `cachelib:`.

    An entry with a timeout of 0 never expires, and one with a negative timeout is expired at once. With
    `ignore_errors`, a cluster error is not raised: a read counts as a miss, and a write reports that it has failed.

    A full node evicts entries, but not those whose names start with `session:`, or the keys that `add` and `inc`
    create. With `keep`, it evicts none.
    """

    serializer: Any = pickle

    def __init__(
        self,
        url: str,
        default_timeout: int | timedelta = 300,
        key_prefix: str | None = None,
        *,
        ignore_errors: bool = False,
        keep: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout, **options)
        if key_prefix is None and "ignore_delete_many_errors" in options:  # Flask-Caching always passes this option
            raise gimmal.ConfigError(
                "cannot create the cache without a key_prefix: Flask-Caching does not pass CACHE_KEY_PREFIX to it, so "
                "applications would share their keys; set key_prefix in CACHE_OPTIONS"
            )
        self.ignore_errors = ignore_errors
        self._keeps_all = keep
        self._url = url
        self._namespace = Namespace("cachelib:" if key_prefix is None else key_prefix)

    @property
    def client(self) -> gimmal.Client:
        """The client of this process."""
        return gimmal.shared(self._url)

    def get(self, key: str) -> Any:
        """Return a value, or None."""
        return self.get_many(key)[0]

    def get_many(self, *keys: str) -> list[Any]:
        """Return a value or None for each key."""
        stored_keys = [self._namespace.key(key) for key in keys]
        found = self.attempt(lambda: read_all(self.client.get_many, stored_keys)) or {}
        return [load(found.get(key), self.serializer) for key in stored_keys]

    def has(self, key: str) -> bool:
        """Return whether a key exists."""
        return bool(self.attempt(lambda: self.client.exists(self._namespace.key(key))))

    def set(self, key: str, value: Any, timeout: _Timeout = None) -> bool:
        """Store a value; return whether it was stored."""
        return bool(self.set_many({key: value}, timeout))

    def set_many(self, mapping: dict[str, Any], timeout: _Timeout = None) -> list[str]:
        """Store several values, and return the keys that were stored."""
        if (ttl := self._normalize_timeout(timeout)) < 0:
            return self.delete_many(*mapping)
        entries = {self._namespace.key(key): dump(value, self.serializer) for key, value in mapping.items()}
        kept = {key for key in entries if self._keeps_all or key.startswith(self._namespace.prefix + _SESSION_PREFIX)}
        return list(mapping) if self.attempt(lambda: store(self.client, entries, ttl or None, kept=kept)) else []

    def add(self, key: str, value: Any, timeout: _Timeout = None) -> bool:
        """Store a value only if the key does not exist. Return whether it was stored."""
        stored_key, ttl = self._namespace.key(key), self._normalize_timeout(timeout)
        if ttl < 0:
            return bool(self.attempt(lambda: not self.client.exists(stored_key)))
        stored = dump(value, self.serializer)
        return bool(self.attempt(lambda: self.client.set(stored_key, stored, ttl=ttl or None, nx=True)))

    def delete(self, key: str) -> bool:
        """Delete a key; return whether it existed."""
        return bool(self.attempt(lambda: self.client.delete(self._namespace.key(key))))

    def delete_many(self, *keys: str) -> list[str]:
        """Delete several keys, and return those that do not exist any more."""
        count = self.attempt(lambda: delete_all(self.client.delete_many, map(self._namespace.key, keys)))
        return [] if count is None else list(keys)

    def inc(self, key: str, delta: int = 1) -> int | None:
        """Add to a counter atomically and return it. A new counter does not expire."""
        return self.attempt(lambda: self.client.incr(self._namespace.key(key), delta))

    def dec(self, key: str, delta: int = 1) -> int | None:
        """Subtract from a counter atomically, and return it. It works like `inc`."""
        return self.inc(key, -delta)

    def clear(self) -> bool:
        """Delete all keys with the prefix; return whether that has succeeded."""
        return self.attempt(lambda: self.client.delete_prefix(self._namespace.prefix)) is not None
