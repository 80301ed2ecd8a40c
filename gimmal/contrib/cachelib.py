"""A cache for cachelib, and so for Flask-Caching and Flask-Session: `docs/integrations/cachelib.md`."""

import pickle
from datetime import timedelta
from typing import Any, TypeAlias

from cachelib import BaseCache

import gimmal
from gimmal.contrib.entries import Namespace, dump, load

_Timeout: TypeAlias = int | timedelta | None


class GimmalCache(BaseCache):
    """A cache in the cluster at `url`. An entry with a timeout of 0 does not expire; a negative one has expired."""

    serializer: Any = pickle

    def __init__(
        self, url: str, default_timeout: int | timedelta = 300, key_prefix: str = "cachelib:", **options: Any
    ) -> None:
        super().__init__(default_timeout, **options)
        self._url = url
        self._namespace = Namespace(key_prefix)

    @property
    def client(self) -> gimmal.Client:
        """The client of this process."""
        return gimmal.shared(self._url)

    def get(self, key: str) -> Any:
        """Return a value, or None."""
        return load(self.client.get(self._namespace.key(key)), self.serializer)

    def get_many(self, *keys: str) -> list[Any]:
        """Return a value or None for each key."""
        stored_keys = [self._namespace.key(key) for key in keys]
        found = self.client.get_many(stored_keys)
        return [load(found.get(key), self.serializer) for key in stored_keys]

    def has(self, key: str) -> bool:
        """Return whether a key exists."""
        return self.client.exists(self._namespace.key(key))

    def set(self, key: str, value: Any, timeout: _Timeout = None) -> bool:
        """Store a value and return True."""
        return bool(self.set_many({key: value}, timeout))

    def set_many(self, mapping: dict[str, Any], timeout: _Timeout = None) -> list[str]:
        """Store several values and return their keys."""
        if (ttl := self._normalize_timeout(timeout)) < 0:
            return self.delete_many(*mapping)
        entries = {self._namespace.key(key): dump(value, self.serializer) for key, value in mapping.items()}
        self.client.set_many(entries, ttl or None)
        return list(mapping)

    def add(self, key: str, value: Any, timeout: _Timeout = None) -> bool:
        """Store a value; return False if the key exists."""
        if (ttl := self._normalize_timeout(timeout)) < 0:
            return not self.has(key)
        return self.client.set(self._namespace.key(key), dump(value, self.serializer), ttl=ttl or None, nx=True)

    def delete(self, key: str) -> bool:
        """Delete a key; return whether it existed."""
        return self.client.delete(self._namespace.key(key))

    def delete_many(self, *keys: str) -> list[str]:
        """Delete several keys and return them."""
        self.client.delete_many(map(self._namespace.key, keys))
        return list(keys)

    def inc(self, key: str, delta: int = 1) -> int:
        """Add to a counter atomically and return it. A new counter does not expire."""
        return self.client.incr(self._namespace.key(key), delta)

    def dec(self, key: str, delta: int = 1) -> int:
        """Subtract from a counter; otherwise as `inc`."""
        return self.inc(key, -delta)

    def clear(self) -> bool:
        """Delete all keys with the prefix and return True."""
        self.client.delete_prefix(self._namespace.prefix)
        return True
