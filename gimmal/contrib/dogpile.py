"""A backend for dogpile.cache, which an entry point registers as `gimmal`: `docs/integrations/dogpile.md`."""

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Final

from dogpile.cache.api import NO_VALUE, BytesBackend, CacheMutex

import gimmal
from gimmal.contrib.entries import Namespace

logger = logging.getLogger("gimmal.contrib")

_ARGUMENTS: Final = ("url", "key_prefix", "ttl", "distributed_lock", "lock_timeout")


class GimmalBackend(BytesBackend):
    """Stores the values of a region in a cluster. With `distributed_lock`, one process at a time creates a value."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        if "url" not in arguments:
            raise gimmal.ConfigError("cannot configure the region: pass the argument url, as gimmal://a:7700,b:7700")
        if unknown := sorted(arguments.keys() - _ARGUMENTS):  # backends of dogpile.cache must accept them
            logger.warning("arguments of the region ignored: %s; the backend has %s", unknown, ", ".join(_ARGUMENTS))
        self._url: str = arguments["url"]
        self._key = Namespace(arguments.get("key_prefix", "dogpile:")).key
        self._ttl_s: float | None = arguments.get("ttl")
        self._has_locks = bool(arguments.get("distributed_lock"))
        self._lease_s: float = arguments.get("lock_timeout", 30.0)

    @property
    def client(self) -> gimmal.Client:
        """The client of this process."""
        return gimmal.shared(self._url)

    def get_mutex(self, key: str) -> CacheMutex | None:
        """Return the lock of a key, or None if the region uses locks between threads."""
        return _Mutex(self.client, self._key(key), self._lease_s) if self._has_locks else None

    def has_lock_timeout(self) -> bool:
        """Return whether locks expire."""
        return self._has_locks

    def get_serialized(self, key: str) -> Any:
        """Return a value, or `NO_VALUE`."""
        return self.client.get(self._key(key), NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> list[Any]:
        """Return a value or `NO_VALUE` for each key."""
        stored_keys = [self._key(key) for key in keys]
        found = self.client.get_many(stored_keys)
        return [found.get(key, NO_VALUE) for key in stored_keys]

    def set_serialized(self, key: str, value: bytes) -> None:
        """Store a value."""
        self.client.set(self._key(key), value, ttl=self._ttl_s)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        """Store several values."""
        self.client.set_many({self._key(key): value for key, value in mapping.items()}, self._ttl_s)

    def delete(self, key: str) -> None:
        """Delete a key."""
        self.client.delete(self._key(key))

    def delete_multi(self, keys: Iterable[str]) -> None:
        """Delete several keys."""
        self.client.delete_many(map(self._key, keys))


class _Mutex(CacheMutex):
    """A lock of the client with the interface of dogpile.cache."""

    def __init__(self, client: gimmal.Client, name: bytes, lease_s: float) -> None:
        self._client = client
        self._name = name
        self._lock = client.lock(name, lease=lease_s)

    def acquire(self, wait: bool = True) -> bool:  # noqa: FBT001, FBT002 - the signature of the base class
        """Acquire the lock; without `wait`, return False if it is held."""
        return self._lock.acquire(None if wait else 0)

    def release(self) -> None:
        """Release the lock. An expired lease is only logged, because the created value is still valid."""
        try:
            self._lock.release()
        except gimmal.StaleLease:
            logger.warning("lock expired while its value was created: %r; raise lock_timeout", self._name)

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return self._client.exists(b"lock:" + self._name)
