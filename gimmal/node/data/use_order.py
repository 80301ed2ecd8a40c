"""The LRU list for eviction: orders the cache keys of a leader by their last use.

No step may take long, also with millions of keys:

- One `OrderedDict` of a million keys takes a quarter of a second to grow. So the keys are spread over several tables,
  and each use has a number by which the tables are merged.
- A new leader does not list the keys of a partition. They all count as used when it began to lead. Only when they are
  the next to be evicted, it sorts them by their last writes, over several turns.
"""

import heapq
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final
from zlib import crc32

from gimmal.node.data.memory import MemoryLimits
from gimmal.store.keys import Keys, version_of
from gimmal.wire.limits import PARTITIONS_MAX

_TABLES: Final = 64
SORTED_AT_ONCE = 4_096

NO_KEY: Final = b""


class UseOrder:
    """The cache keys of the partitions in `led`, and some of partitions that have left it.

    A *use* is one integer: a number that increases, times `PARTITIONS_MAX`, plus the partition.
    """

    def __init__(self, led: Mapping[int, Keys], limits: MemoryLimits) -> None:
        self._limits = limits
        self._led = led
        self._next_use = 0
        self._tables: list[OrderedDict[bytes, int]] = [OrderedDict() for _ in range(_TABLES)]  # the oldest use first
        # A heap with an item for each table: a use that is not above the first one of the table, and its position.
        self._firsts: list[tuple[int, int]] = [(0, position) for position in range(_TABLES)]
        # By partition, the oldest first: the use at which it began to be led, and its keys of that time or later.
        self._inherited: dict[int, tuple[int, Iterator[bytes]]] = {}

    def on_led(self, partition: int) -> None:
        """Count all keys of a partition as used now."""
        self.on_not_led(partition)
        keys = self._led[partition]
        candidates: Mapping[bytes, object] = keys.records if self._limits.policy == "lru" else keys.cache
        if candidates:
            self._inherited[partition] = self._new_use(partition), _by_last_write(keys, candidates)

    def on_not_led(self, partition: int) -> None:
        """Forget the keys that were not used under this leader. `take` drops the others."""
        self._inherited.pop(partition, None)

    def on_used(self, partition: int, keys: Iterable[bytes]) -> None:
        """Make the keys that are cache the most recently used ones, and forget the others."""
        state = self._led[partition]
        for key in keys:
            table = self._tables[crc32(key) % _TABLES]
            if self._limits.is_cache(state, key):
                table[key] = self._new_use(partition)
                table.move_to_end(key)
            else:
                table.pop(key, None)

    def _new_use(self, partition: int) -> int:
        use = self._next_use + partition
        self._next_use += PARTITIONS_MAX
        return use

    def take(self) -> tuple[int, bytes] | None:
        """Remove and return the least recently used (partition, key); None if there is none.

        The key may have been deleted, or its partition may have another leader. It is `NO_KEY` after a step of work
        that has found none.
        """
        first_use, table = self._first_table()
        for partition, (use, keys) in self._inherited.items():
            if use > first_use:
                break
            key = next(keys, None)
            if key is None:
                del self._inherited[partition]
                return partition, NO_KEY
            is_used_since = key in self._tables[crc32(key) % _TABLES]
            return partition, NO_KEY if is_used_since else key
        if not table:
            return None
        key, _ = table.popitem(last=False)
        return first_use % PARTITIONS_MAX, key

    def _first_table(self) -> tuple[int, OrderedDict[bytes, int]]:
        """Return the oldest use, and its table. If all tables are empty, return the next use."""
        while True:
            least_use, position = self._firsts[0]
            table = self._tables[position]
            first_use = next(iter(table.values()), self._next_use)
            if first_use == least_use:
                return first_use, table
            heapq.heapreplace(self._firsts, (first_use, position))


def _by_last_write(keys: Keys, candidates: Iterable[bytes]) -> Iterator[bytes]:
    """Yield keys of a partition in the order of their versions. Before, yield `NO_KEY` for each that is sorted."""
    names = list(candidates)
    runs: list[Any] = []
    for first in range(0, len(names), SORTED_AT_ONCE):
        present = [name for name in names[first : first + SORTED_AT_ONCE] if name in keys.records]
        run = sorted([(version_of(keys.records[name]), name) for name in present])
        # An object for each key would have to be freed in one step if the leadership ends.
        runs.append(zip(array("Q", [version for version, _ in run]), [name for _, name in run], strict=True))
        for _ in range(min(SORTED_AT_ONCE, len(names) - first)):
            yield NO_KEY
    for _, name in heapq.merge(*runs):
        yield name
