"""A backend for dogpile.cache, which an entry point registers as `gimmal`: `docs/how-to/integrations/caches.md`."""

import logging
import threading
from collections.abc import Iterable, Mapping
from typing import Any, Final

from dogpile.cache.api import NO_VALUE, BytesBackend, CacheMutex

import gimmal
from gimmal.contrib.entries import ENDLESS_LEASE_S, Namespace, lock_key
from gimmal.contrib.outages import LenientCache, ignorable

logger = logging.getLogger("gimmal.contrib")

_ARGUMENTS: Final = (
    *("url", "key_prefix", "ttl", "redis_expiration_time", "ignore_errors", "keep"),
    *("distributed_lock", "lock_timeout", "thread_local_lock"),
)
_REFUSED_ARGUMENTS: Final = (
    *("host", "port", "db", "username", "password", "ssl", "connection_pool", "connection_kwargs"),
    *("socket_timeout", "socket_connect_timeout", "socket_keepalive", "socket_keepalive_options"),
    *("lock_sleep", "lock_blocking", "lock_blocking_timeout", "lock_prefix"),
    *("sentinels", "service_name", "sentinel_kwargs", "startup_nodes"),
)
"""The other arguments of the backends for Redis."""


class GimmalBackend(LenientCache, BytesBackend):
    """Stores the values of a region in a cluster. With `distributed_lock`, one process at a time creates a value."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        if "url" not in arguments:
            raise gimmal.ConfigError("cannot configure the region: pass the argument url, as gimmal://a:7700,b:7700")
        if refused := [name for name in _REFUSED_ARGUMENTS if name in arguments]:
            raise gimmal.ConfigError(
                f"cannot configure the region: the backend does not support {', '.join(refused)}. The url names the "
                f"nodes, the timeout and the key file; the arguments are {', '.join(_ARGUMENTS)}"
            )
        if "ttl" in arguments and "redis_expiration_time" in arguments:
            raise gimmal.ConfigError(
                "cannot configure the region: ttl and redis_expiration_time mean the same; remove one"
            )
        if unknown := sorted(arguments.keys() - _ARGUMENTS):  # backends of dogpile.cache must accept them
            logger.warning("arguments of the region ignored: %s; the backend has %s", unknown, ", ".join(_ARGUMENTS))
        self.ignore_errors = bool(arguments.get("ignore_errors"))
        self._keeps_all = bool(arguments.get("keep"))
        self._url: str = arguments["url"]
        self._key = Namespace(arguments.get("key_prefix", "dogpile:")).key
        self._ttl_s: float | None = arguments.get("ttl", arguments.get("redis_expiration_time")) or None
        self._has_locks = bool(arguments.get("distributed_lock"))
        self._lease_s: float | None = arguments.get("lock_timeout", 30.0)

    @property
    def client(self) -> gimmal.Client:
        """The client of this process."""
        return gimmal.shared(self._url)

    def get_mutex(self, key: str) -> CacheMutex | None:
        """Return the lock of a key, or None if the region uses locks between threads."""
        return _Mutex(self, self._key(key), self._lease_s or ENDLESS_LEASE_S) if self._has_locks else None

    def has_lock_timeout(self) -> bool:
        """Return whether locks expire."""
        return self._has_locks and bool(self._lease_s)

    def get_serialized(self, key: str) -> Any:
        """Return a value, or `NO_VALUE`."""
        return self.get_serialized_multi([key])[0]

    def get_serialized_multi(self, keys: Iterable[str]) -> list[Any]:
        """Return a value or `NO_VALUE` for each key."""
        stored_keys = [self._key(key) for key in keys]
        found = self.attempt(lambda: self.client.get_many(stored_keys)) or {}
        return [found.get(key, NO_VALUE) for key in stored_keys]

    @ignorable
    def set_serialized(self, key: str, value: bytes) -> None:
        """Store a value."""
        self.client.set(self._key(key), value, cache=not self._keeps_all, ttl=self._ttl_s)

    @ignorable
    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        """Store several values."""
        entries = {self._key(key): value for key, value in mapping.items()}
        self.client._set_entries(entries, self._ttl_s, kept=entries if self._keeps_all else ())

    @ignorable
    def delete(self, key: str) -> None:
        """Delete a key."""
        self.client.delete(self._key(key))

    @ignorable
    def delete_multi(self, keys: Iterable[str]) -> None:
        """Delete several keys."""
        self.client.delete_many(map(self._key, keys))


class _Mutex(CacheMutex):
    """A lock of the client with the interface of dogpile.cache. Any thread can release it."""

    def __init__(self, backend: GimmalBackend, name: bytes, lease_s: float) -> None:
        self._backend = backend
        self._name = name
        self._lease_s = lease_s
        self._lock_by_thread: dict[int, gimmal.Lock | None] = {}  # None: it continues without the lock

    def acquire(self, wait: bool = True) -> bool:  # noqa: FBT001, FBT002 - the signature of the base class
        """Acquire the lock; without `wait`, return False if it is held. After an ignored error, continue without it."""
        lock = self._backend.attempt(lambda: self._backend.client.lock(self._name, lease=self._lease_s))
        is_acquired = lock and self._backend.attempt(lambda: lock.acquire(None if wait else 0))
        if is_acquired is False:
            return False
        self._lock_by_thread[threading.get_ident()] = lock if is_acquired else None
        return True

    def release(self) -> None:
        """Release the lock. An expired lease is only logged, because the created value is still valid."""
        thread = threading.get_ident()
        if thread not in self._lock_by_thread:  # an `async_creation_runner` releases it in another thread
            thread = next(iter(self._lock_by_thread.copy()), thread)
        try:
            if (lock := self._lock_by_thread.pop(thread, None)) is not None:
                self._backend.attempt(lock.release)
        except gimmal.StaleLease:
            logger.warning("lock expired while its value was created: %r; raise lock_timeout", self._name)

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return bool(self._backend.attempt(lambda: self._backend.client.exists(lock_key(self._name))))
