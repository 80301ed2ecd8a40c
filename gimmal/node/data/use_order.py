"""The LRU list for eviction: orders the cache keys of a leader by their last use.

No single call may take long, even with millions of keys. Two measures ensure that:

- The keys are spread over several dicts, the *buckets*, because one `OrderedDict` of a million keys takes a quarter of
  a second to grow. Each use of a key gets a rising number, so that keys in different buckets can be compared.
- A new leader does not add the existing keys of a partition one by one. Instead, all these *inherited* keys count as
  used at the moment when the leadership began. The leader needs their exact order only when they are next to be
  evicted. It then sorts them by the time of their last write, and spreads the sorting over several turns.
"""

import heapq
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final
from zlib import crc32

from gimmal.node.data.memory import MemoryLimits
from gimmal.store.key_state import Keys, version_of
from gimmal.wire.limits import PARTITIONS_MAX

_BUCKET_COUNT: Final = 64
SORTED_AT_ONCE = 4_096

NO_KEY: Final = b""


class UseOrder:
    """The cache keys of the partitions that a node leads, ordered by their last use.

    `led` has the keys of these partitions, by partition. Keys of partitions that the node no longer leads stay in the
    order until `take` reaches them.

    Each *use* of a key is stored as one integer, `counter * PARTITIONS_MAX + partition`, so that a later use is larger
    and also names the partition.
    """

    def __init__(self, led: Mapping[int, Keys], limits: MemoryLimits) -> None:
        self._limits = limits
        self._keys_by_partition = led
        self._next_use_number = 0
        # Each bucket begins with the key whose last use is the oldest.
        self._buckets: list[OrderedDict[bytes, int]] = [OrderedDict() for _ in range(_BUCKET_COUNT)]
        # A heap of (lower bound for the oldest use in a bucket, index of the bucket), with one item per bucket.
        self._oldest_use_heap: list[tuple[int, int]] = [(0, position) for position in range(_BUCKET_COUNT)]
        # The keys that each partition had when this node became its leader, in the order in which that happened: (the
        # use that all these keys count as, an iterator over the keys).
        self._inherited_keys: dict[int, tuple[int, Iterator[bytes]]] = {}

    def on_led(self, partition: int) -> None:
        """Count all cache keys of a partition as used now, because this node has become its leader."""
        self.on_not_led(partition)
        keys = self._keys_by_partition[partition]
        candidates: Mapping[bytes, object] = keys.records if self._limits.policy == "lru" else keys.cache
        if candidates:
            self._inherited_keys[partition] = self._new_use_number(partition), _keys_by_last_write(keys, candidates)

    def on_not_led(self, partition: int) -> None:
        """Forget the inherited keys of a partition that this node no longer leads.

        These are the keys that the partition already had when this node became its leader. Keys that were used later
        stay in the order until `take` reaches them.
        """
        self._inherited_keys.pop(partition, None)

    def on_used(self, partition: int, keys: Iterable[bytes]) -> None:
        """Mark keys as the most recently used. Keys that are deleted or are not cache are removed from the order."""
        state = self._keys_by_partition[partition]
        for key in keys:
            bucket = self._buckets[crc32(key) % _BUCKET_COUNT]
            if self._limits.is_cache(state, key):
                bucket[key] = self._new_use_number(partition)
                bucket.move_to_end(key)
            else:
                bucket.pop(key, None)

    def _new_use_number(self, partition: int) -> int:
        use = self._next_use_number + partition
        self._next_use_number += PARTITIONS_MAX
        return use

    def take(self) -> tuple[int, bytes] | None:
        """Remove and return the least recently used (partition, key), or return None if there are no keys.

        The key may have been deleted meanwhile, or its partition may have another leader. The key is `NO_KEY` if this
        call has done a step of work without finding a key, and the caller should call again.
        """
        first_use, bucket = self._least_recently_used_bucket()
        for partition, (use, keys) in self._inherited_keys.items():
            if use > first_use:
                break
            key = next(keys, None)
            if key is None:
                del self._inherited_keys[partition]
                return partition, NO_KEY
            is_used_since = key in self._buckets[crc32(key) % _BUCKET_COUNT]
            return partition, NO_KEY if is_used_since else key
        if not bucket:
            return None
        key, _ = bucket.popitem(last=False)
        return first_use % PARTITIONS_MAX, key

    def _least_recently_used_bucket(self) -> tuple[int, OrderedDict[bytes, int]]:
        """Return the use number of the least recently used key, and the bucket that has this key.

        If all buckets are empty, the number is higher than that of any use so far.
        """
        while True:
            least_use, position = self._oldest_use_heap[0]
            bucket = self._buckets[position]
            first_use = next(iter(bucket.values()), self._next_use_number)
            if first_use == least_use:
                return first_use, bucket
            heapq.heapreplace(self._oldest_use_heap, (first_use, position))


def _keys_by_last_write(keys: Keys, candidates: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the `candidates` in the order of their last writes, the oldest first.

    The sorting is spread over many calls: the generator first yields `NO_KEY` once for each candidate, so that the
    caller can count the work and pause.
    """
    names = list(candidates)
    runs: list[Any] = []
    for first in range(0, len(names), SORTED_AT_ONCE):
        present = [name for name in names[first : first + SORTED_AT_ONCE] if name in keys.records]
        run = sorted([(version_of(keys.records[name]), name) for name in present])
        # An array, because a tuple for each key would have to be freed in one step if the leadership ends.
        runs.append(zip(array("Q", [version for version, _ in run]), [name for _, name in run], strict=True))
        for _ in range(min(SORTED_AT_ONCE, len(names) - first)):
            yield NO_KEY
    for _, name in heapq.merge(*runs):
        yield name
