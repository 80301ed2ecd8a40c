"""Expires keys: one heap of expiry times for all partitions that a node leads.

The state of the partition is authoritative. A heap item whose key was deleted or has another expiry time is dropped
when it is due. The heap is rebuilt when such items outnumber the others, so its memory is bounded.
"""

import heapq
import math
from collections.abc import Iterator
from typing import Any, Final

from gimmal.node.leader.component import Component, codes_of
from gimmal.node.leader.leadership import Leadership
from gimmal.store import keys as kv
from gimmal.store.keys import Keys, version_of
from gimmal.types import Command
from gimmal.wire.commands import COMMANDS

_REBUILD_ABOVE: Final = 1_024
_EXPIRIES_PER_TICK: Final = 512


class Expiry(Component):
    """Proposes EXPIRE for expired keys."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.follows = codes_of(kv.PART)
        self._led = leadership.keys
        # Not `Timers`: the keys have their times already, and an index of them would double the memory of a TTL.
        self._heap: list[tuple[Any, int, bytes]] = []
        self._live_at_rebuild = 0

    def __len__(self) -> int:
        return len(self._heap)

    def on_led(self, partition: int) -> None:
        """Add the expiry times of a partition that this node leads from now on."""
        for key, at_ms in _times_of(self._led[partition]).items():
            heapq.heappush(self._heap, (at_ms, partition, key))

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        """Add the expiry times that a committed write has set, and that of a key which an EXPIRE has left.

        A write that was under way at the expiry time gives the key another version, and may keep the time.
        """
        if self._led[partition].expires_at_ms:
            spec = COMMANDS[command[0]]
            if spec.code == kv.EXPIRE or spec.may_set_expiry(command):
                self._add(partition, spec.keys(command))

    def on_unlocked(self, partition: int, step: Command) -> None:
        """Add the expiry time of a key that a transaction had locked: an EXPIRE may have been refused meanwhile."""
        spec = COMMANDS[step[0]]
        if spec.part is kv.PART and not spec.may_set_expiry(step):  # else `on_committed` adds it
            self._add(partition, spec.keys(step))

    def _add(self, partition: int, keys: tuple[bytes, ...]) -> None:
        expires_at_ms = _times_of(self._led[partition])
        for key in keys:
            at_ms = expires_at_ms.get(key)
            if at_ms is not None:
                heapq.heappush(self._heap, (at_ms, partition, key))
        if len(self._heap) > 2 * self._live_at_rebuild + _REBUILD_ABOVE:
            self._rebuild()

    def next_deadline(self) -> float:
        return self.leadership.deadline_at(self.next_ms())

    def tick(self) -> None:
        now_ms = self.leadership.now.unix_ms
        if self.next_ms() <= now_ms:
            for partition, command in self.due(now_ms, _EXPIRIES_PER_TICK):
                self.leadership.propose(partition, command)

    def next_ms(self) -> float:
        """Return the next expiry time in Unix milliseconds; infinity if there is none."""
        return float(self._heap[0][0]) if self._heap else math.inf

    def due(self, now_ms: int, count_max: int) -> Iterator[tuple[int, Command]]:
        """Yield (partition, EXPIRE command) for expired keys, after examining at most `count_max` heap items."""
        heap = self._heap
        for _ in range(count_max):
            if not heap or heap[0][0] > now_ms:
                return
            item = heapq.heappop(heap)
            if heap and heap[0] == item:
                continue  # several writes have set the same time, and the last of their items stands for all
            _, partition, key = item
            keys = self._led.get(partition)
            command = keys and expire_if_due(keys, key, now_ms)
            if command:
                yield partition, command

    def _rebuild(self) -> None:
        self._heap = [
            (at_ms, partition, key) for partition, keys in self._led.items() for key, at_ms in _times_of(keys).items()
        ]
        heapq.heapify(self._heap)
        self._live_at_rebuild = len(self._heap)


def _times_of(keys: Keys) -> dict[bytes, Any]:
    """Return the expiry times for the heap. With the type `int`, compiled code would allocate each of them again."""
    return keys.expires_at_ms


def expire_if_due(keys: Keys, key: bytes, now_ms: int) -> Command | None:
    """Return the EXPIRE command for an expired key, else None."""
    at_ms = keys.expires_at_ms.get(key)
    if at_ms is None or at_ms > now_ms:
        return None
    return (kv.EXPIRE, key, version_of(keys.records[key]))
