"""How much faster a queue can get with shards, calculated with the real hash and the real placement."""

from collections import Counter
from collections.abc import Sequence
from statistics import mean

from benchmarks.harness.report import table_of
from gimmal.hashing import PARTITIONS_DEFAULT, Member, key_slot, partition_of, plan
from gimmal.store.queues.shard_keys import shard_key

SHARD_COUNTS = (4, 8, 16, 32, 64, 256)
NODE_COUNTS = (3, 6, 12)
QUEUES = [f"{word}-{number}".encode() for word in ("emails", "jobs") for number in range(100)]


def shards() -> str:
    """Return the table of the mean gain of 200 names, with that of the worst one."""
    rows = []
    for nodes in NODE_COUNTS:
        replicas = plan([Member(f"n{number}") for number in range(1, nodes + 1)], PARTITIONS_DEFAULT, 3).replicas
        leaders = [leader for leader, *_ in replicas]
        row = {"nodes": str(nodes)}
        for count in SHARD_COUNTS:
            gains = [_gain(queue, count, leaders) for queue in QUEUES]
            row[f"{count} shards"] = f"{mean(gains):.1f} ({min(gains):.1f})"
        rows.append(row)
    return table_of(rows)


def _gain(queue: bytes, count: int, leaders: Sequence[str]) -> float:
    """Return the throughput relative to one shard, if the node that leads the most shards limits it."""
    led = Counter(leaders[partition_of(key_slot(shard_key(queue, shard)), len(leaders))] for shard in range(count))
    return count / max(led.values())
