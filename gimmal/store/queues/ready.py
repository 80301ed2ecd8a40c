"""The ready messages of a consumer group, in the order of delivery."""

import heapq
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from itertools import chain, filterfalse
from typing import Any, Final

_REBUILD_ABOVE: Final = 32

_NO_QUEUE: Final[Any] = ()
_NO_SET: Final[set[int]] = set()
"""Shared by all containers that are empty, and never changed. They save most of the memory of an empty group."""


class ReadyMessages:
    """Numbers of ready messages: those with a higher priority first, then the oldest.

    - `fresh`: messages without a priority that were never delayed or delivered, ascending. Most queues have no others.
      `_removed` are still in it.
    - `_others`: all others. They are in one heap for each priority, which may have removed numbers as well.

    Removed numbers are never the first. They are at most half of `fresh` or of the heaps, plus 32.
    """

    __slots__ = ("_heaps", "_others", "_removed", "fresh")

    def __init__(self) -> None:
        self.fresh: deque[int] = _NO_QUEUE
        self._removed: set[int] = _NO_SET
        self._others: set[int] = _NO_SET
        self._heaps: dict[int, list[int]] = {}

    def __len__(self) -> int:
        return len(self.fresh) - len(self._removed) + len(self._others)

    def __iter__(self) -> Iterator[int]:
        """Yield all numbers, in no order."""
        return chain(filterfalse(self._removed.__contains__, self.fresh), self._others)

    def open_fresh(self) -> deque[int]:
        """Return `fresh`, to add messages to it."""
        if self.fresh is _NO_QUEUE:
            self.fresh = deque()
        return self.fresh

    def add(self, number: int, priority: int) -> None:
        """Add a message that has a priority, or was delayed or delivered before."""
        if not self._others:
            self._others = set()
        self._others.add(number)
        heap = self._heaps.get(priority)
        if heap is None:
            heap = self._heaps[priority] = []
        heapq.heappush(heap, number)

    def take(self) -> int:
        """Remove the next message and return its number; 0 if there is none."""
        fresh, heaps = self.fresh, self._heaps
        if heaps:
            priority = max(heaps)
            if priority or not fresh or heaps[priority][0] < fresh[0]:
                number = heapq.heappop(heaps[priority])
                self._others.discard(number)
                self._drop_heads()
                return number
        number = fresh.popleft() if fresh else 0
        if self._removed:
            self._drop_fresh_heads()
        return number

    def remove(self, number: int) -> bool:
        """Remove a message from any place. Return False if it is not here."""
        if number in self._others:
            self._others.discard(number)
            if sum(map(len, self._heaps.values())) > 2 * len(self._others) + _REBUILD_ABOVE:
                for heap in self._heaps.values():
                    heap[:] = [one for one in heap if one in self._others]
                    heapq.heapify(heap)
            self._drop_heads()
            return True
        fresh = self.fresh
        place = bisect_left(fresh, number)
        if place == len(fresh) or fresh[place] != number or number in self._removed:
            return False
        removed = self._removed = self._removed or set()
        removed.add(number)
        if 2 * len(removed) > len(fresh) + _REBUILD_ABOVE:
            self.fresh = deque(one for one in fresh if one not in removed)
            removed.clear()
        self._drop_fresh_heads()
        return True

    def _drop_heads(self) -> None:
        for priority, heap in tuple(self._heaps.items()):
            while heap and heap[0] not in self._others:
                heapq.heappop(heap)
            if not heap:
                del self._heaps[priority]

    def _drop_fresh_heads(self) -> None:
        fresh, removed = self.fresh, self._removed
        while fresh and fresh[0] in removed:
            removed.discard(fresh.popleft())

    def oldest(self) -> int:
        """Return the lowest number; 0 if there is none."""
        heads = [heap[0] for heap in self._heaps.values()]
        return min([*heads, self.fresh[0]] if self.fresh else heads, default=0)
