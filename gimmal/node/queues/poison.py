"""Isolates poison messages, which crash their consumer: decides whether messages are redelivered together or alone.

Most consumers are lost for other reasons than a message, and may have hundreds in flight. GRANT_TOGETHER redelivers
them in a few requests. A GRANT delivers each of them alone. That takes one request for each, so a leader proposes it
for them only while their group has a poison message (`Shard.is_poison`).

The decision is in the log, so nothing here is replicated.
"""

import heapq
from collections.abc import Iterator, Mapping

from gimmal.node.leader.background import BackgroundWork
from gimmal.node.queues.timers import find_group
from gimmal.node.queues.wait_queue import GroupRef
from gimmal.store.queues import Queues
from gimmal.store.queues.commands import GRANT, GRANT_TOGETHER
from gimmal.wire import limits


class PoisonMessages:
    """The messages that have lost a consumer. `led` maps each partition that this node leads to its queues."""

    def __init__(self, led: Mapping[int, Queues]) -> None:
        self._led = led
        self._heaps: dict[GroupRef, list[tuple[int, int]]] = {}  # of (-lost consumers, number); some are settled
        self._searches: dict[GroupRef, object] = {}  # identifies the search that `on_led` has begun, until its end
        self._work = BackgroundWork()

    def on_led(self, partition: int) -> None:
        """Find the messages that have lost consumers under earlier leaders."""
        for key, shard in self._led[partition].shards.items():
            for name, group in shard.groups.items():
                if group.requeued or group.in_flight:
                    group_ref, search = GroupRef(partition, key, name), object()
                    self._searches[group_ref] = search
                    self._work.add(self._search(group_ref, search))

    def _search(self, group_ref: GroupRef, search: object) -> Iterator[None]:
        group = find_group(self._led, group_ref)
        for number in [*group.in_flight, *group.requeued] if group is not None else ():
            if self._searches.get(group_ref) is not search:
                return
            group = find_group(self._led, group_ref)
            delivery = group.delivery_of(number) if group is not None else None
            if delivery is not None and delivery.lost:
                self._add(group_ref, number, delivery.lost)
            yield
        if self._searches.get(group_ref) is search:
            del self._searches[group_ref]

    def next_deadline(self) -> float:
        """Return when to call `tick`."""
        return self._work.next_deadline()

    def tick(self) -> None:
        """Continue the search of `on_led`."""
        self._work.run_turn()

    def on_not_led(self, partition: int) -> None:
        """Forget the messages of a partition."""
        self._heaps = {ref: heap for ref, heap in self._heaps.items() if ref.partition != partition}
        self._searches = {ref: search for ref, search in self._searches.items() if ref.partition != partition}

    def on_deleted(self, partition: int, key: bytes) -> None:
        """Forget the messages of those groups of a shard that do not exist any more."""
        shard = self._led[partition].shards.get(key)
        for ref in [ref for ref in self._heaps if ref[:2] == (partition, key)]:
            if shard is None or ref.group not in shard.groups:
                del self._heaps[ref]

    def on_losing(self, partition: int, key: bytes, client: bytes) -> None:
        """Count the loss of a client before CONSUMER_LOST is proposed: grants may follow it before it commits."""
        shard = self._led[partition].shards.get(key)
        for name, group in shard.groups.items() if shard is not None else ():
            for number in group.in_flight_to(client, limits.DELIVERIES_MAX):
                self._add(GroupRef(partition, key, name), number, group.in_flight[number].lost + 1)

    def _add(self, group_ref: GroupRef, number: int, lost: int) -> None:
        heapq.heappush(self._heaps.setdefault(group_ref, []), (-lost, number))

    def grant_code(self, group_ref: GroupRef) -> int:
        """Return the command for the next grant of a group. Without messages of lost consumers, both do the same."""
        heap = self._heaps.get(group_ref)
        if heap is None or group_ref in self._searches:  # the rest of the search may find a poison message
            return GRANT
        shard = self._led[group_ref.partition].shards[group_ref.shard]
        group = shard.groups[group_ref.group]
        while heap and group.delivery_of(heap[0][1]) is None:
            heapq.heappop(heap)
        if not heap:
            del self._heaps[group_ref]
            return GRANT
        return GRANT if shard.is_poison(-heap[0][0]) else GRANT_TOGETHER
