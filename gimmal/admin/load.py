"""Combines the load samples of several nodes, and decides which keys, queues, channels and hash tags stand out."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from gimmal.hashing import hash_tag, key_slot, partition_of
from gimmal.store.queues.shard_keys import queue_of
from gimmal.wire.messages import Load, NameKind

OPERATIONS_MIN: Final = 100
"""A smaller sample shows chance rather than load."""

_NAME_OPERATIONS_MIN: Final = 20  # likewise for one name
_SHARE_MIN: Final = 0.01  # well above the error of the counts
_LARGE_SHARE: Final = 0.1
_TIMES_THE_MEAN: Final = 3
_MOST_OF_A_TAG: Final = 0.9


@dataclass(slots=True)
class BusyName:
    """A key, queue, channel or hash tag, with its operations per second by node and by partition."""

    kind: NameKind
    name: bytes
    operations: int = 0
    rate_by_node: dict[str, float] = field(default_factory=dict)
    rate_by_partition: dict[int, float] = field(default_factory=dict)

    @property
    def rate(self) -> float:
        """Its operations per second on all nodes."""
        return sum(self.rate_by_node.values())

    def add(self, node: str, partition: int, operations: int, rate: float) -> None:
        self.operations += operations
        self.rate_by_node[node] = self.rate_by_node.get(node, 0.0) + rate
        self.rate_by_partition[partition] = self.rate_by_partition.get(partition, 0.0) + rate


class ClusterLoad:
    """The load of the nodes that were sampled. `busiest` has the names that stand out, by falling rate.

    A name stands out if it has a tenth of all operations, or a hundredth and three times those of the average name.
    """

    def __init__(self, load_by_node: Mapping[str, Load], partitions: int) -> None:
        self.operations = sum(load.operations for load in load_by_node.values())
        self.rate_by_node = {node: 1000 * load.operations / load.milliseconds for node, load in load_by_node.items()}
        self.rate = sum(self.rate_by_node.values())
        names = _merged(load_by_node, partitions)
        name_count = sum(one.kind is not NameKind.TAG for one in names)
        name_count += sum(load.dropped for load in load_by_node.values())
        share_min = max(_SHARE_MIN, min(_LARGE_SHARE, _TIMES_THE_MEAN / max(1, name_count)))
        certain = [one for one in names if one.operations >= _NAME_OPERATIONS_MIN and self.operations >= OPERATIONS_MIN]
        busy = [one for one in certain if self.share_of(one) >= share_min]
        self.busiest = sorted((one for one in busy if not _is_tag_of_one(one, busy)), key=lambda one: -one.rate)

    def share_of(self, busy: BusyName) -> float:
        """Return the part of all operations that a name has, from 0 to 1."""
        return busy.rate / self.rate

    def is_hot(self, busy: BusyName) -> bool:
        """Return whether a name is most of the load, or alone gives a node more than an equal part of it."""
        return self.share_of(busy) > 0.5 or max(busy.rate_by_node.values()) > self.rate / len(self.rate_by_node)


def _merged(load_by_node: Mapping[str, Load], partitions: int) -> list[BusyName]:
    """Return each name once. The shards of a queue are added up, and so are the replicas that were read."""
    found: dict[tuple[int, bytes], BusyName] = {}
    for node, load in load_by_node.items():
        for kind, key, count in load.counts:
            name = queue_of(key) if kind == NameKind.QUEUE else key
            busy = found.setdefault((kind, name), BusyName(NameKind(kind), name))
            busy.add(node, partition_of(key_slot(key), partitions), count, 1000 * count / load.milliseconds)
    return list(found.values())


def _is_tag_of_one(tag: BusyName, names: list[BusyName]) -> bool:
    """Return whether a hash tag is busy only because of one name. Other tags would then not help."""
    members = [one for one in names if one is not tag and hash_tag(one.name) == hash_tag(tag.name)]
    return tag.kind is NameKind.TAG and any(one.rate >= _MOST_OF_A_TAG * tag.rate for one in members)
