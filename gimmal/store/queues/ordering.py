"""The order of delivery in a consumer group: by priority and age, and one at a time for each group key."""

import heapq
import weakref
from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Iterator
from itertools import chain, filterfalse, islice
from typing import Any, Final, NamedTuple

from gimmal.compilation import mypyc_attr

_REBUILD_ABOVE: Final = 32

_NO_QUEUE: Final[Any] = ()
_NO_SET: Final[set[int]] = set()
"""Shared by all containers that are empty, and never changed. They save most of the memory of an empty group."""


class FrozenReady(NamedTuple):
    """A copy of `ReadyMessages`."""

    fresh: list[int]
    removed: frozenset[int]
    others: list[int]


def ascending(numbers: list[int]) -> Iterator[int]:
    """Yield numbers in ascending order, and empty the list. Unlike `sorted`, this spreads the work over the items."""
    heapq.heapify(numbers)
    while numbers:
        yield heapq.heappop(numbers)


class ReadyMessages:
    """Numbers of ready messages: those with a higher priority first, then the oldest.

    - `fresh`: messages without a priority that were added in ascending order. Most queues have no others.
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

    def freeze(self) -> FrozenReady:
        """Return a copy."""
        return FrozenReady(list(self.fresh), frozenset(self._removed), list(self._others))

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


_keys_of: Final[Any] = dict.keys
"""Iterates over an `OrderedDict` that never moves an item, several times faster than its own method."""


@mypyc_attr(weakrefs=True)
class FrozenLanes:
    """A copy of `MessageGroups`. It shares each lane until that changes, and then has its numbers in `kept`."""

    def __init__(self, lanes: dict[bytes, int | OrderedDict[int, None]]) -> None:
        self._keys = list(lanes)
        self._lanes = list(lanes.values())
        self.kept: dict[bytes, tuple[int, ...]] = {}

    def items(self) -> Iterator[tuple[bytes, tuple[int, ...]]]:
        """Yield each key with the numbers of its messages, in order."""
        for key, lane in zip(self._keys, self._lanes, strict=True):
            yield key, (lane,) if isinstance(lane, int) else self.kept.get(key) or tuple(_keys_of(lane))


class MessageGroups:
    """The unsettled messages of each group key, in order. The first one can be delivered, those behind it wait.

    `waiting` counts those behind. A key with a single message has only its number here, which takes less memory.
    """

    __slots__ = ("_frozen", "_lanes", "waiting")

    def __init__(self) -> None:
        self._lanes: dict[bytes, int | OrderedDict[int, None]] = {}
        self._frozen: tuple[weakref.ref[FrozenLanes], ...] = ()  # the copies that may be in use
        self.waiting = 0

    def freeze(self) -> FrozenLanes:
        """Return a copy. It takes no time for each lane or message."""
        frozen = FrozenLanes(self._lanes)
        if self.waiting:  # else it shares nothing that can change
            self._frozen = (*[copy for copy in self._frozen if copy() is not None], weakref.ref(frozen))
        return frozen

    def _unshare(self, key: bytes, lane: OrderedDict[int, None]) -> None:
        """Give the copies the numbers of a lane, before it changes for the first time since they were made."""
        copies = [frozen for copy in self._frozen if (frozen := copy()) is not None]
        if not copies:
            self._frozen = ()
        for frozen in copies:
            if key not in frozen.kept:
                frozen.kept[key] = tuple(_keys_of(lane))

    def add(self, key: bytes, number: int) -> bool:
        """Add a message behind the others of its key. Return whether it is the first."""
        lane = self._lanes.get(key)
        if lane is None:
            self._lanes[key] = number
            return True
        if isinstance(lane, int):
            lane = self._lanes[key] = OrderedDict.fromkeys((lane,))
        elif self._frozen:
            self._unshare(key, lane)
        lane[number] = None
        self.waiting += 1
        return False

    def waits(self, key: bytes, number: int) -> bool:
        """Return whether a message is behind another one."""
        lane = self._lanes.get(key, 0)
        return not isinstance(lane, int) and number in lane and number != next(iter(lane))

    def remove(self, key: bytes, number: int) -> int:
        """Remove a message. Return the one that has become the first of the key instead; 0 if there is none."""
        lane = self._lanes[key]
        if isinstance(lane, int):
            del self._lanes[key]
            return 0
        if self._frozen:
            self._unshare(key, lane)
        was_first = next(iter(lane)) == number
        del lane[number]
        self.waiting -= 1
        first = next(iter(lane))
        if len(lane) == 1:
            self._lanes[key] = first
        return first if was_first else 0

    def oldest_waiting(self) -> int:
        """Return the lowest number behind a first message; 0 if there is none. This examines all of them."""
        behind = (islice(lane, 1, None) for lane in self._lanes.values() if not isinstance(lane, int))
        return min(map(min, behind), default=0)

    def items(self) -> Iterator[tuple[bytes, tuple[int, ...]]]:
        """Yield each key with the numbers of its messages, in order."""
        for key, lane in self._lanes.items():
            yield key, (lane,) if isinstance(lane, int) else tuple(lane)

    def free(self) -> Iterator[int]:
        """Empty the lanes. Yield the number of each message behind another one, and 0 for the first ones."""
        while self._lanes:
            key, lane = self._lanes.popitem()
            if self._frozen and not isinstance(lane, int):
                self._unshare(key, lane)
            while not isinstance(lane, int) and len(lane) > 1:
                yield lane.popitem()[0]
            yield 0
