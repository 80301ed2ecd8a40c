"""Rate-limit storage for the package `limits`, Flask-Limiter and SlowAPI: `docs/how-to/integrations/caches.md`.

Importing this module registers the schemes `gimmal://` and `async+gimmal://`. A fixed window is a counter, and a
sliding window two counters. A moving window is a sorted set of hits by their time; a hit is added in a
transaction. Each key is created with its expiry.
"""

import math
import time
from collections.abc import Callable, Generator
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from limits.aio import storage as aio
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
from limits.storage.base import TimestampedSlidingWindow

import gimmal
from gimmal.contrib.entries import Namespace

_T = TypeVar("_T")
_Db: TypeAlias = gimmal.Client | gimmal.AsyncClient
_Transaction: TypeAlias = gimmal.Transaction | gimmal.AsyncTransaction
_Steps: TypeAlias = Generator[Any, Any, _T]
"""Yields what each call of a client returns, and receives its result. So it runs with both clients."""

_KEPT_LONGER_S: Final = 10.0
"""Time by which the key of a moving window outlives the window: the clocks of applications may differ."""


def _run_steps(steps: _Steps[_T]) -> _T:
    result = None
    try:
        while True:
            result = steps.send(result)
    except StopIteration as end:
        value: _T = end.value
        return value


async def _await_steps(steps: _Steps[_T]) -> _T:
    result = None
    try:
        while True:
            result = await steps.send(result)
    except StopIteration as end:
        value: _T = end.value
        return value


class _Hit(NamedTuple):
    """A member of a moving window: the total cost of all hits before and after this one, and its time as the score.

    So the cost of a window follows from its two ends. Names have one length, and sort hits of the same time.
    """

    before: int
    after: int
    at_s: float

    @staticmethod
    def name(before: int, cost: int) -> bytes:
        return b"%020d %020d" % (before, before + cost)

    @staticmethod
    def of(name: bytes, at_s: float) -> "_Hit":
        before, after = name.split()
        return _Hit(int(before), int(after), at_s)


class _Windows(TimestampedSlidingWindow):
    """The operations of both storages."""

    def __init__(self, key_prefix: str) -> None:
        self._namespace = Namespace(key_prefix and f"{key_prefix}:")

    def check(self, db: _Db) -> _Steps[None]:
        yield db.cluster()

    def reset(self, db: _Db) -> _Steps[int]:
        return int((yield db.delete_prefix(self._namespace.prefix)))

    def clear(self, db: _Db, key: str) -> _Steps[None]:
        yield db.delete_many([self._namespace.key(key), self._moving_key(key)])

    def incr(self, db: _Db, key: str, expiry: int, amount: int) -> _Steps[int]:
        return int((yield db.incr(self._namespace.key(key), amount, ttl=expiry)))

    def get(self, db: _Db, key: str) -> _Steps[int]:
        return int((yield db.get(self._namespace.key(key), 0)))

    def get_expiry(self, db: _Db, key: str) -> _Steps[float]:
        left_s: float = yield db.ttl(self._namespace.key(key))
        return max(0.0, left_s) + time.time()

    def acquire_entry(self, db: _Db, key: str, limit: int, expiry: int, amount: int) -> _Steps[bool]:
        hits = self._moving_key(key)

        def add_hit(tx: _Transaction) -> _Steps[bool]:
            now = time.time()
            oldest, latest = yield from self._ends(tx, hits, now - expiry)
            is_allowed = latest.after - oldest.before + amount <= limit
            if is_allowed and amount:
                tx.zadd(hits, {_Hit.name(latest.after, amount): max(now, latest.at_s)})
                tx.expire(hits, expiry + _KEPT_LONGER_S)
            return is_allowed

        run: Callable[[_Steps[bool]], Any] = _run_steps if isinstance(db, gimmal.Client) else _await_steps
        if is_allowed := bool((yield db.transact(lambda tx: run(add_hit(tx))))):
            yield db.zremrangebyscore(hits, -math.inf, time.time() - expiry)
        return is_allowed

    def get_moving_window(self, db: _Db, key: str, expiry: int) -> _Steps[tuple[float, int]]:
        now = time.time()
        oldest, latest = yield from self._ends(db, self._moving_key(key), now - expiry)
        cost = latest.after - oldest.before
        return (oldest.at_s, cost) if cost > 0 else (now, 0)

    def _ends(self, db: _Db | _Transaction, hits: bytes, start_s: float) -> _Steps[tuple[_Hit, _Hit]]:
        """Return the oldest hit after a time, and the latest of all. A missing one is a hit without a cost."""
        first = yield db.zrangebyscore(hits, math.nextafter(start_s, math.inf), math.inf, 0, 1, withscores=True)
        last = yield db.zrange(hits, -1, -1, withscores=True)
        latest = _Hit.of(*last[0]) if last else _Hit(0, 0, 0.0)
        return _Hit.of(*first[0]) if first else latest._replace(before=latest.after), latest

    def _moving_key(self, key: str) -> bytes:
        """Return a key that no counter has, so that a deployment can change its strategy."""
        return self._namespace.key(f"{key}/hits")

    def acquire_sliding_window_entry(self, db: _Db, key: str, limit: int, expiry: int, amount: int) -> _Steps[bool]:
        now = time.time()
        previous, previous_ttl, current, _ = yield from self.get_sliding_window(db, key, expiry, now)
        allowed = limit - math.floor(previous * previous_ttl / expiry)
        if current + amount > allowed:
            return False
        _, counter = self.sliding_window_keys(key, expiry, now)
        if (yield from self.incr(db, counter, 2 * expiry, amount)) <= allowed:
            return True
        yield db.decr(self._namespace.key(counter), amount, xx=True)  # concurrent hits were first
        return False

    def get_sliding_window(self, db: _Db, key: str, expiry: int, now: float) -> _Steps[tuple[int, float, int, float]]:
        counters = [self._namespace.key(name) for name in self.sliding_window_keys(key, expiry, now)]
        found = yield db.get_many(counters)
        previous, current = (found.get(counter, 0) for counter in counters)
        left_s = expiry - now % expiry
        return previous, left_s if previous else 0.0, current, left_s + expiry

    def clear_sliding_window(self, db: _Db, key: str, expiry: int) -> _Steps[None]:
        yield db.delete_many(map(self._namespace.key, self.sliding_window_keys(key, expiry, time.time())))


class GimmalStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """A storage for limits that counts hits in the cluster at `uri`. It supports all three strategies.

    Its keys start with `key_prefix` and a colon.
    """

    STORAGE_SCHEME = ["gimmal"]  # noqa: RUF012 - declared by the base class

    def __init__(self, uri: str, *, wrap_exceptions: bool = False, key_prefix: str = "limits") -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._url = uri
        self._windows = _Windows(key_prefix)

    @property
    def client(self) -> gimmal.Client:
        """The client of this process."""
        return gimmal.shared(self._url)

    def _run(self, operation: Callable[..., _Steps[_T]], *arguments: Any) -> _T:
        return _run_steps(operation(self.client, *arguments))

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` converts."""
        return gimmal.GimmalError

    def check(self) -> bool:
        """Return whether a node replies."""
        try:
            self._run(self._windows.check)
        except gimmal.GimmalError:
            return False
        return True

    def reset(self) -> int:
        """Delete all keys with the prefix and return their number."""
        return self._run(self._windows.reset)

    def clear(self, key: str) -> None:
        """Delete a fixed or moving window."""
        self._run(self._windows.clear, key)

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to a counter and return it. A new one expires after `expiry` seconds."""
        return self._run(self._windows.incr, key, expiry, amount)

    def get(self, key: str) -> int:
        """Return a counter."""
        return self._run(self._windows.get, key)

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a counter expires."""
        return self._run(self._windows.get_expiry, key)

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add hits to a moving window; return False if they exceed the limit."""
        return self._run(self._windows.acquire_entry, key, limit, expiry, amount)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the Unix time of the oldest hit in a moving window, and the cost of all hits."""
        return self._run(self._windows.get_moving_window, key, expiry)

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add hits to a sliding window; return False if they exceed the limit."""
        return self._run(self._windows.acquire_sliding_window_entry, key, limit, expiry, amount)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the hits of the previous period and the seconds for which they count, then those of this period."""
        return self._run(self._windows.get_sliding_window, key, expiry, time.time())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Delete a sliding window."""
        self._run(self._windows.clear_sliding_window, key, expiry)


class AsyncGimmalStorage(
    aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport, TimestampedSlidingWindow
):
    """The same as `GimmalStorage`, for `limits.aio`. Both use the same keys."""

    STORAGE_SCHEME = ["async+gimmal"]  # noqa: RUF012 - declared by the base class

    def __init__(self, uri: str, *, wrap_exceptions: bool = False, key_prefix: str = "limits") -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._url = uri.removeprefix("async+")
        self._windows = _Windows(key_prefix)

    async def _run(self, operation: Callable[..., _Steps[_T]], *arguments: Any) -> _T:
        return await _await_steps(operation(await gimmal.shared_async(self._url), *arguments))

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` converts."""
        return gimmal.GimmalError

    async def check(self) -> bool:
        """Return whether a node replies."""
        try:
            await self._run(self._windows.check)
        except gimmal.GimmalError:
            return False
        return True

    async def reset(self) -> int:
        """Delete all keys with the prefix and return their number."""
        return await self._run(self._windows.reset)

    async def clear(self, key: str) -> None:
        """Delete a fixed or moving window."""
        await self._run(self._windows.clear, key)

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to a counter and return it. A new one expires after `expiry` seconds."""
        return await self._run(self._windows.incr, key, expiry, amount)

    async def get(self, key: str) -> int:
        """Return a counter."""
        return await self._run(self._windows.get, key)

    async def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a counter expires."""
        return await self._run(self._windows.get_expiry, key)

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add hits to a moving window; return False if they exceed the limit."""
        return await self._run(self._windows.acquire_entry, key, limit, expiry, amount)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the Unix time of the oldest hit in a moving window, and the cost of all hits."""
        return await self._run(self._windows.get_moving_window, key, expiry)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add hits to a sliding window; return False if they exceed the limit."""
        return await self._run(self._windows.acquire_sliding_window_entry, key, limit, expiry, amount)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the hits of the previous period and the seconds for which they count, then those of this period."""
        return await self._run(self._windows.get_sliding_window, key, expiry, time.time())

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Delete a sliding window."""
        await self._run(self._windows.clear_sliding_window, key, expiry)
