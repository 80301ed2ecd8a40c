"""Decides which writes fit into the memory limits of a node.

Data is either *cache*, which `gimmal.node.data.eviction` removes to make room, or *kept*. So only kept data can fill a
node, and there is one rule: **a write is accepted if it and the kept data together stay below the ceiling for its kind
of write.** The more a write helps to empty the node, the higher its ceiling is. For example, workers may exceed the
limit, because a job often has to write before its message can be freed. All thresholds, in percent of each limit:

     75 %  * `status` and an alert warn, so that the operator has time to act.
     85 %  * Queues with `on_dead` deliver fewer jobs, because each job that dies is copied, which cannot be refused.
     90 %    New messages and list items are refused, so that a backlog leaves room for keys, such as login sessions.
     90 %  * Rebalancing adds no replicas to the node, because it needs the rest for new data.
     95 %  * Repairs and drains add none either. Their ceiling is higher so that they can move a backlog of 90 %.
     95 %    Long sorted sets and streams stop growing. They may be a backlog too, but may also be a ranking, which
             should keep working when a queue is full.
     95 %  * The error texts of failed messages are dropped. So a backlog of 90 % has room for its first errors.
     97 %  * The gateway gives RQ workers no jobs, because RQ's results are larger than its jobs.
     99 %  * The gateway does so even if RQ has stored no results, because a running job still needs some memory.
    100 %    All other writes are refused, except those below.
    105 %    Messages from workers are refused. Up to here, jobs can enqueue follow-up jobs on a full node.
    110 %    Other writes from workers are refused. Up to here, jobs can still store their results.
    115 %  * Restores and copies of a full replica stop. A node must be able to take all that another node with the
             same limit has held, including its pending writes.

Other modules apply those with a star, except that this one limits restores. A write that adds nothing, such as a delete
or an ACK, is always accepted.

The limits apply to all replicas on the node, also to those of other leaders. Pending writes count too. If the
decision depends on them, a write waits for their end. `docs/explanation/decisions.md#cache-and-eviction` has the
reasons.

Expired keys count until they are removed, which takes a while if there are many. They must not displace other data. So
from 90 % on, cache included, expiry and all other background work of a leader hurries (`gimmal.timing.pace`). And while
a node `has_expired_keys`, a write that does not fit waits instead of being refused, and nothing is evicted.

In a larger cluster, nodes have different replicas. So a nearly full node reports its kept data to its leaders, which
apply the ceilings to that too. If a node starts above all ceilings, its operator has to raise the limit.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import ceil, inf
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from gimmal.node.clients import Caller
from gimmal.node.leader.component import Component, Runs
from gimmal.node.leader.leadership import Leadership
from gimmal.node.leader.purgatory import FREE_MEMORY
from gimmal.replication.replica import Replica
from gimmal.store.cache import KEPT_PERCENT, MARK_AS_CACHE
from gimmal.store.collection import SORTED_SET, STREAM
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint, is_protected
from gimmal.store.keys import Keys
from gimmal.store.lists import MOVE, PUSH, PUT_BACK
from gimmal.store.members import KEY_EXISTS, PUT_MEMBERS
from gimmal.store.memory.growth import added_by, adds_nothing, growth_of_steps
from gimmal.store.memory.usage import MemoryUsage
from gimmal.store.queues import Queues
from gimmal.store.queues.commands import PRODUCE
from gimmal.store.queues.schedules import FIRE
from gimmal.store.transactions.commands import ACK_MARK, COMMIT
from gimmal.store.transactions.state import DECISION_BYTES
from gimmal.types import Command, Incarnation, Operation
from gimmal.wire.commands import COMMANDS, steps_of
from gimmal.wire.component_messages import KeptData
from gimmal.wire.limits import INTEGER_MAX, PARTITIONS_MAX
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.permissions import ADMIN

Policy: TypeAlias = Literal["refuse", "lru"]

MESSAGES_PERCENT: Final = 90
WORKER_MESSAGES_PERCENT: Final = 105
WORKER_PERCENT: Final = 110
_RESTORE_PERCENT: Final = 115
_REPLICAS_PERCENT: Final = 90
_SHORT_PERCENT: Final = MESSAGES_PERCENT  # the lowest ceiling
_LONG_PERCENT: Final = 95
_LONG_MEMBERS_MIN: Final = 1_000  # shorter sorted sets have the usual ceiling, because logins use them as rate limits

_ADDING_MESSAGES: Final = frozenset([PRODUCE, FIRE, PUSH])
"""Lists count, because they are the job queues of packages for Redis."""

_DRAINING: Final = frozenset([MOVE, PUT_BACK])
"""Writes that need a little memory on the way to freeing more. They count as a worker's, whoever sends them."""

HELD_BYTES_MAX = 16 * 1024 * 1024
"""Size of a leader's prepared transactions, and that of its decisions, from which on further ones count like data."""

WAIT_S_MAX: Final = 0.5
"""Longest wait for writes that may free memory. Followers apply a committed write within 0.05 s."""

_SHARE_WAIT_S_MAX: Final = 5.0
"""Longest wait for a part of free memory, while the other leaders may use it. Only a very busy machine needs it."""

_BACKLOG_FOR_S: Final = 0.25
"""How long a late expiry shows that a leader has more expired keys. Its next step follows much sooner."""

_REPORT_EVERY_S: Final = 1.0
_REPORT_VALID_S: Final = 3.0

_TURN_MS: Final = 100
"""Length of the turns in which leaders use up the rest of a limit, one after the other. A write that is accepted in the
first half of a turn reaches the others before the next turn."""

_EXCESS_ENTRIES_MAX: Final = 1_000
_EXCESS_BYTES_MAX: Final = 8 * 1024 * 1024
"""How much cache may wait for its eviction before writes wait too: about the writes of one turn."""


@dataclass(frozen=True, slots=True)
class MemoryLimits:
    """The limits of a node: keys, and bytes including overheads. None means no limit.

    With the policy `refuse`, only marked keys are cache. With `lru`, all keys are, except gimmal's own.
    """

    max_entries: int | None = None
    max_memory_bytes: int | None = None
    policy: Policy = "refuse"

    @property
    def is_limited(self) -> bool:
        """Whether there is a limit."""
        return self.max_entries is not None or self.max_memory_bytes is not None

    def is_cache(self, keys: Keys, key: bytes) -> bool:
        """Return whether a key exists and may be evicted."""
        return key in keys.cache or (self.policy == "lru" and key in keys.records and not is_protected(key))

    def kept(self, footprint: Footprint) -> tuple[int, int]:
        """Return the keys and bytes of a footprint that must not be evicted."""
        if self.policy == "lru":
            return footprint.protected_entries, footprint.protected_bytes + footprint.pinned_bytes
        return footprint.entries - footprint.cache_entries, footprint.size_bytes - footprint.cache_bytes

    def cache(self, footprint: Footprint) -> tuple[int, int]:
        """Return the keys and bytes of a footprint that may be evicted."""
        kept_entries, kept_bytes = self.kept(footprint)
        return footprint.entries - kept_entries, footprint.size_bytes - kept_bytes


class Rejection(NamedTuple):
    """Why a write is not accepted now. With `may_wait`, pending writes may change that."""

    reason: str
    may_wait: bool


def ceiling_percent(keys: Keys, command: Command, *, is_worker: bool) -> int:
    """Return the part of each limit that kept data may take with a write. A false worker gains only that much."""
    if COMMANDS[command[0]].has_steps:
        transaction: bytes = command[1]
        is_worker = is_worker or transaction.startswith(ACK_MARK)
        percent = min([_usual_percent(keys, step) for step in steps_of(command)], default=100)
    elif is_worker and _is_of_restore(command):
        return _RESTORE_PERCENT
    else:
        is_worker = is_worker or command[0] in _DRAINING
        percent = _usual_percent(keys, command)
    if is_worker:
        return WORKER_MESSAGES_PERCENT if percent == MESSAGES_PERCENT else WORKER_PERCENT
    return percent


def _is_of_restore(command: Command) -> bool:
    """Return whether a write loads a backup, or continues a collection as a restore does."""
    if command[0] == PUSH:
        _, _key, _items, _ttl_ms, _is_right, must_exist = command
        return bool(must_exist)
    if command[0] == PUT_MEMBERS:
        _, _key, _kind, _pairs, _ttl_ms, flags, _if_version = command
        return bool(flags & KEY_EXISTS)
    return COMMANDS[command[0]].permissions == (ADMIN,)


def _usual_percent(keys: Keys, command: Command) -> int:
    """Return the ceiling of one command that is not from a worker."""
    if command[0] in _ADDING_MESSAGES:
        return MESSAGES_PERCENT
    if command[0] == PUT_MEMBERS:
        _, key, kind, _pairs, _ttl_ms, _flags, _if_version = command
        found = keys.collections.get(key)
        if kind in (SORTED_SET, STREAM) and found is not None and found.members.length >= _LONG_MEMBERS_MIN:
            return _LONG_PERCENT
    return 100


class MemoryLimiter(Component):
    """Applies the rule to the writes of one leader. `is_expiry_behind` is `Expiry.is_behind` of that leader."""

    def __init__(
        self,
        leadership: Leadership,
        limits: MemoryLimits,
        memory_usage: MemoryUsage,
        is_expiry_behind: Callable[[], bool],
    ) -> None:
        super().__init__(leadership)
        self._is_expiry_behind = is_expiry_behind
        self._lowest: tuple[int, int] | None = None  # the fewest keys and bytes that the replicas have had at a `tick`
        self._has_backlog_until_s = -inf
        self._is_follower_full_until_s = -inf
        self.receives = [KeptData]
        self.executes = {KEPT_PERCENT: Runs.AT_ONCE}
        self.limits = limits
        self._memory_usage = memory_usage
        self._me = leadership.me.name
        self.is_limited = limits.is_limited
        self._report_by_follower: dict[str, tuple[KeptData, float]] = {}  # with the end of its validity
        self._reported_percents = 0, 0
        self._report_at_s = inf

    @property
    def used(self) -> float:
        """The part of its limits that the kept data of the node takes."""
        return self.used_by(self._memory_usage.total)

    def used_by(self, footprint: Footprint) -> float:
        """Return the part of the limits that the kept data of a footprint takes."""
        limits = self.limits
        entries, size_bytes = limits.kept(footprint)
        return max(entries / (limits.max_entries or inf), size_bytes / (limits.max_memory_bytes or inf))

    def replicas_max(self, count: int) -> int:
        """Return how many replicas the node has room for. It has `count` now: others are expected to be as large."""
        used = self.used
        # Never 0, also before the first replica is complete: that would keep even repairs away, as for a full disk.
        return min(PARTITIONS_MAX, max(1, int(count * _REPLICAS_PERCENT / 100 / used))) if used else PARTITIONS_MAX

    @property
    def restore_percent(self) -> int:
        """The part of each limit that a backup may take. A restore writes as a worker, but `lru` would evict keys."""
        return _RESTORE_PERCENT if self.limits.policy == "refuse" else 100

    def parts_of(self, footprint: Footprint) -> dict[str, int]:
        """Return the three parts of the node's memory, and how close it is to refusing writes."""
        _, kept_bytes = self.limits.kept(footprint)
        return {
            "cache_bytes": footprint.size_bytes - kept_bytes,
            "kept_key_bytes": kept_bytes - footprint.pinned_bytes,
            "queue_bytes": footprint.pinned_bytes,
            "kept_percent": round(100 * self.used_by(footprint)),
        }

    def room_below(self, percent: int) -> int:
        """Return by how many bytes the kept data is below a part of `max_memory`."""
        limit_bytes = self.limits.max_memory_bytes
        if limit_bytes is None:
            return INTEGER_MAX
        _, kept_bytes = self.limits.kept(self._memory_usage.total)
        return _ceiling(limit_bytes, percent) - kept_bytes

    def replicated_room_below(self, percent: int) -> int:
        """As `room_below`, but 0 if a follower has reported that it is above that part of its own limit."""
        is_follower_above = any(report.memory_percent > percent for report in self._reports())
        return 0 if is_follower_above else self.room_below(percent)

    def execute(self, replica: Replica, caller: Caller, operation: Operation) -> None:
        """Answer KEPT_PERCENT."""
        number, _, _, _, _, _ = operation
        reported = [max(report.memory_percent, report.entries_percent) for report in self._reports()]
        self.leadership.reply(caller, number, max([ceil(100 * self.used), *reported]))

    def has_expired_keys(self) -> bool:
        """Return whether a replica on this node is known to have expired keys whose removal is not logged yet."""
        has_backlog = self._memory_usage.has_late_expiry or self.leadership.now.seconds < self._has_backlog_until_s
        return has_backlog or self._is_expiry_behind()

    def on_follower_full(self) -> None:
        """Record that a follower has more cache than it has room for."""
        self._is_follower_full_until_s = self.leadership.now.seconds + _REPORT_VALID_S

    def _is_short(self) -> bool:
        """Return whether this node or a follower is near a limit, or a write waits for memory."""
        limits, total = self.limits, self._memory_usage.total
        return (
            (limits.max_memory_bytes is not None and 100 * total.size_bytes > _SHORT_PERCENT * limits.max_memory_bytes)
            or (limits.max_entries is not None and 100 * total.entries > _SHORT_PERCENT * limits.max_entries)
            or self.leadership.now.seconds < self._is_follower_full_until_s
            or FREE_MEMORY in self.leadership.purgatory.waiting
            or (bool(self._report_by_follower) and bool(self._reports()))
        )

    # -- the rule -------------------------------------------------------------------------------------------------

    def rejection_of(
        self,
        engine: Engine,
        command: Command,
        waited_s: float = 0.0,
        *,
        is_worker: bool = False,
        replicas: tuple[Incarnation, ...] = (),
    ) -> Rejection | None:
        """Return why a write is not accepted, or None if it is.

        `waited_s` is how long it has waited already, and `replicas` are the nodes that would store it.
        """
        # With `lru`, the keys that a write replaces may be evicted before it is applied.
        added = added_by(_NO_KEYS if self.limits.policy == "lru" else engine.keys, engine.queues, command)
        if added is None or command[0] == MARK_AS_CACHE:  # a mark takes memory, but leaves less kept data
            return None
        percent = ceiling_percent(engine.keys, command, is_worker=is_worker)
        rejection = self._compare(added, percent, waited_s, 0)
        if rejection is not None and COMMANDS[command[0]].has_steps and self._may_hold_more(command):
            rejection = self._compare_steps(engine, command, added, percent, waited_s)
        if rejection is None and self._report_by_follower:
            rejection = self._compare_followers(replicas, added, percent, waited_s)
            if rejection is not None and self._adds_no_kept_data(engine, command, added):
                rejection = None
        if rejection is not None:
            may_wait = rejection.may_wait or self.has_expired_keys()
            return Rejection(rejection.reason + _backlog(engine.queues, command), may_wait)
        if waited_s < WAIT_S_MAX and self._is_eviction_behind():
            return Rejection("", may_wait=True)
        return None

    def _compare(self, added: Footprint, percent: int, waited_s: float, excused_bytes: int) -> Rejection | None:
        """Return the rejection of new data, if it does not fit beside the kept data below a ceiling."""
        limits, usage = self.limits, self._memory_usage
        kept_entries, kept_bytes = limits.kept(usage.total)
        upcoming_entries, upcoming_bytes = limits.kept(usage.upcoming)
        own_entries, own_bytes = limits.kept(usage.own_upcoming)
        new_entries, new_bytes = limits.kept(added)
        if limits.max_entries is not None and added.entries > 0:
            room = _ceiling(limits.max_entries, percent) - kept_entries - added.entries
            reserved = own_entries + new_entries if new_entries else 0
            if not self._fits(added.entries, rest=room - upcoming_entries, reserved=reserved, waited_s=waited_s):
                text = f"the node has reached max_entries: it holds {kept_entries} of {limits.max_entries} keys"
                return self._reject(text + " that it may not evict", percent, room, waited_s)
        if limits.max_memory_bytes is not None and added.size_bytes > 0:
            if percent > 100:  # many workers that return would else take their own room, with their write sessions
                excused_bytes += usage.total.counted_session_bytes
            room = _ceiling(limits.max_memory_bytes, percent) + excused_bytes - kept_bytes - added.size_bytes
            reserved = own_bytes + new_bytes if new_bytes else 0
            if not self._fits(added.size_bytes, rest=room - upcoming_bytes, reserved=reserved, waited_s=waited_s):
                text = (
                    f"the node would exceed max_memory: {kept_bytes} of {limits.max_memory_bytes} bytes are in use by "
                    f"queues and keys that it may not evict, and {added.size_bytes} more are needed"
                )
                return self._reject(text, percent, room, waited_s)
        return None

    def _fits(self, needed: int, *, rest: int, reserved: int, waited_s: float) -> bool:
        """Return whether a write fits. `rest` is what it leaves of a limit, after the pending writes.

        The latest writes of the other leaders are not known here, nor those of this node there. So each leader assumes
        that each other one has as much in progress as itself: `reserved`. If the rest is too small to be shared, the
        leaders take turns.
        """
        if rest < 0:
            return False
        leaders = self._memory_usage.by_leader
        if rest >= reserved * (len(leaders) - 1):
            return True
        turn, passed_ms = divmod(self.leadership.now.unix_ms, _TURN_MS)
        has_turn = passed_ms < _TURN_MS // 2 and sorted(leaders)[turn % len(leaders)] == self._me
        return rest + reserved < needed * len(leaders) and (
            has_turn or (waited_s >= WAIT_S_MAX and reserved == needed)  # with many leaders, its turn may be far away
        )

    def _reject(self, text: str, percent: int, room: int, waited_s: float) -> Rejection:
        """Return the rejection of a write that would leave `room` if no other write were pending."""
        if percent < 100:
            what = "messages and list items" if percent == MESSAGES_PERCENT else "items of long sorted sets and streams"
            text += f"; new {what} are refused from {percent} % on"
        wait_s = _SHARE_WAIT_S_MAX if room >= 0 else WAIT_S_MAX * (self._memory_usage.freeing > 0)
        return Rejection(text, waited_s < wait_s)

    def _is_eviction_behind(self) -> bool:
        """Return whether much cache is above the limits, because writes arrive faster than it is evicted.

        An excess with which the node has started, as after a limit was lowered, counts only as far as it grows again.
        """
        lowest_entries, lowest_bytes = self._lowest or (0, 0)
        limits, usage = self.limits, self._memory_usage
        total, upcoming, leaving = usage.total, usage.upcoming, usage.leaving
        kept_entries, kept_bytes = limits.kept(total)  # workers may have taken these above the limits
        return (
            limits.max_entries is not None
            and total.entries + upcoming.entries - leaving.entries
            > max(limits.max_entries, kept_entries, lowest_entries) + _EXCESS_ENTRIES_MAX
        ) or (
            limits.max_memory_bytes is not None
            and total.size_bytes + upcoming.size_bytes - leaving.size_bytes
            > max(limits.max_memory_bytes, kept_bytes, lowest_bytes) + _EXCESS_BYTES_MAX
        )

    # -- nodes with different replicas ----------------------------------------------------------------------------

    def report_soon(self) -> None:
        """Repeat the report of a nearly full node, because one of its replicas may have a new leader."""
        if any(self._reported_percents):
            self._report_at_s = self.leadership.now.seconds

    def tick(self) -> None:
        leadership = self.leadership
        disk = leadership.replica_manager.disk
        leadership.is_short_of_space = (disk is not None and disk.is_short) or (self.is_limited and self._is_short())
        if self.is_limited:
            total = self._memory_usage.total
            entries, size_bytes = self._lowest or (total.entries, total.size_bytes)
            self._lowest = min(entries, total.entries), min(size_bytes, total.size_bytes)
            if self._memory_usage.has_late_expiry:
                self._memory_usage.has_late_expiry = False
                self._has_backlog_until_s = leadership.now.seconds + _BACKLOG_FOR_S
            self._report()

    def _report(self) -> None:
        """Report to the leaders of this node's replicas while it is nearly full, and once more when that ends."""
        now_s, replica_manager, limits = self.leadership.now.seconds, self.leadership.replica_manager, self.limits
        entries, size_bytes = limits.kept(self._memory_usage.total)
        ceiling_bytes = _ceiling(limits.max_memory_bytes or size_bytes, WORKER_MESSAGES_PERCENT)
        if size_bytes > ceiling_bytes:  # as on a leader, write sessions and bookkeeping do not stop workers
            excused_bytes = self._memory_usage.total.counted_session_bytes + self.bookkeeping_bytes()
            size_bytes = max(ceiling_bytes, size_bytes - excused_bytes)
        percents = _reported(size_bytes, limits.max_memory_bytes), _reported(entries, limits.max_entries)
        if percents == self._reported_percents and now_s < self._report_at_s:
            return
        self._reported_percents, self._report_at_s = percents, now_s + _REPORT_EVERY_S if any(percents) else inf
        leaders = [one.view.leader for one in replica_manager.replicas.values() if one.view is not None]
        for leader in dict.fromkeys(leaders):
            if leader is not None and leader.name != self._me:
                replica_manager.send(leader, KeptData(*BLANK, *percents, 100))

    def next_deadline(self) -> float:
        return self._report_at_s

    def receive(self, message: Any) -> None:
        if message.memory_percent or message.entries_percent:
            self._report_by_follower[message.sender] = message, self.leadership.now.seconds + _REPORT_VALID_S
        else:
            self._report_by_follower.pop(message.sender, None)

    def _reports(self) -> list[KeptData]:
        """Return the reports that are valid. They expire, because the message that ends one may be lost."""
        now_s = self.leadership.now.seconds
        return [report for report, until_s in self._report_by_follower.values() if now_s < until_s]

    def _compare_followers(
        self, replicas: tuple[Incarnation, ...], added: Footprint, percent: int, waited_s: float
    ) -> Rejection | None:
        """Return a rejection if a follower is above a ceiling. The write waits, because its report may be old."""
        for report in self._reports():
            reported, setting = report.memory_percent, "max_memory"
            if added.entries and report.entries_percent > reported:
                reported, setting = report.entries_percent, "max_entries"
            if reported > percent and report.sender in [member.name for member in replicas]:
                text = f"its follower {report.sender} is full: it keeps {reported} % of its {setting}"
                return Rejection(text, waited_s < WAIT_S_MAX)
        return None

    def _adds_no_kept_data(self, engine: Engine, command: Command, added: Footprint) -> bool:
        if COMMANDS[command[0]].has_steps:
            return adds_nothing(engine.keys, engine.queues, self.leadership.now.unix_ms, steps_of(command))
        return self.limits.kept(added) == (0, 0)

    # -- transactions ---------------------------------------------------------------------------------------------

    def _compare_steps(
        self, engine: Engine, command: Command, added: Footprint, percent: int, waited_s: float
    ) -> Rejection | None:
        """Apply the rule to only the data of transactions. This takes longer, so it follows a rejection.

        Their *bookkeeping*, the locks and decisions, ends with them. If it counted, transactions that each have a part
        prepared could fill the node and then all wait for each other.
        """
        steps = steps_of(command)
        if adds_nothing(engine.keys, engine.queues, self.leadership.now.unix_ms, steps):
            return None
        _, data_bytes = growth_of_steps(engine.keys, engine.queues, steps)
        return self._compare(added, percent, waited_s, self.bookkeeping_bytes() + added.size_bytes - data_bytes)

    def _may_hold_more(self, command: Command) -> bool:
        """Return whether the bookkeeping is within its own limit. A COMMIT ends PREPAREs, so they do not stop it."""
        states = [replica.engine.transactions for replica in self.leadership.served.values()]
        if command[0] == COMMIT:
            return sum([len(state.decisions) for state in states]) * DECISION_BYTES < HELD_BYTES_MAX
        return sum([state.held_bytes for state in states]) < HELD_BYTES_MAX

    def bookkeeping_bytes(self) -> int:
        """Return the memory that transactions take on this node, and will not keep."""
        size_bytes = 0
        for replica in self.leadership.replica_manager.replicas.values():
            engine, state = replica.engine, replica.engine.transactions
            size_bytes += state.held_bytes + len(state.decisions) * DECISION_BYTES
            for prepared in state.prepared.values():
                size_bytes -= growth_of_steps(engine.keys, engine.queues, prepared.steps)[1]
        return size_bytes


_NO_KEYS = Keys(Footprint())  # an empty node's; never written to


def _ceiling(limit: int, percent: int) -> int:
    """Return a part of a limit, rounded towards the limit, which matters for a few keys."""
    return limit + int(limit * (percent - 100) / 100)


def _reported(kept: int, limit: int | None) -> int:
    """Return the part of a limit that a follower reports; 0 while it has room for all writes."""
    percent = ceil(100 * kept / limit) if limit else 0
    return percent if percent > MESSAGES_PERCENT else 0


def _backlog(queues: Queues, command: Command) -> str:
    """Return the consumer group that keeps most messages of the queue that a command produces to, for an error text."""
    shard = queues.shards.get(command[1]) if command[0] == PRODUCE else None
    if shard is None or not shard.messages or not shard.groups:
        return ""
    count, name = max((group.unsettled_count, name) for name, group in shard.groups.items())
    return f"; consumer group {name.decode(errors='backslashreplace')!r} of this queue keeps {count} messages"
