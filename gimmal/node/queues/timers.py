"""The queue timers of a leader: they expire the leases of unacked messages, and delete idle queues (`idle_ttl`).

Deadlines of leases are not replicated: a new leader restarts all leases at full length, because their consumers could
not extend them while the partition had no leader. The replicated state has, for each delivery, the sequence number of
the GRANT or EXTEND that started its lease. Deadlines and LEASE_EXPIRED commands name it, and have no effect if the
lease was extended or ended since.

A queue is in use while it has a schedule, a consumer waits for it, or a message is in flight. Each command except reads
restarts its idle time. Not each use is logged, so MARK_USED stores a time up to which the queue counts as used, and a
new leader continues from there. DELETE_IDLE names the last message number, and does nothing if messages were produced
since.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from gimmal.node.leader.background import BackgroundWork
from gimmal.node.leader.timers import Timers
from gimmal.node.queues.wait_queue import GroupRef
from gimmal.store.queues import Queues, commands as queue_commands
from gimmal.store.queues.group import Group
from gimmal.store.queues.message import Delivery
from gimmal.store.queues.shard import Shard
from gimmal.timing.backoff import SLOW_RETRY_S
from gimmal.types import Command, Instant, PlacedCommand
from gimmal.wire import limits

_ENDED_AT_ONCE: Final = 64
"""The leases that one turn ends. Each replica needs about a millisecond for so many, as for a step of the pace."""


def find_group(led: Mapping[int, Queues], group_ref: GroupRef) -> Group | None:
    """Return a consumer group, or None if it was deleted or this node no longer leads its partition."""
    queues = led.get(group_ref.partition)
    shard = queues.shards.get(group_ref.shard) if queues is not None else None
    return shard.groups.get(group_ref.group) if shard is not None else None


class _Leases(NamedTuple):
    """Messages of one group whose leases end together. `lease` is the sequence number of their GRANT or EXTEND."""

    group_ref: GroupRef
    term: int
    lease: int
    numbers: tuple[int, ...]


class MessageLeases:
    """Proposes LEASE_EXPIRED. `led` maps each partition that this node leads to its queues.

    Times are in seconds of the node's monotonic clock.
    """

    def __init__(self, led: Mapping[int, Queues]) -> None:
        self._led = led
        self._ends: Timers[_Leases] = Timers(self._is_needed)  # most leases end early, without a call of `cancel`
        self._terms: dict[int, int] = {}  # by partition: how often it was led here. Timers of earlier terms are void.
        self._work = BackgroundWork()

    def __len__(self) -> int:
        return len(self._ends)

    def start(self, group_ref: GroupRef, numbers: Iterable[int], now_s: float) -> None:
        """Start the leases of messages that were granted or extended."""
        group = find_group(self._led, group_ref)
        if group is None:
            return
        shard = self._led[group_ref.partition].shards[group_ref.shard]
        alike: dict[tuple[int, int], list[int]] = {}
        for number in numbers:
            delivery = group.in_flight.get(number)
            if delivery is not None:
                length_ms = delivery.lease_ms or shard.settings.lease_ms
                alike.setdefault((delivery.lease, length_ms), []).append(number)
        for (lease, length_ms), those in alike.items():
            self._push(now_s + length_ms / 1000, group_ref, lease, tuple(those))

    def on_led(self, partition: int, seq: int, now_s: float) -> None:
        """Start the leases of all messages in flight in a partition that this node leads from now on.

        `seq` is the number of the last entry that the partition has applied, as its leases have it.
        """
        self._terms[partition] = self._terms.get(partition, 0) + 1
        for key, shard in self._led[partition].shards.items():
            for name, group in shard.groups.items():
                if group.in_flight:
                    self._work.add(self._restart(GroupRef(partition, key, name), self._terms[partition], seq, now_s))

    def _restart(self, group_ref: GroupRef, term: int, seq: int, now_s: float) -> Iterator[None]:
        group = find_group(self._led, group_ref)
        if group is None:
            return
        numbers = list(group.in_flight)
        for first in range(0, len(numbers), limits.DELIVERIES_MAX):
            if term != self._terms[group_ref.partition]:
                return
            batch = numbers[first : first + limits.DELIVERIES_MAX]
            # Later leases have their timers, which this one must not bring forward.
            inherited = [
                number for number in batch if number in group.in_flight and group.in_flight[number].lease <= seq
            ]
            self.start(group_ref, inherited, now_s)
            for _ in batch:
                yield

    def next_deadline(self) -> float:
        """Return the next deadline; infinity if there is none."""
        return min(self._ends.next_at, self._work.next_deadline())

    def due(self, now_s: float) -> Iterator[PlacedCommand]:
        """Yield (partition, LEASE_EXPIRED command) for expired leases, at most `_ENDED_AT_ONCE` messages per call."""
        self._work.run_turn()
        ended: dict[GroupRef, list[tuple[int, int]]] = {}
        left = min(_ENDED_AT_ONCE, limits.DELIVERIES_MAX)
        for leases, at_s in self._ends.take_due(now_s):
            # The rest of a batch that was acknowledged in time, as most are, must not cost further turns.
            if (later := leases.numbers[left:]) and self._is_needed(leases._replace(numbers=later)):
                self._push(at_s, leases.group_ref, leases.lease, later)
            if running := self._running(leases._replace(numbers=leases.numbers[:left])):
                ended.setdefault(leases.group_ref, []).extend([(number, leases.lease) for number in running])
            left -= len(leases.numbers)
            if left <= 0:
                break
        for (partition, shard, group), deliveries in ended.items():
            yield partition, (queue_commands.LEASE_EXPIRED, shard, group, tuple(deliveries))

    def postpone(self, command: Command, partition: int, until_s: float) -> None:
        """Propose LEASE_EXPIRED again at `until_s`: the partition takes no writes now."""
        expired = queue_commands.LeaseExpired(command)
        for number, lease in expired.deliveries:
            self._push(until_s, GroupRef(partition, expired.shard, expired.group), lease, (number,))

    def _is_needed(self, leases: _Leases) -> bool:
        in_flight = self._in_flight_for(leases)
        return any(number in in_flight and in_flight[number].lease == leases.lease for number in leases.numbers)

    def _running(self, leases: _Leases) -> list[int]:
        """Return the messages whose present lease a timer belongs to."""
        in_flight = self._in_flight_for(leases)
        return [number for number in leases.numbers if number in in_flight and in_flight[number].lease == leases.lease]

    def _in_flight_for(self, leases: _Leases) -> Mapping[int, Delivery]:
        """Return the messages in flight in the group of a timer; none if the timer is of an earlier term."""
        group = find_group(self._led, leases.group_ref)
        if group is None or leases.term != self._terms.get(leases.group_ref.partition, 0):
            return {}
        return group.in_flight

    def _push(self, at_s: float, group_ref: GroupRef, lease: int, numbers: tuple[int, ...]) -> None:
        self._ends.set_by(_Leases(group_ref, self._terms.get(group_ref.partition, 0), lease, numbers), at_s)


_MARKS_PER_TTL: Final = 8
_MARK_MS_MIN: Final = 1_000
"""A MARK_USED covers this part of the `idle_ttl`, or this time. So much later may a new leader delete the queue."""

_RETURN_WITHIN_S: Final = 60.0
"""A new leader deletes no queue before this time or its `idle_ttl`: its clients may have waited for a leader."""


def _mark_ms(shard: Shard) -> int:
    """Return for how long a MARK_USED of a leader lets a queue count as used."""
    return max(shard.settings.idle_ttl_ms // _MARKS_PER_TTL, _MARK_MS_MIN)


def _reserved_for_restore_ms(shard: Shard, now: Instant) -> int:
    """Return how long a queue is still kept for the restore that has created it; 0 if it is not.

    Two commands set `used_until_ms` ahead, and the state does not record which one did. MARK_USED sets it by
    `_mark_ms`, so a longer rest is from LOAD_QUEUE. Only that one delays the deletion: other uses are in `_Use`.
    """
    rest_ms = shard.used_until_ms - now.unix_ms
    return rest_ms if rest_ms > _mark_ms(shard) else 0


class _Use:
    """The use of one queue. `last_ms` is the time of the logs at its last use; -1 if this leader has seen none."""

    def __init__(self) -> None:
        self.ends_at_s = math.inf
        self.last_ms = -1
        self.marked_at_s = -math.inf


class IdleQueues:
    """Proposes MARK_USED and DELETE_IDLE. `led` maps each partition that this node leads to its queues.

    Deadlines are in seconds of the node's monotonic clock. `is_waited_for` returns whether a consumer waits for a
    shard.
    """

    def __init__(self, led: Mapping[int, Queues], is_waited_for: Callable[[int, bytes], bool]) -> None:
        self._led = led
        self._is_waited_for = is_waited_for
        self._uses: dict[tuple[int, bytes], _Use] = {}
        self._checks: Timers[tuple[int, bytes]] = Timers()  # by (partition, shard), as `_uses`

    def on_led(self, partition: int, now: Instant, *, was_closed: bool) -> None:
        """Watch the queues of a partition that this node leads from now on. `was_closed`: no client waits for it."""
        for key, shard in self._led[partition].shards.items():
            ttl_s = shard.settings.idle_ttl_ms / 1000
            if not shard.used_until_ms or self._is_in_use(partition, key, shard):
                self.on_used(partition, key, shard, now)
            elif ttl_s:
                idle_s = max(0, now.unix_ms - shard.used_until_ms) / 1000
                least_s = 0.0 if was_closed else min(ttl_s, _RETURN_WITHIN_S)
                use = self._uses[partition, key] = _Use()
                use.ends_at_s = now.seconds + max(ttl_s - idle_s, least_s)
                self._checks.set((partition, key), use.ends_at_s)

    def on_used(self, partition: int, key: bytes, shard: Shard, now: Instant) -> None:
        """Restart the time of a queue, if it has an `idle_ttl`."""
        if not shard.settings.idle_ttl_ms:
            return
        use = self._uses.get((partition, key))
        if use is None:
            use = self._uses[partition, key] = _Use()
        use.ends_at_s, use.last_ms = now.seconds + shard.settings.idle_ttl_ms / 1000, now.unix_ms
        # The use may last, as that of a consumer that waits. So the queue is checked when its mark ends.
        marked_for_s = max(0, shard.used_until_ms - now.unix_ms) / 1000
        mark_at_s = max(now.seconds + marked_for_s, use.marked_at_s + SLOW_RETRY_S)
        self._checks.set_by((partition, key), min(use.ends_at_s, mark_at_s))

    def _is_in_use(self, partition: int, key: bytes, shard: Shard) -> bool:
        has_deliveries = any(group.in_flight for group in shard.groups.values())
        return has_deliveries or bool(shard.schedules) or self._is_waited_for(partition, key)

    def next_deadline(self) -> float:
        """Return the time of the next check; infinity if there is none."""
        return self._checks.next_at

    def due(self, now: Instant) -> Iterator[PlacedCommand]:
        """Yield (partition, command): MARK_USED for queues in use, DELETE_IDLE for those whose `idle_ttl` has ended."""
        for place, _ in self._checks.take_due(now.seconds):
            partition, key = place
            queues = self._led.get(partition)
            shard = queues.shards.get(key) if queues is not None else None
            if shard is None or not shard.settings.idle_ttl_ms:
                del self._uses[place]
                continue
            use = self._uses[place]
            if self._is_in_use(partition, key, shard):
                self.on_used(partition, key, shard, now)
            if reserved_ms := _reserved_for_restore_ms(shard, now):
                use.ends_at_s = max(use.ends_at_s, now.seconds + reserved_ms / 1000)
            if use.ends_at_s <= now.seconds:
                self._checks.set(place, now.seconds + SLOW_RETRY_S)
                yield partition, (queue_commands.DELETE_IDLE, key, shard.last)
            elif use.last_ms >= shard.used_until_ms:
                use.marked_at_s = now.seconds
                self._checks.set(place, min(use.ends_at_s, now.seconds + SLOW_RETRY_S))
                yield partition, (queue_commands.MARK_USED, key, _mark_ms(shard))
            else:
                self._checks.set_by(place, use.ends_at_s)
