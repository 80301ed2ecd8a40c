"""A storage for limits, and so for Flask-Limiter and SlowAPI: `docs/integrations/limits.md`.

Importing this module registers the scheme `gimmal://`. A fixed window is a counter, and a sliding window two counters.
A moving window is one list of hits that is replaced if its version is unchanged. Each key is created with its expiry.
"""

import math
import time
from typing import Final

from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
from limits.storage.base import TimestampedSlidingWindow

import gimmal
from gimmal.contrib.entries import Namespace

_ATTEMPTS_MAX: Final = 1_000


class GimmalStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """Counts hits in the cluster at `uri`, for all three strategies."""

    STORAGE_SCHEME = ["gimmal"]  # noqa: RUF012 - declared by the base class

    def __init__(self, uri: str, *, wrap_exceptions: bool = False, key_prefix: str = "limits:") -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._url = uri
        self._namespace = Namespace(key_prefix)

    @property
    def client(self) -> gimmal.Client:
        """The client of this process."""
        return gimmal.shared(self._url)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` converts."""
        return gimmal.GimmalError

    def check(self) -> bool:
        """Return whether a node replies."""
        try:
            self.client.cluster()
        except gimmal.GimmalError:
            return False
        return True

    def reset(self) -> int:
        """Delete all keys with the prefix and return their number."""
        return self.client.delete_prefix(self._namespace.prefix)

    def clear(self, key: str) -> None:
        """Delete a fixed or moving window."""
        self.client.delete_many([self._namespace.key(key), self._moving_key(key)])

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to a counter and return it. A new one expires after `expiry` seconds."""
        return self.client.incr(self._namespace.key(key), amount, ttl=expiry)

    def get(self, key: str) -> int:
        """Return a counter."""
        return int(self.client.get(self._namespace.key(key), 0))

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a counter expires."""
        return max(0.0, self.client.ttl(self._namespace.key(key))) + time.time()

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add hits to a moving window; return False if they exceed the limit."""
        for _ in range(_ATTEMPTS_MAX):
            hits, version = self._recent_hits(key, expiry)
            if sum(cost for _, cost in hits) + amount > limit:
                return False
            if self.client.set(self._moving_key(key), [*hits, (time.time(), amount)], ttl=expiry, if_version=version):
                return True
        raise gimmal.Overloaded(f"cannot count a hit of {key!r}: too many concurrent hits; use another strategy")

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the Unix time of the oldest hit in a moving window, and the cost of all hits."""
        hits, _ = self._recent_hits(key, expiry)
        return min((at for at, _ in hits), default=time.time()), sum(cost for _, cost in hits)

    def _moving_key(self, key: str) -> bytes:
        """Return a key that no counter has, so that a deployment can change its strategy."""
        return self._namespace.key(f"{key}/moving")

    def _recent_hits(self, key: str, expiry: int) -> tuple[list[tuple[float, int]], int]:
        """Return the time and cost of each hit in a moving window, and its version."""
        hits, version = self.client.get_versioned(self._moving_key(key)) or ([], 0)
        start = time.time() - expiry
        return [(at, cost) for at, cost in hits if at > start], version

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add hits to a sliding window; return False if they exceed the limit."""
        now = time.time()
        previous, previous_ttl, current, _ = self._sliding_window(key, expiry, now)
        allowed = limit - math.floor(previous * previous_ttl / expiry)
        if current + amount > allowed:
            return False
        _, counter = self.sliding_window_keys(key, expiry, now)
        if self.incr(counter, 2 * expiry, amount) <= allowed:
            return True
        self.client.decr(self._namespace.key(counter), amount, xx=True)  # concurrent hits were first
        return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the hits of the previous period and the seconds for which they count, then those of this period."""
        return self._sliding_window(key, expiry, time.time())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Delete a sliding window."""
        self.client.delete_many(map(self._namespace.key, self.sliding_window_keys(key, expiry, time.time())))

    def _sliding_window(self, key: str, expiry: int, now: float) -> tuple[int, float, int, float]:
        counters = [self._namespace.key(name) for name in self.sliding_window_keys(key, expiry, now)]
        found = self.client.get_many(counters)
        previous, current = (found.get(counter, 0) for counter in counters)
        left_s = expiry - now % expiry
        return previous, left_s if previous else 0.0, current, left_s + expiry
