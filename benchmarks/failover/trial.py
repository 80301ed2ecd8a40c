"""One trial: writers start, a node fails, writes resume, the node returns, and all confirmed writes are read.

A gap is the time between two confirmed writes of one writer, so it includes the 5 ms between its writes.
"""

import random
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count, pairwise
from typing import NamedTuple

import redis

from benchmarks.failover.clusters import Cluster, Fault
from benchmarks.processes import wait_until
from gimmal.errors import GimmalError

WRITERS_PER_NODE, PAUSE_S = 4, 0.005
STEADY_S, STEADY_GAP_MAX_S = 1.5, 0.5
READ_BATCH = 500


class Trial(NamedTuple):
    """The longest gaps for keys of the failed node, for other keys, and from its return; and counts of writes."""

    gap_s: float
    others_gap_s: float
    return_gap_s: float
    confirmed: int
    unknown: int
    lost: int


class Writer:
    """Sets each key once per trial, to a value that names the trial. Its keys have one tag, and so one leader.

    A failed write may have been applied. It is counted as unknown, and not repeated.
    """

    def __init__(self, cluster: Cluster, tag: str, trial: int) -> None:
        self.tag = tag
        self.keys: list[str] = []
        self.times: list[float] = []
        self.unknown = 0
        self._cluster, self._value = cluster, f"trial {trial}"

    def write(self, stop: threading.Event) -> None:
        """Write until `stop` is set."""
        for number in count():
            try:
                self._cluster.client.set(key := f"{self.tag}:{number}", self._value)
            except (GimmalError, redis.RedisError):
                self.unknown += 1
            else:
                self.keys.append(key)
                self.times.append(time.monotonic())
            if stop.wait(PAUSE_S):
                return

    def count_lost(self) -> int:
        """Return the number of confirmed writes that cannot be read."""
        batches = (self.keys[start : start + READ_BATCH] for start in range(0, len(self.keys), READ_BATCH))
        return sum(value != self._value for batch in batches for value in self._cluster.read(batch))


def longest_gap(times: Sequence[float], start: float, end: float) -> float:
    """Return the longest gap between ascending times that overlaps a period. Without later times, it lasts to `end`."""
    first = max((at for at in times if at <= start), default=start)
    last = min((at for at in times if at >= end), default=end)
    return max(later - earlier for earlier, later in pairwise([first, *(at for at in times if start < at < end), last]))


def run_trial(cluster: Cluster, fault: Fault, index: int, *, hits_meta_leader: bool | None) -> Trial:
    """Inject a fault into a node. If `hits_meta_leader` is None, it may lead the meta group or not."""
    tags: dict[str, list[str]] = {}
    for tag in (f"{{writer-{number}}}" for number in range(100)):
        tags.setdefault(cluster.leader_of(tag), []).append(tag)
    candidates = sorted(node for node in tags if hits_meta_leader in (None, cluster.is_meta_leader(node)))
    victim = candidates[index % len(candidates)]  # in turn, because gimmal keeps a node out that fails again and again
    writers = [Writer(cluster, tag, index) for led in tags.values() for tag in led[:WRITERS_PER_NODE]]
    affected, stop = [writer for writer in writers if writer.tag in tags[victim]], threading.Event()

    def worst_gap(among: Sequence[Writer], start: float, end: float) -> float:
        return max((longest_gap(writer.times[:], start, end) for writer in among), default=0.0)

    def is_steady() -> bool:
        time.sleep(0.1)  # the check takes the interpreter from the writers
        return worst_gap(writers, time.monotonic() - STEADY_S, time.monotonic()) < STEADY_GAP_MAX_S

    with ThreadPoolExecutor(len(writers)) as pool:
        running = [pool.submit(writer.write, stop) for writer in writers]
        try:
            wait_until(is_steady, "writes are steady before the fault", 20.0)
            time.sleep(random.Random(index).random())  # so that faults do not fall into step with the nodes' probes
            failed_at = time.monotonic()
            cluster.inject(fault, victim)
            time.sleep(STEADY_S + 1.0)
            wait_until(is_steady, "writes are steady after the fault", 20.0)
            returned_at = time.monotonic()
            cluster.repair(fault, victim)
            time.sleep(0.5)
        finally:
            stop.set()
            for each in running:
                each.result()
    return Trial(
        gap_s=worst_gap(affected, failed_at, returned_at),
        others_gap_s=worst_gap([writer for writer in writers if writer not in affected], failed_at, returned_at),
        return_gap_s=worst_gap(writers, returned_at, time.monotonic()),
        confirmed=sum(len(writer.keys) for writer in writers),
        unknown=sum(writer.unknown for writer in writers),
        lost=sum(writer.count_lost() for writer in writers),
    )
