"""Enforces the memory limits of a node.

The limits apply to all replicas on the node (`MemoryUsage`), also to those of other leaders. Writes under way count.

- Policy `refuse` refuses a write that would exceed a limit. If this depends on writes under way, the write waits.
- Policy `lru` accepts it. Then each leader evicts its share of the excess (`share_of`): the least recently used keys of
  its partitions, in exact order; reads count as use.

Queue messages are never evicted. Policy `lru` refuses a write that would not fit beside them in a node without keys.
`gimmal.node.data.reserve` has the exceptions for transactions.

Each leader evicts its own keys only, and at the same time as the others. So each node computes all shares from the
replicas that it holds, and evicts down to its own. A leader that needs less than its share keeps all that it has, and
the others share the rest. The result is the same before, during and after the evictions of the others, so they remove
the excess exactly once.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from gimmal.node.data.use_order import UseOrder
from gimmal.node.leader import background
from gimmal.node.leader.component import Component, codes_of
from gimmal.node.leader.leadership import Leadership
from gimmal.store import keys as kv
from gimmal.store.footprint import Footprint
from gimmal.store.keys import Keys, version_of
from gimmal.store.memory.growth import growth, is_pinned
from gimmal.store.memory.usage import MemoryUsage
from gimmal.store.queues import Queues
from gimmal.store.queues import commands as queue_commands
from gimmal.types import Command
from gimmal.wire import commands
from gimmal.wire.limits import PARTITIONS_MAX

_STEPS_PER_SHARE = 2  # weights are rounded to halves of the mean, so that small differences do not move keys


def share_of(leader: str, limit: int, sizes: Mapping[str, int], partitions: Mapping[str, int]) -> int:
    """Return how much of a limit a leader may use. `sizes` is what each uses now, `partitions` how many it leads.

    The shares of all leaders add up to the limit, if they use more than that.
    """
    weights = _weights(sizes, partitions)
    rest, weight = limit, sum(weights.values())
    above = sorted(sizes, key=lambda name: (sizes[name] / weights[name], name))
    while above and sizes[above[0]] * weight <= rest * weights[above[0]]:
        name = above.pop(0)
        rest -= sizes[name]
        weight -= weights[name]
    if leader not in above:
        return sizes[leader]
    rest = max(0, rest)
    shares = {name: rest * weights[name] // weight for name in sorted(above)}
    remainder = rest - sum(shares.values())
    return shares[leader] + (list(shares).index(leader) < remainder)


def _weights(sizes: Mapping[str, int], partitions: Mapping[str, int]) -> dict[str, int]:
    total = sum(partitions[name] for name in sizes)
    scale = _STEPS_PER_SHARE * len(sizes)
    return {name: max(1, round(scale * partitions[name] / total)) for name in sizes}


Policy: TypeAlias = Literal["refuse", "lru"]

WAIT_S_MAX: Final = 0.5
"""Longest wait for writes that may free memory. Followers apply a committed write within 0.05 s."""

_SHARE_WAIT_S_MAX: Final = 5.0
"""Longest wait for a part of free memory, while the other leaders may use it. Only a very busy machine needs it."""

_FULL: Final = 0.9
"""A node that uses more of a limit gets no more replicas: it needs the rest for new data."""

_TURN_MS: Final = 100
"""Length of the turns in which leaders use up the rest of a limit, one after the other. A write that is accepted in the
first half of a turn reaches the others before the next turn."""

_EXCESS_ENTRIES_MAX: Final = 1_000
_EXCESS_BYTES_MAX: Final = 8 * 1024 * 1024
"""What policy `lru` accepts above the limits before keys have been evicted: about the writes of one turn."""

_STEPS_PER_EVICTION: Final = 8
"""An eviction is an entry of the log, so it takes much longer than the other steps of `background`."""


@dataclass(frozen=True, slots=True)
class MemoryLimits:
    """The limits of a node: keys, bytes including overheads, and the policy when a limit is reached. None: no limit."""

    max_entries: int | None = None
    max_memory_bytes: int | None = None
    policy: Policy = "refuse"

    @property
    def is_limited(self) -> bool:
        """Whether there is a limit."""
        return self.max_entries is not None or self.max_memory_bytes is not None


class Objection(NamedTuple):
    """Why a write is not accepted now. With `may_wait`, writes under way may change that."""

    reason: str
    may_wait: bool


_NOTHING: Final = Footprint()


class MemoryLimiter(Component):
    """Decides whether writes fit, and evicts keys. The order of use is tracked only with policy `lru` and a limit."""

    def __init__(self, leadership: Leadership, limits: MemoryLimits, memory_usage: MemoryUsage) -> None:
        super().__init__(leadership)
        self._limits = limits
        self._memory_usage = memory_usage
        self._led = leadership.keys
        self._me = leadership.me.name
        self.is_limited = limits.is_limited
        self._evicts = limits.policy == "lru"
        self.tracks_use = self.is_limited and self._evicts
        self.follows = codes_of(kv.PART) if self.tracks_use else []
        self._order = UseOrder(leadership.keys)
        self._steps = 0  # the work of this turn for keys that it has evicted or skipped
        self._has_stopped = False  # whether the last turn had too many of them

    @property
    def used(self) -> float:
        """The part of its limits that the node uses. Keys that policy `lru` can evict do not count."""
        limits, total = self._limits, self._memory_usage.total
        entries, size_bytes = (0, total.pinned_bytes) if self._evicts else (total.entries, total.size_bytes)
        return max(entries / (limits.max_entries or inf), size_bytes / (limits.max_memory_bytes or inf))

    def part_of_limits(self, percent: int) -> Footprint:
        """Return a part of each limit."""
        limits = self._limits
        return Footprint((limits.max_entries or 0) * percent // 100, (limits.max_memory_bytes or 0) * percent // 100)

    def replicas_max(self, count: int) -> int:
        """Return how many replicas the node has room for. It has `count` now: others are expected to be as large."""
        used = self.used
        return min(PARTITIONS_MAX, int(count * _FULL / used)) if used else PARTITIONS_MAX

    # -- writes ---------------------------------------------------------------------------------------------------

    def objection_to(
        self,
        keys: Keys,
        queues: Queues,
        command: Command,
        now_ms: int,
        waited_s: float = 0.0,
        excess: Footprint = _NOTHING,
    ) -> Objection | None:
        """Return why a write is not accepted, or None if it is.

        `waited_s` is how long it has waited already, and `excess` by how much it may exceed the limits.
        """
        entries, size_bytes = growth(_NO_KEYS if self._evicts else keys, queues, command)
        if entries <= 0 and size_bytes <= 0:
            return None
        limits, memory_usage = self._limits, self._memory_usage
        total, upcoming, own = memory_usage.total, memory_usage.upcoming, memory_usage.own_upcoming
        if limits.max_entries is not None and entries > 0:
            applied, under_way, reserved = total.entries, upcoming.entries, own.entries + entries
            if self._evicts:
                applied = under_way = reserved = 0  # all keys can be evicted
            rest = limits.max_entries + excess.entries - applied - under_way - entries
            if not self._fits(entries, rest=rest, reserved=reserved, now_ms=now_ms, waited_s=waited_s):
                text = f"the node has reached max_entries: it holds {total.entries} of {limits.max_entries} keys"
                return self._object(text, limits.max_entries + excess.entries, entries + applied, waited_s)
        if limits.max_memory_bytes is not None and size_bytes > 0:
            applied, under_way, reserved = total.size_bytes, upcoming.size_bytes, own.size_bytes + size_bytes
            if self._evicts:
                reserved = own.pinned_bytes + size_bytes if is_pinned(command) else 0
                applied, under_way = total.pinned_bytes, upcoming.pinned_bytes
            rest = limits.max_memory_bytes + excess.size_bytes - applied - under_way - size_bytes
            if not self._fits(size_bytes, rest=rest, reserved=reserved, now_ms=now_ms, waited_s=waited_s):
                used_by = " by queue messages" if self._evicts and applied else ""
                text = (
                    f"the node would exceed max_memory: {applied if used_by else total.size_bytes} of "
                    f"{limits.max_memory_bytes} bytes are in use{used_by}, and {size_bytes} more are needed"
                    f"{_backlog(queues, command)}"
                )
                return self._object(text, limits.max_memory_bytes + excess.size_bytes, size_bytes + applied, waited_s)
        if self._evicts and waited_s < WAIT_S_MAX and self._is_flooded():
            return Objection("", may_wait=True)
        return None

    def _fits(self, needed: int, *, rest: int, reserved: int, now_ms: int, waited_s: float) -> bool:
        """Return whether a write fits. `rest` is what it leaves of a limit, after the writes under way.

        The latest writes of the other leaders are not known here, nor those of this node there. So each leader assumes
        that each other one has as much under way as itself: `reserved`. If the rest is too small to be shared, the
        leaders take turns.
        """
        if rest < 0:
            return False
        leaders = self._memory_usage.by_leader
        if rest >= reserved * (len(leaders) - 1):
            return True
        turn, passed_ms = divmod(now_ms, _TURN_MS)
        has_turn = passed_ms < _TURN_MS // 2 and sorted(leaders)[turn % len(leaders)] == self._me
        return rest + reserved < needed * len(leaders) and (
            has_turn or (waited_s >= WAIT_S_MAX and reserved == needed)  # with many leaders, its turn may be far away
        )

    def _object(self, text: str, limit: int, certain: int, waited_s: float) -> Objection:
        """Return the objection to a write with which a node would hold at least `certain`, unless memory is freed."""
        may_wait = waited_s < (_SHARE_WAIT_S_MAX if certain <= limit else WAIT_S_MAX * (self._memory_usage.freeing > 0))
        return Objection(text, may_wait)

    def _is_flooded(self) -> bool:
        """Return whether so much more than the limits is written that keys have to be evicted first."""
        limits, total = self._limits, self._memory_usage.total
        upcoming, leaving = self._memory_usage.upcoming, self._memory_usage.leaving
        return (
            limits.max_entries is not None
            and total.entries + upcoming.entries - leaving.entries > limits.max_entries + _EXCESS_ENTRIES_MAX
        ) or (
            limits.max_memory_bytes is not None
            and total.size_bytes + upcoming.size_bytes - leaving.size_bytes
            > limits.max_memory_bytes + _EXCESS_BYTES_MAX
        )

    # -- the order of use -----------------------------------------------------------------------------------------

    def on_read(self, partition: int, command: Command) -> None:
        """Mark the keys of a read as used."""
        self._order.on_used(partition, _keys_of(command))

    def on_led(self, partition: int) -> None:
        """Add the keys of a partition that this node leads from now on, in the order of their last writes."""
        if self.tracks_use:
            self._order.on_led(partition)

    def on_not_led(self, partition: int) -> None:
        self._order.on_not_led(partition)

    def on_committed(self, partition: int, command: Command, result: Any) -> None:
        """Update the order of use after a committed write."""
        self._order.on_used(partition, _keys_of(command))

    # -- eviction -------------------------------------------------------------------------------------------------

    def after_commits(self) -> None:
        """Evict at once, before a transaction that has waited locks the least recently used keys again."""
        self._evict()

    def tick(self) -> None:
        """Evict also without a commit here: the writes of other leaders fill this node too."""
        self._evict()

    def next_deadline(self) -> float:
        return -inf if self._has_stopped else inf

    def end_turn(self) -> None:
        self._has_stopped, self._steps = self._steps >= background.STEPS_PER_TURN, 0

    def _evict(self) -> None:
        if self.tracks_use:
            for partition, command in self.victims():
                self.leadership.propose(partition, command)

    def victims(self) -> Iterator[tuple[int, Command]]:
        """Yield (partition, EVICT command) for the least recently used keys, while they exceed this leader's share.

        The caller proposes each command before it takes the next. A key counts as evicted from then on. If there
        are many keys, or the search for one takes long, the next turn continues.
        """
        while self._steps < background.STEPS_PER_TURN and self._exceeds_share():
            victim = self._next_victim()
            if victim is None:
                return
            yield victim

    def _next_victim(self) -> tuple[int, Command] | None:
        while self._steps < background.STEPS_PER_TURN and (taken := self._order.take()) is not None:
            partition, key = taken
            keys = self._led.get(partition)  # None if this node does not lead it any more
            record = keys.records.get(key) if keys is not None else None
            self._steps += 1 if record is None else _STEPS_PER_EVICTION
            if record is not None:
                return partition, (kv.EVICT, key, version_of(record))
        return None

    def _exceeds_share(self) -> bool:
        """Return whether this leader has to evict another key."""
        limits, total, leaving = self._limits, self._memory_usage.total, self._memory_usage.leaving
        by_leader = self._memory_usage.by_leader
        if limits.max_entries is not None and total.entries - leaving.entries > limits.max_entries:
            sizes = {leader: part.entries for leader, part in by_leader.items()}
            if self._is_above(sizes, limits.max_entries):
                return True
        if limits.max_memory_bytes is not None and total.size_bytes - leaving.size_bytes > limits.max_memory_bytes:
            sizes = {leader: part.size_bytes - part.pinned_bytes for leader, part in by_leader.items()}
            return self._is_above(sizes, limits.max_memory_bytes - total.pinned_bytes)
        return False

    def _is_above(self, sizes: dict[str, int], limit: int) -> bool:
        """Return whether the keys of this leader exceed its share of a limit. Keys without a leader cannot leave."""
        if self._me not in sizes:
            return False  # it leads no partition any more
        limit -= sizes.pop("", 0)
        return sizes[self._me] > share_of(self._me, limit, sizes, self._memory_usage.partitions_by_leader)


_NO_KEYS = Keys(Footprint())  # an empty node's; never written to


def _backlog(queues: Queues, command: Command) -> str:
    """Return the consumer group that keeps most messages of the queue that a command produces to, for an error text."""
    shard = queues.shards.get(command[1]) if command[0] == queue_commands.PRODUCE else None
    if shard is None or not shard.messages or not shard.groups:
        return ""
    count, name = max((group.unsettled_count, name) for name, group in shard.groups.items())
    return f"; consumer group {name.decode(errors='backslashreplace')!r} of this queue keeps {count} messages"


def _keys_of(command: Command) -> tuple[bytes, ...]:
    """Return the keys that a command uses. The first argument of queue commands is not a key of the store."""
    return () if is_pinned(command) else commands.keys_of(command)
