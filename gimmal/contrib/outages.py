"""Error handling that the adapters share for an unavailable cluster: caches can ignore errors, task queues retry."""

import logging
import math
import time
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from gimmal.errors import CLUSTER_ERRORS
from gimmal.timing.backoff import SLOW_RETRY_S

_P = ParamSpec("_P")
_T = TypeVar("_T")

logger = logging.getLogger("gimmal.contrib")

RESULT_RETRY_S: Final = 60.0
"""How long a worker retries to store a result. Afterwards it gives up, and the task is redelivered."""
_WARN_EVERY_S: Final = 60.0


def result_pauses() -> Iterator[float]:
    """Yield the seconds to pause after each failed attempt to store a result, until `RESULT_RETRY_S` have passed."""
    give_up_at = time.monotonic() + RESULT_RETRY_S
    while time.monotonic() < give_up_at:
        yield SLOW_RETRY_S


class _IgnoredErrors:
    """Logs one ignored error a minute. An outage would otherwise log a line for each call."""

    def __init__(self) -> None:
        self._warned_at_s = -math.inf

    def warn(self, error: Exception) -> None:
        if (now := time.monotonic()) >= self._warned_at_s + _WARN_EVERY_S:
            self._warned_at_s = now
            logger.warning("cache error ignored, further ones are not logged for a minute: %r", error)


_ignored_errors: Final = _IgnoredErrors()


class LenientCache:
    """A cache that ignores `CLUSTER_ERRORS` if `ignore_errors` is set."""

    ignore_errors: bool

    def attempt(self, call: Callable[[], _T]) -> _T | None:
        """Return the result of a call, or None after an error that is ignored."""
        try:
            return call()
        except CLUSTER_ERRORS as error:
            if not self.ignore_errors:
                raise
            self.log_ignored(error)
            return None

    def log_ignored(self, error: Exception) -> None:
        """Log an ignored error."""
        _ignored_errors.warn(error)


_Cache = TypeVar("_Cache", bound=LenientCache)


def ignorable(method: Callable[Concatenate[_Cache, _P], _T]) -> Callable[Concatenate[_Cache, _P], _T | None]:
    """Let a method return None after an error that its cache ignores."""

    @wraps(method)
    def call(cache: _Cache, /, *arguments: Any, **options: Any) -> _T | None:
        return cache.attempt(lambda: method(cache, *arguments, **options))

    return call
