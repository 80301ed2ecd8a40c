"""A backend for Django's cache framework, with the additional methods of django-redis.

Django creates a backend for each thread and task. All of them use the shared client of the process.
"""

import copy
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from itertools import islice
from typing import Any, Final, Self

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, get_key_func
from django.core.exceptions import ImproperlyConfigured

import gimmal
from gimmal.client.calls.halving import delete_all, read_all
from gimmal.contrib.django.lock import CacheLock
from gimmal.contrib.django.options import (
    check_options,
    configured_prefixes,
    ignores_errors,
    logger_for_ignored_errors,
    max_age_of,
    namespace_of,
    serializer_of,
)
from gimmal.contrib.entries import dump, load, store
from gimmal.contrib.outages import LenientCache, ignorable
from gimmal.wire.limits import CHANNEL_BYTES_MAX, TTL_MS_MAX
from gimmal.wire.patterns import Patterns
from gimmal.wire.quoting import quoted

_SOME_VERSION: Final = 918_273_645  # shows where a KEY_FUNCTION puts the version
_DELETED_AT_ONCE: Final = 1_000
_KEPT_NAMES: Final = re.compile(r"django\.contrib\.sessions\.cache(?!d_db)|throttle_")
"""The start of sessions that have no copy in a database, and of the rate limits of Django REST framework."""
_used_prefixes: Final[set[bytes]] = set()
"""The namespaces of this process, also of the caches that were created without an entry in `CACHES`."""


class GimmalCache(LenientCache, BaseCache):
    """A Django cache backend. Set its `LOCATION` to the URL of a cluster.

    A full node evicts entries, but not sessions, locks, or the keys that `add`, `nx` and `incr` create. With the option
    `keep`, it evicts none.

    With the option `IGNORE_EXCEPTIONS`, a cluster error is not raised. `get` and `get_many` then report a miss, and the
    other methods return None. `iter_keys` and locks still raise the error.
    """

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        if not location or type(location) is not str:
            raise ImproperlyConfigured("cannot create the cache: set LOCATION to one URL, as gimmal://a:7700,b:7700")
        options = params.get("OPTIONS", {})
        check_options(options)
        self._serializer = serializer_of(options)
        self._namespace = namespace_of(options)
        _used_prefixes.add(self._namespace.prefix)
        self._max_age_s = max_age_of(options)
        self._keeps_all = bool(options.get("keep"))
        self.ignore_errors = ignores_errors(options)
        self._reverse_key = get_key_func(params.get("REVERSE_KEY_FUNCTION") or _reverse_key)
        self._url = location

    @property
    def client(self) -> gimmal.Client:
        """This process's gimmal client, which you can also use for queues and channels."""
        return gimmal.shared(self._url)

    def strict(self) -> Self:
        """Return a cache with the same entries that ignores no errors, returns no old values, and keeps its writes."""
        cache = copy.copy(self)
        cache.ignore_errors, cache._max_age_s, cache._keeps_all = False, None, True
        return cache

    def log_ignored(self, error: Exception) -> None:
        """Log an ignored error; each one, if the settings of django-redis ask for that."""
        if logger := logger_for_ignored_errors():
            logger.error("cache error ignored", exc_info=error)
        else:
            super().log_ignored(error)

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the time to live in seconds: None without expiry, 0 if it has passed, and at most 100 years."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else min(max(0.0, float(seconds)), TTL_MS_MAX / 1000)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        """Return a value, or `default`. With the option `max_age`, it may be that many seconds old."""
        stored = self.attempt(lambda: self.client.get(self._key(key, version), max_age=self._max_age_s))
        return default if stored is None else load(stored, self._serializer)

    @ignorable
    def set(
        self,
        key: str,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Store a value, and return whether it was stored. With `nx` the key must be new, with `xx` it must exist."""
        stored_key = self._key(key, version)
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return not self.client.exists(stored_key) if nx else self.client.delete(stored_key)
        stored = dump(value, self._serializer)
        return self.client.set(stored_key, stored, cache=not (nx or self._keeps(key)), ttl=ttl, nx=nx, xx=xx)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool | None:
        """Store a value only if the key does not exist. Return whether it was stored. It is not marked as cache."""
        return self.set(key, value, timeout, version, nx=True)

    def get_or_set(self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        """Return a value. If it is missing, first store `default`, or its result if it is callable."""
        if (found := self.get(key, self._missing_key, version)) is not self._missing_key:
            return found
        return self._fill(key, default() if callable(default) else default, timeout, version)

    async def aget_or_set(
        self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Do the same as `get_or_set`."""
        if (found := await self.aget(key, self._missing_key, version)) is not self._missing_key:
            return found
        return await sync_to_async(self._fill)(key, default() if callable(default) else default, timeout, version)

    def _fill(self, key: str, value: Any, timeout: Any, version: int | None) -> Any:
        """Store a missing entry, and return the value of the first writer. The base class uses `add`, which keeps."""
        if (ttl := self.get_backend_timeout(timeout)) != 0:
            stored_key, stored = self._key(key, version), dump(value, self._serializer)
            self.attempt(lambda: self.client.set(stored_key, stored, cache=not self._keeps(key), ttl=ttl, nx=True))
        return self.get(key, value, version)

    @ignorable
    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set the expiry of a key; return whether it exists."""
        stored_key, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        if ttl is None:
            return self.client.persist(stored_key) or self.client.exists(stored_key)
        return self.client.expire(stored_key, ttl) if ttl else self.client.delete(stored_key)

    @ignorable
    def delete(self, key: str, version: int | None = None) -> bool:
        """Delete a key; return whether it existed."""
        return self.client.delete(self._key(key, version))

    @ignorable
    def has_key(self, key: str, version: int | None = None) -> bool:
        """Return whether a key exists."""
        return self.client.exists(self._key(key, version))

    @ignorable
    def incr(self, key: str, delta: int = 1, version: int | None = None, *, ignore_key_check: bool = False) -> int:
        """Add to an integer atomically, and keep its expiry.

        Raises ValueError if the key does not exist. With `ignore_key_check`, it is created without an expiry instead.
        """
        db, stored_key = self.client, self._key(key, version)
        try:
            value = db.incr(stored_key, delta) if ignore_key_check else db.incr(stored_key, delta, xx=True)
        except (gimmal.NotAnInteger, gimmal.WrongType) as error:
            raise TypeError(f"cannot increment key {quoted(key)}: its value is not an integer of 64 bits") from error
        if value is None:
            raise ValueError(f"Key {quoted(key)} not found")
        return value

    @ignorable
    def incr_version(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Move a value and its expiry to another version, not atomically; return that version.

        Raises ValueError if the key does not exist.
        """
        version = self.version if version is None else version
        db, stored_key = self.client, self._key(key, version)
        stored, left_s = db.get(stored_key), db.ttl(stored_key)
        if stored is None or left_s in (0, -2):
            raise ValueError(f"Key {quoted(key)} not found")
        is_cache = db.is_cache(stored_key)
        db.set(self._key(key, version + delta), stored, cache=is_cache, ttl=None if left_s == -1 else left_s)
        db.delete(stored_key)
        return version + delta

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """Return the values of the keys that exist."""
        names = {self._key(key, version): key for key in keys}
        found = self.attempt(lambda: read_all(self.client.get_many, names)) or {}
        return {name: load(found[key], self._serializer) for key, name in names.items() if key in found}

    @ignorable
    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Store several values. The returned list of failed keys is empty, because a failure raises its error."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            delete_all(self.client.delete_many, [self._key(key, version) for key in data])
        else:
            entries = {self._key(key, version): dump(value, self._serializer) for key, value in data.items()}
            store(self.client, entries, ttl, kept={self._key(key, version) for key in data if self._keeps(key)})
        return []

    @ignorable
    def delete_many(self, keys: Iterable[str], version: int | None = None) -> int | None:
        """Delete several keys; return how many existed. Without keys it returns None, as Django requires."""
        stored_keys = [self._key(key, version) for key in keys]
        return delete_all(self.client.delete_many, stored_keys) if stored_keys else None

    @ignorable
    def clear(self) -> None:
        """Delete all keys of the namespace, except those of another cache whose namespace begins with it.

        Locks stay held.
        """
        own = self._namespace.prefix
        known = {*_used_prefixes, *configured_prefixes()}
        inner = tuple(prefix for prefix in known if prefix != own and prefix.startswith(own))
        if not inner:
            self.client.delete_prefix(own)
        else:
            # With its KEY_PREFIX, the keys of this cache may in turn be in such a namespace. Their version shows them.
            start, _, _ = self._key("", _SOME_VERSION).partition(b"%d" % _SOME_VERSION)
            starts = (self._key("", None), *[b"%b%d" % (start, digit) for digit in range(10)])
            within = starts if start.startswith(inner) else ()
            keys = (key for key in self.client.scan(own) if not key.startswith(inner) or key.startswith(within))
            while batch := list(islice(keys, _DELETED_AT_ONCE)):
                self.client.delete_many(batch)

    # The base class builds these from `aget` and `aset`: not atomically, and with one request for each key.
    aincr = sync_to_async(incr)
    aincr_version = sync_to_async(incr_version)
    ahas_key = sync_to_async(has_key)
    aget_many = sync_to_async(get_many)
    aset_many = sync_to_async(set_many)
    adelete_many = sync_to_async(delete_many)

    # -- as in django-redis -----------------------------------------------------------------------------------

    @ignorable
    def ttl(self, key: str, version: int | None = None) -> int | None:
        """Return the whole seconds until a key expires; None if it does not expire, 0 if there is no such key."""
        left_s = self.client.ttl(self._key(key, version))
        return None if left_s == -1 else max(0, math.floor(left_s + 0.5))

    def expire(self, key: str, timeout: float | timedelta, version: int | None = None) -> bool | None:
        """Make a key expire in `timeout` seconds, and return whether it exists."""
        if timeout is None:
            raise TypeError(f"cannot set the expiry of key {quoted(key)} to None: use `persist`")
        return self.touch(key, timeout.total_seconds() if isinstance(timeout, timedelta) else timeout, version)

    @ignorable
    def persist(self, key: str, version: int | None = None) -> bool:
        """Remove the expiry of a key; return False if it had none, or if there is no such key."""
        return self.client.persist(self._key(key, version))

    @ignorable
    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a Redis glob pattern, such as `user:*`, in no particular order."""
        return list(dict.fromkeys(self.iter_keys(search, version=version)))

    def iter_keys(self, search: str, itersize: int | None = None, *, version: int | None = None) -> Iterator[str]:
        """Yield the keys that match a pattern, some possibly twice. As in Redis, `itersize` is only a hint."""
        for stored_key in self._matching(search, version, self.key_prefix):
            yield self._reverse_key(stored_key.removeprefix(self._namespace.prefix).decode(errors="replace"))

    @ignorable
    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, *, itersize: int | None = None
    ) -> int:
        """Delete the keys that match a pattern, and return their number. `prefix` replaces `KEY_PREFIX`."""
        found, deleted = self._matching(pattern, version, self.key_prefix if prefix is None else prefix), 0
        while stored_keys := list(islice(found, min(itersize or _DELETED_AT_ONCE, _DELETED_AT_ONCE))):
            deleted += self.client.delete_many(stored_keys)
        return deleted

    def lock(
        self,
        key: str,
        *,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
    ) -> CacheLock:
        """Return a lock, without acquiring it yet. Processes share it even if their caches differ in `VERSION`.

        The lock expires after `timeout` seconds, or never if that is None. With `blocking`, `acquire` waits for up to
        `blocking_timeout` seconds, or without a limit if that is None. A waiter does not poll but is woken at once, so
        it notices a release sooner than with any `sleep`. With `thread_local`, only the thread that has acquired the
        lock can release it.
        """
        return CacheLock(
            lambda: self.client,
            self._key(key, version=0),
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )

    # -- stored keys ------------------------------------------------------------------------------------------

    def _key(self, key: str, version: int | None) -> bytes:
        return self._namespace.key(self.make_and_validate_key(key, version))

    def _keeps(self, key: str) -> bool:
        return self._keeps_all or _KEPT_NAMES.match(str(key)) is not None

    def _matching(self, search: str, version: int | None, key_prefix: str) -> Iterator[bytes]:
        """Yield the stored keys that match a pattern. The nodes compare its literal start."""
        escaped_prefix = re.sub(r"[*?\[\\]", r"\\\g<0>", key_prefix)
        pattern = self.key_func(search, escaped_prefix, self.version if version is None else version).encode()
        if len(pattern) > CHANNEL_BYTES_MAX:
            raise ValueError(
                f"cannot use the pattern: with KEY_PREFIX and VERSION it exceeds {CHANNEL_BYTES_MAX} bytes"
            )
        patterns, namespace = Patterns[bytes](), self._namespace.prefix
        patterns.add(pattern, pattern)
        for stored_key in self.client.scan(namespace + re.split(rb"[*?\[\\]", pattern)[0]):
            if patterns.matching(stored_key.removeprefix(namespace)):
                yield stored_key


def _reverse_key(key: str) -> str:
    """Return the name for a result of Django's default `KEY_FUNCTION`."""
    return key.split(":", 2)[2]
