"""Counts the memory of a node's replicas, and frees that of deleted data in steps."""

from math import inf

from gimmal.replication.replica import Replica
from gimmal.store.footprint import Footprint
from gimmal.store.memory.usage import MemoryUsage
from gimmal.timing import pace
from gimmal.wire.schema import ITEM_BYTES


class ReplicaMemory:
    """The memory of `replicas`, which their owner changes in place.

    - `usage`: counts the memory of all replicas; None on a node without memory limits.
    - `max_bytes`: the node's memory limit. It decides whether a replica can keep its old state while it receives a
      snapshot.
    - `freeing`: the replicas that have deleted data whose memory `free_deleted` still has to free. Replicas that were
      dropped from this node are listed too.
    """

    def __init__(self, replicas: dict[int, Replica], usage: MemoryUsage | None) -> None:
        self._replicas = replicas
        self.usage = usage
        self.max_bytes: int | None = None
        self.freeing: dict[Replica, None] = {}
        self._freeing_pace = pace.Pace()
        # The total size of all logged entries at the last `free_deleted`; None if that call has freed everything.
        self._appended_bytes_at_last_freeing: int | None = None

    def on_dropped(self, replica: Replica) -> None:
        """Stop counting a replica that was discarded, and free its state later."""
        if replica.engine.deleted.parts:
            self.freeing[replica] = None
        if self.usage is not None:
            self.usage.drop(replica.partition)

    def update(self, replica: Replica) -> None:
        """Update the memory usage of a replica, and add the replica to `freeing` if it has deleted state to free."""
        if replica.engine.queues.deleted.parts:
            self.freeing[replica] = None
        if self.usage is not None:
            replica.count_in(self.usage)

    def free_deleted(self, now_s: float, *, hurries: bool = False) -> None:
        """Free some of the memory of deleted data, such as a large collection, at the pace of background work.

        Call it in each turn while `freeing` has replicas. With `hurries`, it frees more at once, and does not rest.
        """
        freeing_pace = self._freeing_pace
        freeing_pace.on_complete(now_s)
        # Freeing has to keep up with the writes, because whatever is written may be deleted next. The work that one
        # turn adds is limited, because a large value is only one item to free.
        logged_bytes = sum([replica.log.appended_bytes for replica in self._replicas.values()])
        if self._appended_bytes_at_last_freeing is not None:
            added = max(0, logged_bytes - self._appended_bytes_at_last_freeing) // ITEM_BYTES
            freeing_pace.on_added(min(added, pace.HURRIED_STEPS * pace.STEP_ITEMS))
        while self.freeing and freeing_pace.ready_at_s(hurries=hurries) <= now_s:
            replica = next(iter(self.freeing))
            replica.engine.deleted.free(pace.STEP_ITEMS)
            freeing_pace.on_work(pace.STEP_ITEMS, now_s)
            if not replica.engine.deleted.parts:
                del self.freeing[replica]
            if self._replicas.get(replica.partition) is replica:  # otherwise the replica was dropped
                self.update(replica)
        self._appended_bytes_at_last_freeing = logged_bytes if self.freeing else None
        if not self.freeing:
            freeing_pace.on_caught_up()

    def frees_at_s(self, *, hurries: bool) -> float:
        """Return when to call `free_deleted` next.

        Memory is freed in steps with pauses between them, and a slower step is followed by a longer pause.
        `free_deleted` has no clock, so it measures a step as the difference between the `now_s` of two calls. After a
        call that has freed memory, the next call is therefore due at once, to end that measurement.
        """
        return -inf if self._freeing_pace.is_in_progress else self._freeing_pace.ready_at_s(hurries=hurries)

    @property
    def footprint(self) -> Footprint:
        """The memory that all replicas take."""
        if self.usage is not None:
            return self.usage.total
        total = Footprint()
        for replica in self._replicas.values():
            total.add(replica.engine.keys.footprint)
        total.pin(total.counted_session_bytes)
        return total

    def has_room_for_snapshots(self, size_bytes: int) -> bool:
        """Return whether incoming snapshots of this size fit into memory beside the replicas.

        The limit may be exceeded by 5 %, so that even a full node can receive small snapshots.
        """
        limit_bytes = self.max_bytes
        return not limit_bytes or self.footprint.size_bytes + size_bytes <= limit_bytes + limit_bytes // 20
