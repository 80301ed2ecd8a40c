"""A result backend for Celery. A result is a key, and the channel of the same name announces that it is ready.

A waiting client subscribes first and reads then, so it misses no result. It also reads after a gap, and every 5 s: a
worker can fail between storing and announcing.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from itertools import islice
from queue import Empty, SimpleQueue
from typing import Any, Final

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend

import gimmal
from gimmal.contrib.prefetch import TRANSIENT_ERRORS

Meta = dict[str, Any]

_REREAD_AFTER_S: Final = 5.0
_SUBSCRIPTIONS_MAX: Final = 100
_CHANNEL_BYTES_MAX: Final = 256


class Backend(KeyValueStoreBackend):
    """The result backend for `gimmal://`. Results expire after `result_expires`, and chords use a counter."""

    supports_autoexpire = True
    supports_native_join = True
    implements_incr = True

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        if not self.url:
            raise exceptions.ImproperlyConfigured("result_backend has no seeds: use a URL such as gimmal://host:7700")

    def __reduce__(self) -> Any:
        return super().__reduce__((), {"url": self.url, "expires": self.expires})

    @property
    def _db(self) -> gimmal.Client:
        return gimmal.shared(self.url)

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL unchanged: it has no password, and kombu cannot parse several seeds."""
        return str(self.url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether `result_backend_always_retry` applies to an error."""
        return isinstance(exc, TRANSIENT_ERRORS)

    def get(self, key: bytes) -> Any:
        """Return the value of a key, or None."""
        return self._db.get(key)

    def mget(self, keys: list[bytes]) -> list[Any]:
        """Return the value of each key, or None in its place."""
        return list(map(self._db.get_many(keys).get, keys))

    def set(self, key: bytes, value: str | bytes) -> None:
        """Store a value until `result_expires`."""
        self._db.set(key, value, ttl=self.expires or None)

    def delete(self, key: bytes) -> None:
        """Delete a key."""
        self._db.delete(key)

    def incr(self, key: bytes) -> int:
        """Count a finished task of a chord."""
        return self._db.incr(key, ttl=self.expires or None)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        """Count a task of a chord, unless an earlier delivery was counted.

        The mark is stored last. Otherwise a worker that fails before it counts would leave the chord unfinished.
        """
        mark = self.get_key_for_chord(request.group, f".{request.id}") if request.group and request.id else None
        if mark and self._ensure_retryable(self.get, mark):
            return
        super().on_chord_part_return(request, state, result, **options)
        if mark:
            with suppress(gimmal.GimmalError):  # the task was counted, so it must not fail
                self.set(mark, state)

    def expire(self, key: bytes, value: float | None) -> None:
        """Set the time to live of a key; 0 and None remove it."""
        if value:
            self._db.expire(key, value)
        else:
            self._db.persist(key)

    def _set_with_state(self, key: bytes, value: str | bytes, state: str) -> None:
        try:
            self.set(key, value)
        except gimmal.TooLarge as error:
            raise exceptions.BackendStoreError(str(error)) from error
        if state in states.READY_STATES:
            with suppress(*TRANSIENT_ERRORS):
                self._db.publish(key[:_CHANNEL_BYTES_MAX], None)

    def wait_for(self, task_id: str, timeout: float | None = None, **options: Any) -> Meta:
        """Return the result of a task when it is ready."""
        self._ensure_not_eager()
        ((_, meta),) = self.get_many([task_id], timeout, **options)
        return meta

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        *,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **options: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the id and result of each task when it is ready. `interval` is the time between `on_interval` calls."""
        if options.get("max_iterations") or "READY_STATES" in options:  # these ask for polling
            callbacks = {"on_message": on_message, "on_interval": on_interval}
            yield from super().get_many(task_ids, timeout, interval, **callbacks, **options)
            return
        give_up_at = math.inf if timeout is None else time.monotonic() + timeout
        pending = {self.get_key_for_task(task_id): task_id for task_id in task_ids}
        keys = list(pending)
        with closing(_Watch(self._db)) as watch:
            while True:
                values = self._ensure_retryable(self.mget, keys)
                for key, meta in self._filter_ready(zip(keys, values, strict=True)):
                    watch.discard(key)
                    if on_message is not None:
                        on_message(meta)
                    yield pending.pop(key), meta
                if not pending:
                    return
                if on_interval is not None:
                    on_interval()
                if (left_s := give_up_at - time.monotonic()) <= 0:
                    raise exceptions.TimeoutError(f"{len(pending)} results are not ready after {timeout} s")
                keys = watch.wait(pending, min(left_s, interval or 0.5))
                if time.monotonic() >= give_up_at:
                    keys = list(pending)


class _Watch:
    """Subscribes to the channels of pending results, 100 at a time."""

    def __init__(self, db: gimmal.Client) -> None:
        self._db = db
        self._subscription_by_key: dict[bytes, gimmal.Subscription] = {}
        self._announced: SimpleQueue[bytes] = SimpleQueue()
        self._reread_at = time.monotonic() + _REREAD_AFTER_S

    def wait(self, pending: Collection[bytes], timeout_s: float) -> list[bytes]:
        """Return the pending keys that may have changed; none after the timeout."""
        if not self._subscription_by_key:
            with suppress(*TRANSIENT_ERRORS):
                for key in islice(pending, _SUBSCRIPTIONS_MAX):
                    self._subscribe(key)
            if self._subscription_by_key:
                return list(pending)
        if time.monotonic() >= self._reread_at:
            self._reread_at = time.monotonic() + _REREAD_AFTER_S
            return list(pending)
        announced = set()
        with suppress(Empty):
            announced.add(self._announced.get(timeout=timeout_s))
            announced.update(self._announced.get() for _ in range(self._announced.qsize()))
        return [key for key in announced if key in pending]

    def discard(self, key: bytes) -> None:
        if key in self._subscription_by_key:
            self._subscription_by_key.pop(key).unsubscribe()

    def close(self) -> None:
        for key in list(self._subscription_by_key):
            self.discard(key)

    def _subscribe(self, key: bytes) -> None:
        def announce(_: object) -> None:
            self._announced.put(key)

        self._subscription_by_key[key] = self._db.subscribe(key[:_CHANNEL_BYTES_MAX], announce, on_gap=announce)
