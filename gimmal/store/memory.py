"""Counts the memory of all replicas on a node: what they have applied, and what their logs may still add.

Other nodes lead some of the partitions, so the sums are kept by leader: `gimmal.node.data.memory` divides the limits of
the node among the leaders. An entry that is logged and not applied is *upcoming*: it counts with the most that it may
add.
"""

from collections import Counter, deque
from dataclasses import replace
from typing import Final, NamedTuple, Protocol

from gimmal.store.footprint import EXPIRY_OVERHEAD_BYTES, Footprint
from gimmal.store.keys import VERSION_BYTES, Keys, record_bytes
from gimmal.store.queues import Queues
from gimmal.store.queues.shard import GROUP_BYTES, SHARD_BYTES, dedup_bytes, message_bytes
from gimmal.types import Command
from gimmal.wire import commands, limits, queue_commands
from gimmal.wire.codec import integer_of, pack_integer

# Estimates how much a write adds to a partition before it is applied: keys and bytes.


_COUNTER_BYTES: Final = VERSION_BYTES + 9  # the longest integer

ADDING: Final = frozenset(
    [
        *(commands.SET, commands.SET_MANY, commands.INCR, commands.SET_TTL, commands.LOAD),
        *(queue_commands.PRODUCE, queue_commands.DECLARE, queue_commands.CREATE_GROUP, *queue_commands.LOADING),
    ]
)
"""The writes of clients that add data."""

_NEVER_FREE: Final = ADDING | {
    *(commands.OPEN_SESSION, commands.CLOSE_SESSION, commands.NOOP, commands.SKIP_NUMBERS),
    queue_commands.GRANT,
}


def may_free(command: Command) -> bool:
    """Return whether a write may remove keys or messages. A shorter value in place of a longer one does not count."""
    return command[0] not in _NEVER_FREE


def growth(keys: Keys, queues: Queues, command: Command) -> tuple[int, int]:
    """Return the most keys and bytes that a write may add; conditions (NX, XX, `if_version`) are ignored."""
    code = command[0]
    if code == commands.SET:
        return _growth_of_set(keys, command[1], len(command[2]) + VERSION_BYTES, has_ttl=command[3] > 0)
    if code == commands.INCR:
        return _growth_of_incr(keys, command)
    if code == commands.SET_MANY:
        pairs, has_ttl = command[1], command[2] > 0
        record_size_by_key = {
            key: len(value) + VERSION_BYTES for key, value in zip(pairs[::2], pairs[1::2], strict=True)
        }
        parts = [_growth_of_set(keys, key, size, has_ttl=has_ttl) for key, size in record_size_by_key.items()]
        return sum(entries for entries, _ in parts), sum(size for _, size in parts)
    if code == commands.SET_TTL:
        is_new = command[1] in keys.records and command[1] not in keys.expires_at_ms
        return 0, EXPIRY_OVERHEAD_BYTES if is_new else 0
    if code == commands.LOAD:
        return _growth_of_load(keys, command)
    if code in queue_commands.CODES:
        return 0, _growth_of_queues(queues, command)
    return 0, 0


def _growth_of_queues(queues: Queues, command: Command) -> int:
    """Return the most bytes that a queue command may add."""
    code = command[0]
    if code == queue_commands.PRODUCE:
        return sum(
            message_bytes(payload, group_key) + (dedup_bytes(dedup_id) if dedup_id else 0)
            for payload, group_key, dedup_id in command[3]
        )
    if code == queue_commands.DECLARE:
        return SHARD_BYTES + GROUP_BYTES if command[1] not in queues.shards else 0
    if code == queue_commands.CREATE_GROUP:
        shard = queues.shards.get(command[1])
        return GROUP_BYTES if shard is not None and command[2] not in shard.groups else 0
    if code == queue_commands.LOAD_QUEUE:
        return SHARD_BYTES + GROUP_BYTES * len(command[4]) if command[1] not in queues.shards else 0
    if code == queue_commands.LOAD_MESSAGES:
        return sum(message_bytes(payload, group_key) for _, payload, group_key, *_ in command[3])
    if code == queue_commands.LOAD_DEDUP_IDS:
        return sum(map(dedup_bytes, command[2][::3]))
    return 0


def _growth_of_load(keys: Keys, command: Command) -> tuple[int, int]:
    rows = command[1]
    new = {
        key: record_bytes(key, record) + (EXPIRY_OVERHEAD_BYTES if at_ms else 0)
        for key, record, at_ms in zip(rows[::3], rows[1::3], rows[2::3], strict=True)
        if key not in keys.records
    }
    return len(new), sum(new.values())


def _growth_of_set(keys: Keys, key: bytes, record_size: int, *, has_ttl: bool) -> tuple[int, int]:
    old = keys.records.get(key)
    expiry_bytes = EXPIRY_OVERHEAD_BYTES if has_ttl and key not in keys.expires_at_ms else 0
    if old is not None:
        return 0, record_size - len(old) + expiry_bytes
    return 1, record_bytes(key, b"") + record_size + expiry_bytes


def _growth_of_incr(keys: Keys, command: Command) -> tuple[int, int]:
    _, key, amount, ttl_ms, _ = command
    old = keys.records.get(key)
    if old is None:
        return 1, record_bytes(key, bytes(_COUNTER_BYTES)) + (EXPIRY_OVERHEAD_BYTES if ttl_ms else 0)
    count = integer_of(old[VERSION_BYTES:])
    if count is None or not limits.INTEGER_MIN <= count + amount <= limits.INTEGER_MAX:
        return 0, 0  # the command will be refused
    return 0, VERSION_BYTES + len(pack_integer(count + amount)) - len(old)


class State(Protocol):
    """The state of a partition, such as `Engine`."""

    keys: Keys
    queues: Queues


class _Entry(NamedTuple):
    """An upcoming entry, and the most that it may add. `is_own`: this node has proposed it.

    `leaving` is what it evicts.
    """

    seq: int
    is_own: bool
    may_free: bool
    growth: Footprint
    leaving: Footprint | None


class _Counted:
    """What is counted for one replica now. `part` is the sum of all replicas with the same leader."""

    __slots__ = ("footprint", "leader", "leaving", "part", "upcoming")

    def __init__(self, leader: str, part: Footprint) -> None:
        self.leader = leader
        self.part = part
        self.footprint = Footprint()
        self.leaving = Footprint()
        self.upcoming: deque[_Entry] = deque()


class MemoryUsage:
    """The replicas of one node.

    - `total`: their applied state.
    - `leaving`: the part of it that upcoming entries evict. So a leader evicts nothing in place of keys whose eviction
      another leader has logged.
    - `by_leader`: the rest of it by the name of the leader, which is empty for partitions without one.
    - `partitions_by_leader`: the number of replicas in each part.
    - `upcoming`: the most that upcoming entries may add. `own_upcoming`: the part that this node has proposed.
    - `freeing`: the number of upcoming entries that may free memory.
    """

    def __init__(self) -> None:
        self.total = Footprint()
        self.leaving = Footprint()
        self.by_leader: dict[str, Footprint] = {}
        self.partitions_by_leader: Counter[str] = Counter()
        self.upcoming = Footprint()
        self.own_upcoming = Footprint()
        self.freeing = 0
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
        if before != footprint:
            for total in (self.total, counted.part):
                total.subtract(before)
                total.add(footprint)
            counted.footprint = replace(footprint)

    def drop(self, partition: int) -> None:
        """Stop counting a replica that was discarded."""
        counted = self._replicas.pop(partition, None)
        if counted is not None:
            self.total.subtract(counted.footprint)
            counted.part.subtract(counted.footprint)
            while counted.upcoming:
                self._settle(counted, counted.upcoming.pop())
            self._leave(counted.leader)

    def _join(self, leader: str) -> Footprint:
        self.partitions_by_leader[leader] += 1
        return self.by_leader.setdefault(leader, Footprint())

    def _leave(self, leader: str) -> None:
        self.partitions_by_leader[leader] -= 1
        if not self.partitions_by_leader[leader]:
            del self.partitions_by_leader[leader], self.by_leader[leader]

    # -- upcoming entries -----------------------------------------------------------------------------------------

    def first_uncounted(self, partition: int) -> int:
        """Return the number after the last counted upcoming entry of a replica; 0 if there is none."""
        upcoming = self._replicas[partition].upcoming
        return upcoming[-1].seq + 1 if upcoming else 0

    def expect(self, partition: int, seq: int, state: State, command: Command, *, is_own: bool) -> None:
        """Count an entry that a replica has logged and not applied."""
        counted = self._replicas[partition]
        entries, size_bytes = growth(state.keys, state.queues, command)
        pinned_bytes = max(0, size_bytes) if command[0] in queue_commands.CODES else 0
        added = Footprint(max(0, entries), max(0, size_bytes), pinned_bytes)
        leaving = _evicted(state.keys, command[1]) if command[0] == commands.EVICT else None
        counted.upcoming.append(_Entry(seq, is_own, may_free(command), added, leaving))
        self.freeing += may_free(command)
        self.upcoming.add(added)
        if is_own:
            self.own_upcoming.add(added)
        if leaving is not None:
            self.leaving.add(leaving)
            counted.leaving.add(leaving)
            counted.part.subtract(leaving)

    def settle(self, partition: int, commit: int, last: int) -> None:
        """Stop counting the entries that a replica has applied (up to `commit`) or truncated (after `last`)."""
        counted = self._replicas[partition]
        upcoming = counted.upcoming
        while upcoming and upcoming[0].seq <= commit:
            self._settle(counted, upcoming.popleft())
        while upcoming and upcoming[-1].seq > last:
            self._settle(counted, upcoming.pop())

    def _settle(self, counted: _Counted, entry: _Entry) -> None:
        self.freeing -= entry.may_free
        self.upcoming.subtract(entry.growth)
        if entry.is_own:
            self.own_upcoming.subtract(entry.growth)
        if entry.leaving is not None:
            self.leaving.subtract(entry.leaving)
            counted.leaving.subtract(entry.leaving)
            counted.part.add(entry.leaving)


def _evicted(keys: Keys, key: bytes) -> Footprint:
    """Return what an eviction removes. The key may not be applied yet, but it counts as one."""
    record = keys.records.get(key)
    if record is None:
        return Footprint(1)
    return Footprint(1, record_bytes(key, record) + EXPIRY_OVERHEAD_BYTES * (key in keys.expires_at_ms))
