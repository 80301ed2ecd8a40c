"""Ranks and ranges of a sorted map agree with a sorted list, while its blocks split and merge."""

from bisect import bisect_left
from random import Random

from gimmal.store.sorted_map import SortedMap


def test_ranks_stay_right_between_writes():
    rng, found, expected = Random(1), SortedMap(), []
    for step in range(12_000):
        key = b"%05d" % rng.randrange(20_000)
        rank = bisect_left(expected, key)
        if step < 6_000 and key not in expected[rank : rank + 1]:
            found.put(key, b"")
            expected.insert(rank, key)
        elif step >= 6_000 and expected:
            found.remove(expected.pop(rng.randrange(len(expected))))
        if step % 7 == 0 and expected:
            asked = found.copy() if step % 70 == 0 else found
            start = rng.randrange(len(expected))
            stop = min(start + 3, len(expected))
            assert asked.rank(key) == bisect_left(expected, key)
            assert asked.between(start, stop)[0] == expected[start:stop]
