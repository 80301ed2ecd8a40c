"""Counts the memory of all replicas on a node: what they have applied, and what their logs may still add.

Other nodes lead some of the partitions, so the sums are kept by leader: `gimmal.node.data.eviction` divides the limits
of the node among the leaders. An entry that is logged and not applied is *upcoming*: it counts with the most that it
may add.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import Final, Protocol

from gimmal.store.cache import EVICT_CACHE
from gimmal.store.footprint import Footprint
from gimmal.store.key_state import Keys
from gimmal.store.keys import EVICT, EXPIRE, EXPIRE_MANY
from gimmal.store.memory.growth import added_by
from gimmal.store.queues import Queues
from gimmal.types import Command
from gimmal.wire.commands import COMMANDS

_LATE_MS: Final = 100
"""A leader that logs an expiry so long after its time has a backlog of expired keys."""


class State(Protocol):
    """The state of a partition, such as `Engine`."""

    keys: Keys
    queues: Queues


class _Entry:
    """An upcoming entry that may add or free memory. `is_own`: this node has proposed it.

    `growth` is the most that it may add, and `leaving` what it evicts or expires. Each is None if that is nothing.
    """

    __slots__ = ("growth", "is_own", "leaving", "may_free", "seq")

    def __init__(
        self, seq: int, growth: Footprint | None, leaving: Footprint | None, *, is_own: bool, may_free: bool
    ) -> None:
        self.seq = seq
        self.growth = growth
        self.leaving = leaving
        self.is_own = is_own
        self.may_free = may_free


class _Counted:
    """What is counted for one replica now. `part` is the sum of all replicas with the same leader.

    The entries up to `last` are counted. Those that only replace data are not in `upcoming`: they change no sum.
    """

    __slots__ = ("footprint", "last", "leader", "leaving", "part", "upcoming")

    def __init__(self, leader: str, part: Footprint) -> None:
        self.leader = leader
        self.part = part
        self.footprint = Footprint()
        self.leaving = Footprint()
        self.upcoming: deque[_Entry] = deque()
        self.last = 0


class MemoryUsage:
    """The replicas of one node.

    - `total`: their applied state.
    - `leaving`: the part of it that upcoming entries evict or expire. So a leader evicts nothing in place of keys whose
      removal it or another leader has logged.
    - `by_leader`: the rest of it by the name of the leader, which is empty for partitions without one.
    - `partitions_by_leader`: the number of replicas in each part.
    - `upcoming`: the most that upcoming entries may add. `own_upcoming`: the part that this node has proposed.
    - `freeing`: the number of upcoming entries that may free kept data, also by the steps of a transaction.
    - `on_late_expiry`: called for each upcoming entry which shows that its leader has a backlog of expired keys.
    """

    def __init__(self) -> None:
        self.total = Footprint()
        self.leaving = Footprint()
        self.by_leader: dict[str, Footprint] = {}
        self.partitions_by_leader: Counter[str] = Counter()
        self.upcoming = Footprint()
        self.own_upcoming = Footprint()
        self.freeing = 0
        self.on_late_expiry: Callable[[], None] = lambda: None
        self._replicas: dict[int, _Counted] = {}

    # -- applied state --------------------------------------------------------------------------------------------

    def count(self, partition: int, leader: str, footprint: Footprint) -> None:
        """Count the present footprint of a replica in place of its last one."""
        counted = self._replicas.get(partition)
        if counted is None:
            counted = self._replicas[partition] = _Counted(leader, self._join(leader))
        elif counted.leader != leader:
            counted.part.subtract(counted.footprint)
            counted.part.add(counted.leaving)
            self._leave(counted.leader)
            counted.leader, counted.part = leader, self._join(leader)
            counted.part.add(counted.footprint)
            counted.part.subtract(counted.leaving)
        before = counted.footprint
        if not before.equals(footprint):
            self._exchange_in_total(before, footprint)
            counted.part.exchange(before, footprint)
            before.exchange(before, footprint)

    def staying_in(self, partition: int) -> Footprint:
        """Return the footprint of one replica, without what its upcoming entries evict or expire."""
        counted, staying = self._replicas[partition], Footprint()
        staying.exchange(counted.leaving, counted.footprint)
        return staying

    def drop(self, partition: int) -> None:
        """Stop counting a replica that was discarded."""
        counted = self._replicas.pop(partition, None)
        if counted is not None:
            self._exchange_in_total(counted.footprint, Footprint())
            counted.part.subtract(counted.footprint)
            while counted.upcoming:
                self._settle(counted, counted.upcoming.pop())
            self._leave(counted.leader)

    def _exchange_in_total(self, before: Footprint, after: Footprint) -> None:
        total = self.total
        if before.session_bytes == after.session_bytes:
            total.exchange(before, after)
        else:
            total.pin(-total.counted_session_bytes)
            total.exchange(before, after)
            total.pin(total.counted_session_bytes)

    def _join(self, leader: str) -> Footprint:
        self.partitions_by_leader[leader] += 1
        return self.by_leader.setdefault(leader, Footprint())

    def _leave(self, leader: str) -> None:
        self.partitions_by_leader[leader] -= 1
        if not self.partitions_by_leader[leader]:
            del self.partitions_by_leader[leader], self.by_leader[leader]

    # -- upcoming entries -----------------------------------------------------------------------------------------

    def first_uncounted(self, partition: int) -> int:
        """Return the number after the last entry of a replica that `expect` has counted."""
        return self._replicas[partition].last + 1

    def expect(self, partition: int, seq: int, state: State, command: Command, now_ms: int, *, is_own: bool) -> None:
        """Count an entry that a replica has logged and not applied. `now_ms` is the time in the entry."""
        counted = self._replicas[partition]
        counted.last = seq
        spec = COMMANDS[command[0]]
        added = added_by(state.keys, state.queues, command)
        if added is not None:
            self.upcoming.add(added)
            if is_own:
                self.own_upcoming.add(added)
        leaving = _evicted(state.keys, command[1]) if spec.code in (EVICT, EVICT_CACHE) else None
        may_free = (spec.may_free or spec.has_steps) and leaving is None
        if spec.code in (EXPIRE, EXPIRE_MANY):
            leaving = self._expired(state.keys, spec.keys(command), now_ms)
        if added is None and leaving is None and not may_free:
            return
        counted.upcoming.append(_Entry(seq, added, leaving, is_own=is_own, may_free=may_free))
        if may_free:
            self.freeing += 1
        if leaving is not None:
            self.leaving.add(leaving)
            counted.leaving.add(leaving)
            counted.part.subtract(leaving)

    def _expired(self, keys: Keys, names: tuple[bytes, ...], now_ms: int) -> Footprint:
        """Return what an expiry removes, and note whether it is late."""
        expired = Footprint()
        for key in names:
            if keys.has_expired(key, now_ms):
                expired.count_key(key, 1, keys.size_of(key), is_cache=key in keys.cache)
        if keys.has_expired(names[0], now_ms - _LATE_MS):  # the first key has the earliest time
            self.on_late_expiry()
        return expired

    def settle(self, partition: int, commit: int, last: int) -> None:
        """Stop counting the entries that a replica has applied (up to `commit`) or truncated (after `last`)."""
        counted = self._replicas[partition]
        counted.last = min(counted.last, last)
        upcoming = counted.upcoming
        while upcoming and upcoming[0].seq <= commit:
            self._settle(counted, upcoming.popleft())
        while upcoming and upcoming[-1].seq > last:
            self._settle(counted, upcoming.pop())

    def _settle(self, counted: _Counted, entry: _Entry) -> None:
        if entry.may_free:
            self.freeing -= 1
        if entry.growth is not None:
            self.upcoming.subtract(entry.growth)
            if entry.is_own:
                self.own_upcoming.subtract(entry.growth)
        if entry.leaving is not None:
            self.leaving.subtract(entry.leaving)
            counted.leaving.subtract(entry.leaving)
            counted.part.add(entry.leaving)


def _evicted(keys: Keys, key: bytes) -> Footprint:
    """Return what an eviction removes. The key may not be applied yet, but it counts as one."""
    size_bytes = keys.size_of(key) if key in keys.records else 0
    return Footprint(1, size_bytes, cache_entries=1, cache_bytes=size_bytes)
