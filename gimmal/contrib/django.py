"""A cache backend for Django, which also stores sessions and has locks: `docs/integrations/django.md`.

Django creates a backend for each thread and task. All of them use the shared client of the process.
"""

import math
import pickle
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

import gimmal
from gimmal.contrib.entries import Namespace, dump, load


class GimmalCache(BaseCache):
    """The backend. `LOCATION` is the URL of a cluster. `OPTIONS` can have `namespace` and `serializer`."""

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        if not location or type(location) is not str:
            raise ImproperlyConfigured("cannot create the cache: set LOCATION to one URL, as gimmal://a:7700,b:7700")
        options = params.get("OPTIONS", {})
        if unknown := sorted(options.keys() - {"namespace", "serializer"}):
            raise ImproperlyConfigured(f"cannot create the cache: unknown OPTIONS {unknown}; use namespace, serializer")
        serializer = options.get("serializer", pickle)
        if isinstance(serializer, str):
            serializer = import_string(serializer)
        self._serializer = serializer() if isinstance(serializer, type) else serializer
        self._namespace = Namespace(options.get("namespace", "django:"))
        self._url = location

    @property
    def client(self) -> gimmal.Client:
        """The client of this process, also for queues and channels."""
        return gimmal.shared(self._url)

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the time to live in seconds: None without expiry, 0 for an entry that has expired."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(0.0, float(seconds))

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        """Return a value, or `default`."""
        stored = self.client.get(self._key(key, version))
        return default if stored is None else load(stored, self._serializer)

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Store a value."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self.delete(key, version)
        else:
            self.client.set(self._key(key, version), dump(value, self._serializer), ttl=ttl)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Store a value; return False if the key exists."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return not self.has_key(key, version)
        return self.client.set(self._key(key, version), dump(value, self._serializer), ttl=ttl, nx=True)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set the expiry of a key; return whether it exists."""
        stored_key, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        if ttl is None:
            return self.client.persist(stored_key) or self.client.exists(stored_key)
        return self.client.expire(stored_key, ttl) if ttl else self.client.delete(stored_key)

    def delete(self, key: str, version: int | None = None) -> bool:
        """Delete a key; return whether it existed."""
        return self.client.delete(self._key(key, version))

    def has_key(self, key: str, version: int | None = None) -> bool:
        """Return whether a key exists."""
        return self.client.exists(self._key(key, version))

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Add to an integer atomically, and keep its expiry. Raises ValueError if the key does not exist."""
        try:
            value = self.client.incr(self._key(key, version), delta, xx=True)
        except gimmal.NotAnInteger as error:
            raise TypeError(f"cannot increment key {key!r}: its value is not an integer of 64 bits") from error
        if value is None:
            raise ValueError(f"Key '{key}' not found")
        return value

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """Return the values of the keys that exist."""
        names = {self._key(key, version): key for key in keys}
        found = self.client.get_many(names)
        return {name: load(found[key], self._serializer) for key, name in names.items() if key in found}

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Store several values. The returned list of failed keys is empty, because a failure raises its error."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self.delete_many(data, version)
        else:
            entries = {self._key(key, version): dump(value, self._serializer) for key, value in data.items()}
            self.client.set_many(entries, ttl)
        return []

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        """Delete several keys."""
        self.client.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete all keys of the namespace. Locks stay held."""
        self.client.delete_prefix(self._namespace.prefix)

    def lock(self, name: str, *, lease: float = 30.0, timeout: float = math.inf) -> gimmal.Lock:
        """Return a lock as `Client.lock` does. Processes share it even if their caches differ in `VERSION`."""
        return self.client.lock(self._key(name, version=0), lease=lease, timeout=timeout)

    def _key(self, key: str, version: int | None) -> bytes:
        return self._namespace.key(self.make_and_validate_key(key, version))

    # The base class builds these from `aget` and `aset`: not atomically, and with one request for each key.
    aincr = sync_to_async(incr)
    ahas_key = sync_to_async(has_key)
    aget_many = sync_to_async(get_many)
    aset_many = sync_to_async(set_many)
    adelete_many = sync_to_async(delete_many)
