"""Named timers for the components of a leader, which need a deadline for each request, message, queue or client."""

import heapq
import math
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

_K = TypeVar("_K")

SWEEP_FROM = 1_024
"""Below this number of items, the heap is not searched for those that are no longer needed."""


class Timers(Generic[_K]):
    """At most one timer for each key. All times are in the same unit. Equal ones are due in the order of their setting.

    Some timers lose their purpose without a call of `cancel`, for example when their queue is deleted. If `is_needed`
    is given, it tells these from the others, and they are dropped from time to time. They may still become due.
    """

    def __init__(self, is_needed: Callable[[_K], bool] | None = None) -> None:
        self._is_needed = is_needed
        self._items: dict[_K, Any] = {}  # by key: its valid (time, order, key)
        # The valid items, and some that were replaced or cancelled. The first one is valid, so that `next_at` is exact.
        self._heap: list[Any] = []
        self.next_at = math.inf  # the time of the first timer; infinity if there is none
        self._order = 0
        self._sweep_at = SWEEP_FROM

    def __len__(self) -> int:
        """Return the number of items that take memory, including those of cancelled timers."""
        return len(self._heap)

    def set(self, key: _K, at: float) -> None:
        """Set the timer of a key, in place of the one that it had."""
        self._order += 1
        self._items[key] = (at, self._order, key)
        heapq.heappush(self._heap, self._items[key])
        if len(self._heap) >= self._sweep_at:
            self._sweep()
        self._drop_invalid()

    def set_by(self, key: _K, at: float) -> None:
        """Set the timer of a key, unless it is due by this time already."""
        item = self._items.get(key)
        if item is None or at < item[0]:
            self.set(key, at)

    def cancel(self, key: _K) -> None:
        """Remove the timer of a key, if it has one."""
        if self._items.pop(key, None) is not None:
            if len(self._heap) > 2 * len(self._items) + SWEEP_FROM:
                self._sweep()
            self._drop_invalid()

    def take_due(self, now: float) -> Iterator[tuple[_K, float]]:
        """Remove and yield (key, time) of each timer that is due. The caller may stop early, or set others."""
        while self.next_at <= now:
            at, _, key = self._heap[0]
            self.cancel(key)
            yield key, at

    def _drop_invalid(self) -> None:
        """Make the first item a valid one, and update `next_at`. Each change of the heap ends with this."""
        heap = self._heap
        while heap and self._items.get(heap[0][2]) is not heap[0]:
            heapq.heappop(heap)
        self.next_at = float(heap[0][0]) if heap else math.inf

    def _sweep(self) -> None:
        """Rebuild the heap from the timers that are needed. It doubles before the next time, which spreads the cost."""
        if self._is_needed is not None:
            self._items = {key: item for key, item in self._items.items() if self._is_needed(key)}
        self._heap = list(self._items.values())
        heapq.heapify(self._heap)
        self._sweep_at = max(SWEEP_FROM, 2 * len(self._heap))
