"""All rows. Those of one family share their servers, and run in this order."""

from collections.abc import Callable, Iterator, Mapping

from benchmarks.matrix import collections, commands, keys, patterns, queues
from benchmarks.matrix.rows import Row

LARGE = 1_000_000
"""The default number of keys or members of the largest inputs. Each family takes it as its argument."""

FAMILIES: Mapping[str, Callable[[int], Iterator[Row]]] = {
    family.__name__: family
    for family in (
        *(keys.values, keys.structured, keys.many, keys.prefixes),
        *(collections.hashes, collections.sets, collections.zsets, collections.lists),
        *(patterns.patterns, patterns.gateway, patterns.django),
        *(queues.queues, queues.channels),
        *(commands.start, commands.transfer),
    )
}
