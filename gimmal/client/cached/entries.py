"""The logic of `@db.cached`: looks up and stores results, and lets one caller compute a missing one while others wait.

An entry is a key (`identity.py`). Its value is one of these:

| value | a caller that finds it |
|---|---|
| a result (`results.py`) | returns it |
| a placeholder: a caller computes the result | watches the key, and computes too after its `wait` |
| `_FAILED`: the function has raised an error | computes at once, so that waiters do not fail one after the other |

A placeholder and `_FAILED` expire after the lease, which each computing caller renews. A caller stores its result with
a compare-and-set on their version, so the first result wins. `invalidate` deletes them too, so a computation that began
before the invalidation cannot store its stale result. Only a result is marked as cache, because the eviction of a
placeholder would let a second caller compute.
"""

import inspect
import logging
import math
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypedDict

from gimmal.client.cached.identity import CallId, CallIds
from gimmal.client.cached.results import Results, is_result
from gimmal.client.calls.commands import Commands, new_ttl_to_ms, ttl_to_ms
from gimmal.client.calls.flows import BackgroundStep, Flow
from gimmal.client.calls.numbers import Duration, seconds
from gimmal.client.core.read_cache import ReadCache
from gimmal.client.keys import claims
from gimmal.client.keys.leases import Lease
from gimmal.client.keys.recent import read_and_keep
from gimmal.client.keys.watch import wait_for_records
from gimmal.client.net.transport import check_timeout
from gimmal.client.values.encoding import Values
from gimmal.errors import InvalidArgument
from gimmal.store import keys as kv
from gimmal.store.cache import as_cache
from gimmal.store.key_state import VERSION_BYTES, version_of
from gimmal.system.calls import read_clock_with_sleep
from gimmal.wire.codec import pack_value

logger = logging.getLogger("gimmal.client")

_FAILED: Final = pack_value("failed")
_WATCH_S: Final = 5.0
"""The longest wait of one request. A waiter notices an outage after it."""
_WARN_EVERY_S: Final = 60.0


class CacheOptions(TypedDict, total=False):
    """The options of a cached function. Times are seconds or a `timedelta`.

    Attributes:
        ttl: how long a result is valid, in seconds. Without it, results do not expire.
        max_age: the seconds for which a client may repeat a result from its own memory, without a request; at most
            `ttl`. It notices the expiry, and an `invalidate` by another client, that much later. Off by default.
        name: identifies the function in the cache. The default is its module or script and its name. You must give
            a name for a nested function, a function in a notebook, a lambda, a `partial` or a bound method.
        version: change it when the function changes, so that the old results are no longer used.
        key: a function that receives the arguments and returns what identifies the call. Without it, the arguments
            themselves identify the call, and must be plain values, sets or enum members.
        wait: the seconds after which a waiting caller computes the result itself; 10 by default.
        lease: the seconds after which a waiting caller takes over from a process that has died while computing. The
            client renews the lease for as long as the function runs. The default is 5.
        timeout: the timeout of the requests to the cluster, in seconds. The default is the client's timeout.
            For `cache_clear`, it limits the whole call.
    """

    ttl: Duration | None
    max_age: Duration | None
    name: str | None
    version: int | str | None
    key: Callable[..., Any] | None
    wait: Duration
    lease: Duration
    timeout: Duration | None


class CacheSettings:
    """`CacheOptions` with their defaults. Raises InvalidArgument or TypeError if one is not valid."""

    def __init__(
        self,
        *,
        ttl: Duration | None = None,
        max_age: Duration | None = None,
        name: str | None = None,
        version: int | str | None = None,
        key: Callable[..., Any] | None = None,
        wait: Duration = 10.0,
        lease: Duration = 5.0,
        timeout: Duration | None = None,
    ) -> None:
        if not isinstance(name, str | None):
            raise TypeError(f"name must be a str, not {type(name).__name__}")
        if name == "":
            raise InvalidArgument("the name of a cached function cannot be empty")
        if type(version) not in (int, str, type(None)):
            raise TypeError(f"version must be an int or a str, not {type(version).__name__}")
        if key is not None and not callable(key):
            raise TypeError(
                f"key must be a function with the same parameters as the cached one, not {type(key).__name__}"
            )
        self.ttl_ms = new_ttl_to_ms(ttl)
        self.max_age_s = 0.0 if max_age is None else seconds("max_age", max_age)
        if ttl is not None and self.max_age_s > seconds("ttl", ttl):
            raise InvalidArgument(f"max_age must be at most the ttl of {ttl!r}, not {max_age!r}")
        self.timeout_s = None if timeout is None else check_timeout(timeout)
        self.name = name
        self.version = version
        self.key = key
        self.wait_s = seconds("wait", wait)
        self.lease_s = seconds("lease", lease, above_zero=True)


class Hit(NamedTuple):
    """A stored result."""

    result: Any


class Miss(NamedTuple):
    """A caller that computes. It may store its result while it has the lease. If it `is_owner`, others wait for it."""

    lease: Lease
    is_owner: bool = False


class Entries:
    """The entries of one function."""

    def __init__(
        self, function: Callable[..., Any], name: str, values: Values, settings: CacheSettings, prefix: str = ""
    ) -> None:
        self.settings = settings
        self.ids = CallIds(function, name, settings.version, settings.key, prefix)
        self.results = Results(function, name, values)
        self._name = name
        self._warned_at: dict[str, float] = {}

    def look_up(self, commands: Commands, cache: ReadCache, call: CallId) -> Flow[Hit | Miss]:
        """Return the result, after waiting for the caller that computes it; or else let this caller compute it."""

        def miss(version: int) -> Miss:
            return Miss(Lease(commands, key, version, self.settings.lease_s, read_clock_with_sleep()))

        key, give_up_at = call.key, time.monotonic() + self.settings.wait_s
        record = yield from self._read(commands, cache, key)
        while True:
            if record is None:
                if lease := (yield from claims.claim(commands, key, self.settings.lease_s, is_renewed=True)):
                    return Miss(lease, is_owner=True)
                record = yield commands.one((kv.GET, key))
                continue
            version, stored = version_of(record), record[VERSION_BYTES:]
            if is_result(stored):
                if hit := self._hit(stored, call):
                    return hit
                yield commands.delete(key, version)
                record = None
            elif stored == _FAILED:
                return miss(version)
            elif (left_s := give_up_at - time.monotonic()) > 0:
                record = (yield from wait_for_records(commands, {key: version}, min(left_s, _WATCH_S))).get(key, record)
            else:
                if self.settings.wait_s:
                    self.warn("computing a second time", f"no result within wait={self.settings.wait_s:g} s")
                return miss(version)

    def _read(self, commands: Commands, cache: ReadCache, key: bytes) -> Flow[Any]:
        """Return the record of an entry. Only a result may be `max_age` old: an old placeholder would hide one."""
        if not self.settings.max_age_s:
            return (yield commands.one((kv.GET, key)))
        if entry := cache.find(key, read_clock_with_sleep() - self.settings.max_age_s):
            _, record = entry.state
            if record and is_result(record, VERSION_BYTES):
                return record
        return (yield from read_and_keep(commands, cache, key))

    def _hit(self, stored: bytes, call: CallId) -> Hit | None:
        """Return a stored result, or None if it has to be replaced, for example because its class has changed."""
        try:
            result, variant = self.results.decode(stored)
        except Exception as error:  # noqa: BLE001 - a user's serializer or validator may raise anything
            self.warn("replacing a result that cannot be read", repr(error))
            return None
        return Hit(result) if variant == call.variant else None

    def store(self, commands: Commands, miss: Miss, stored: bytes) -> Flow[None]:
        """Store a result, unless the entry was deleted, has expired, or has the result of another caller."""
        lease = miss.lease
        command = kv.set_command(lease.key, stored, ttl_ms=self.settings.ttl_ms, if_version=lease.version)
        if not (yield commands.one(as_cache(command))) and lease.has_run_out(read_clock_with_sleep()):
            advice = "if the function blocks its event loop or holds the interpreter lock, use a longer lease"
            self.warn("result not cached", f"its lease of {lease.seconds:g} s was not renewed in time; {advice}")

    def give_up(self, commands: Commands, miss: Miss, error: BaseException) -> Flow[None]:
        """End the wait of the others, in the background. After a failure all compute, after an interrupt only one."""
        if isinstance(error, Exception):
            lease_ms = ttl_to_ms(self.settings.lease_s)
            yield BackgroundStep(
                commands.one(kv.set_command(miss.lease.key, _FAILED, ttl_ms=lease_ms, if_version=miss.lease.version))
            )
        else:
            yield BackgroundStep(commands.delete(miss.lease.key, miss.lease.version))

    def warn(self, event: str, detail: str) -> None:
        """Log an event once a minute. An outage would otherwise log a line for each call."""
        if (now := time.monotonic()) >= self._warned_at.get(event, -math.inf) + _WARN_EVERY_S:
            self._warned_at[event] = now
            logger.warning("%s for %s, not logged again for a minute: %s", event, self._name, detail)


def check_function(function: object, *, awaits: bool) -> None:
    """Raise TypeError unless a function is of the kind that a client can cache."""
    if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"cannot cache {function!r}: expected a function that returns its result")
    if inspect.iscoroutinefunction(function) != awaits:
        raise TypeError(f"cannot cache {function!r}: use the asyncio client for coroutine functions, and only for them")
