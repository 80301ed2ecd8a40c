"""The timers of the queues that a node leads: leases of messages in flight, and `idle_ttl`.

Deadlines are not replicated: a new leader restarts all leases at full length. The replicated state has, for each
delivery, the sequence number of the GRANT or EXTEND that started its lease. Deadlines and LEASE_EXPIRED commands name
it, and have no effect if the lease was extended or ended since.

A queue is in use while it has a schedule, a consumer waits for it, or a message is in flight. Each command except reads
restarts its idle time. That time is not replicated either: a new leader starts with the full time. DELETE_IDLE names
the last message number, and does nothing if messages were produced since.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from gimmal.node.leader.timers import Timers
from gimmal.node.queues.wait_queue import GroupRef
from gimmal.store.queues import Queues
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.group import Group
from gimmal.store.queues.shard import Shard
from gimmal.types import Command
from gimmal.wire import limits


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

    def __len__(self) -> int:
        return len(self._ends)

    def start(self, group_ref: GroupRef, numbers: Iterable[int], now_s: float) -> None:
        """Start the leases of messages that were granted or extended."""
        found = self._find(group_ref)
        if found is None:
            return
        shard, group = found
        alike: dict[tuple[int, int], list[int]] = {}
        for number in numbers:
            delivery = group.held.get(number)
            if delivery is not None:
                length_ms = delivery.lease_ms or shard.settings.lease_ms
                alike.setdefault((delivery.lease, length_ms), []).append(number)
        for (lease, length_ms), those in alike.items():
            self._push(now_s + length_ms / 1000, group_ref, lease, tuple(those))

    def on_led(self, partition: int, now_s: float) -> None:
        """Start the leases of all messages in flight in a partition that this node leads from now on."""
        self._terms[partition] = self._terms.get(partition, 0) + 1
        for key, shard in self._led[partition].shards.items():
            for name, group in shard.groups.items():
                self.start(GroupRef(partition, key, name), group.held, now_s)

    def next_deadline(self) -> float:
        """Return the next deadline; infinity if there is none."""
        return self._ends.next_at

    def due(self, now_s: float) -> Iterator[tuple[int, Command]]:
        """Yield (partition, LEASE_EXPIRED command) for expired leases, about 1,000 messages per call."""
        ended: dict[GroupRef, list[tuple[int, int]]] = {}
        taken = 0
        for leases, _ in self._ends.take_due(now_s):
            if running := self._running(leases):
                ended.setdefault(leases.group_ref, []).extend([(number, leases.lease) for number in running])
            taken += len(leases.numbers)
            if taken >= limits.DELIVERIES_MAX:
                break
        for group_ref, deliveries in ended.items():
            for first in range(0, len(deliveries), limits.DELIVERIES_MAX):
                portion = tuple(deliveries[first : first + limits.DELIVERIES_MAX])
                yield group_ref.partition, (queue_commands.LEASE_EXPIRED, group_ref.shard, group_ref.group, portion)

    def postpone(self, command: Command, partition: int, until_s: float) -> None:
        """Propose LEASE_EXPIRED again at `until_s`: the partition takes no writes now."""
        _, shard, group, deliveries = command
        for number, lease in deliveries:
            self._push(until_s, GroupRef(partition, shard, group), lease, (number,))

    def _is_needed(self, leases: _Leases) -> bool:
        return bool(self._running(leases))

    def _running(self, leases: _Leases) -> list[int]:
        """Return the messages whose present lease a timer belongs to."""
        group_ref, term, lease, numbers = leases
        found = self._find(group_ref)
        if found is None or term != self._terms.get(group_ref.partition, 0):
            return []
        _, group = found
        held = group.held
        return [number for number in numbers if number in held and held[number].lease == lease]

    def _push(self, at_s: float, group_ref: GroupRef, lease: int, numbers: tuple[int, ...]) -> None:
        self._ends.set_by(_Leases(group_ref, self._terms.get(group_ref.partition, 0), lease, numbers), at_s)

    def _find(self, group_ref: GroupRef) -> tuple[Shard, Group] | None:
        queues = self._led.get(group_ref.partition)
        shard = queues.shards.get(group_ref.shard) if queues is not None else None
        group = shard.groups.get(group_ref.group) if shard is not None else None
        return (shard, group) if shard is not None and group is not None else None


_RETRY_AFTER_S: Final = 1.0


class IdleQueues:
    """Proposes DELETE_IDLE. `led` maps each partition that this node leads to its queues.

    Times are in seconds of the node's monotonic clock. `is_waited_for` returns whether a consumer waits for a shard.
    """

    def __init__(self, led: Mapping[int, Queues], is_waited_for: Callable[[int, bytes], bool]) -> None:
        self._led = led
        self._is_waited_for = is_waited_for
        self._used_at_s: dict[tuple[int, bytes], float] = {}
        self._checks: Timers[tuple[int, bytes]] = Timers()  # by (partition, shard), as `_used_at_s`

    def on_led(self, partition: int, now_s: float) -> None:
        """Watch the queues of a partition that this node leads from now on."""
        for key, shard in self._led[partition].shards.items():
            self.on_used(partition, key, shard, now_s)

    def on_used(self, partition: int, key: bytes, shard: Shard, now_s: float) -> None:
        """Restart the time of a queue, if it has an `idle_ttl`."""
        if shard.settings.idle_ttl_ms:
            self._used_at_s[partition, key] = now_s
            self._checks.set_by((partition, key), now_s + shard.settings.idle_ttl_ms / 1000)

    def next_deadline(self) -> float:
        """Return the time of the next check; infinity if there is none."""
        return self._checks.next_at

    def due(self, now_s: float) -> Iterator[tuple[int, Command]]:
        """Yield (partition, DELETE_IDLE command) for queues that were not used for their `idle_ttl`."""
        for place, _ in self._checks.take_due(now_s):
            used_at_s = self._used_at_s.pop(place)
            partition, key = place
            queues = self._led.get(partition)
            shard = queues.shards.get(key) if queues is not None else None
            if shard is None or not shard.settings.idle_ttl_ms:
                continue
            is_used = bool(shard.schedules) or any(group.held for group in shard.groups.values())
            if is_used or self._is_waited_for(partition, key):
                used_at_s = now_s
            self._used_at_s[place] = used_at_s
            ends_at_s = used_at_s + shard.settings.idle_ttl_ms / 1000
            self._checks.set_by(place, ends_at_s if ends_at_s > now_s else now_s + _RETRY_AFTER_S)
            if ends_at_s <= now_s:
                yield partition, (queue_commands.DELETE_IDLE, key, shard.last)
