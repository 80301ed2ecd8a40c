"""The state of a queue shard, the part of a queue in one partition: settings, messages, dedup ids, consumer groups."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from itertools import islice
from typing import Final

from gimmal.store.footprint import Deleted, Footprint
from gimmal.store.queues.dedup import NO_IDS, DedupIds
from gimmal.store.queues.finished import CANCELLED, Endings
from gimmal.store.queues.group import Group, backoff_ms
from gimmal.store.queues.message import CONSUMER_LOST, REJECTED, DeliveryOptions, Failure, Message, Schedule
from gimmal.store.queues.message_table import MessageTable
from gimmal.store.queues.pauses import NO_PAUSES, Pauses, pause_bytes
from gimmal.store.queues.retained import RetainedMessages
from gimmal.wire import limits
from gimmal.wire.codec import pack_tree
from gimmal.wire.queue_settings import RATE_PERIOD_S, Settings

DEFAULT_GROUP: Final = b"default"
SHARED_BYTES: Final = 240
"""Memory of a message besides its payload, its group key and its consumer groups. Retention adds nothing to it."""

PER_GROUP_BYTES: Final = 400
"""What a message counts for each consumer group that needs it, in every state.

A ready message takes little of it. The rest is for its delivery, its backoff, and its failures without their texts. A
node cannot refuse those, so it counts them when it accepts the message.
"""

TENANT_BYTES: Final = 160
"""Memory of a message's tenant besides its name. With `PER_GROUP_BYTES`, it covers a lane for this message alone."""

SHARD_BYTES: Final = 830
GROUP_BYTES: Final = 910
"""Memory of an empty shard, and of each of its groups. Measured with 5,000 queues, new ones and used ones."""

_RATE_PERIOD_US: Final = RATE_PERIOD_S * 1_000_000
_CATCH_UP_US: Final = 50_000
"""How late a delivery may be without loss of rate. Timers and commits take time, and the log counts milliseconds."""

_FREED_TOGETHER = 64  # deleted messages; one by one they take twice as long

_SCHEDULE_BYTES: Final = 560
"""Memory of a schedule and its timer besides its texts."""

_NO_SCHEDULES: Final[dict[bytes, Schedule]] = {}
"""Shared by all shards that never had a schedule, and never changed."""


class DefaultRule(Enum):
    """Whether the group `default` receives messages beside other groups before its first use.

    A partition has the last two until `Queues.keep_default_groups`, and only the first two afterwards.
    """

    ALWAYS = "always"
    DORMANT = "dormant"  # it was declared away while it had messages, or did not receive any under an old rule
    IF_ALONE = "if alone"
    IF_RETAINED = "if retained"  # for a queue that has begun with a retention and without `log_only`


def old_rule(settings: Settings) -> DefaultRule:
    """Return the rule for a queue that begins with these settings before `Queues.keep_default_groups`."""
    return DefaultRule.IF_RETAINED if settings.retention_ms and not settings.log_only else DefaultRule.IF_ALONE


def _taken_from(retained: RetainedMessages) -> Iterator[int]:
    for _ in range(len(retained)):
        yield retained.take_oldest()


class Shard:
    """One shard of a queue.

    Messages are numbered in the order of arrival, above the sequence number of the shard's DECLARE. A partition that
    lost its state continues with higher sequence numbers, so message numbers stay unique. After a partial loss,
    `Queues.number_from` raises them. `base` is the number before the first, `last` the highest number used.

    `retained` is None if the queue has no retention, and then no group has a cursor. So settings change only by
    `configure`.

    Deleted groups are freed later. Until then, `messages` may have some that no group needs. `unfreed` counts them.

    The commands of `gimmal.store.queues.declaring` set three more fields. `choices` has the values that code has
    given for settings. `is_provisional`: no client relies on the number of shards yet. `records_endings`: each group
    has `endings`. A shard that DECLARE or the restore of an old backup has created begins without them.

    `collects_deaths`: it receives the death notices of the shard for which its key is the `notices_key`.

    `used_until_ms` is the time from which a new leader counts the `idle_ttl`; 0 if it is unknown. No command depends on
    it, so digests and backups do not have it.
    """

    __slots__ = (
        "base",
        "choices",
        "collects_deaths",
        "dedup",
        "default_rule",
        "footprint",
        "groups",
        "is_provisional",
        "last",
        "messages",
        "pauses",
        "records_endings",
        "retained",
        "schedules",
        "settings",
        "stored_bytes",
        "unfreed",
        "used_until_ms",
    )

    def __init__(self, settings: Settings, base: int, footprint: Footprint, default_rule: DefaultRule) -> None:
        self.settings = settings
        self.base = self.last = base
        self.messages = MessageTable()
        self.stored_bytes = 0  # the memory of `messages`, for operators
        self.groups: dict[bytes, Group] = {}
        self.retained = RetainedMessages(self.messages) if settings.retention_ms else None
        self.dedup: DedupIds = NO_IDS
        self.schedules = _NO_SCHEDULES
        self.pauses: Pauses = NO_PAUSES
        self.default_rule = default_rule
        self.choices: tuple[int, ...] = ()
        self.collects_deaths = False
        self.is_provisional = False
        self.records_endings = False
        self.unfreed = 0
        self.used_until_ms = 0
        self.footprint = footprint
        footprint.pin(SHARD_BYTES)

    @property
    def allows_prefetch(self) -> bool:
        """Whether a consumer may prefetch messages that it does not start at once.

        Not with a limit, which counts deliveries and not starts. And not if one lost consumer makes a dead letter: a
        crash would make one of each prefetched message.
        """
        settings = self.settings
        has_limit = settings.rate or settings.max_in_flight or settings.max_in_flight_per_tenant
        return not has_limit and settings.max_lost_consumers > 1

    @property
    def copied_count(self) -> int:
        """The approximate number of items that a snapshot copies when it begins."""
        return self.dedup.copied_count + len(self.pauses.until_ms) + len(self.messages) * (1 + len(self.groups))

    def is_poison(self, lost: int) -> bool:
        """Return whether a message that has lost so many consumers, at least one, may be what ends their processes.

        The loss that makes a dead letter must not be shared with other messages. Earlier ones may be: the messages of
        one crash often share the next, and would all run alone. Only leaders ask this, so it is not replicated.
        """
        return lost + 1 >= self.settings.max_lost_consumers

    def mark_used(self, until_ms: int) -> bool:
        """Let the shard count as used up to a time, for later leaders. Return whether it has an `idle_ttl`."""
        if self.settings.idle_ttl_ms:
            self.used_until_ms = min(max(self.used_until_ms, until_ms), limits.INTEGER_MAX)
        return bool(self.settings.idle_ttl_ms)

    def configure(self, settings: Settings, now_ms: int, deleted: Deleted) -> None:
        """Change the settings. A new retention begins with the next message."""
        self.replace_settings(settings)
        self.used_until_ms = 0  # without an `idle_ttl`, uses were not recorded
        if self.retained is None:
            self.retained = RetainedMessages(self.messages) if settings.retention_ms else None
        elif settings.retention_ms:
            self.trim(now_ms)
        else:
            self._end_retention(self.retained, deleted)
        self.detach_unused_group()

    def replace_settings(self, settings: Settings) -> None:
        """Change settings other than the retention."""
        self.settings = settings
        for group in self.groups.values():
            group.limit_tenants(settings.max_in_flight_per_tenant)

    def record_endings(self) -> None:
        """Let all groups record how their messages end, from now on."""
        if not self.records_endings:
            self.records_endings = True
            for group in self.groups.values():
                group.endings = Endings()

    # -- the default group ----------------------------------------------------------------------------------------

    @property
    def unused_default(self) -> Group | None:
        """The group `default`, unless a client has asked for it or deleted it."""
        group = self.groups.get(DEFAULT_GROUP)
        return None if group is None or group.is_claimed else group

    @property
    def has_old_rule(self) -> bool:
        """Whether its partition has not applied `Queues.keep_default_groups` yet."""
        return self.default_rule is DefaultRule.IF_ALONE or self.default_rule is DefaultRule.IF_RETAINED

    @property
    def is_default_dormant(self) -> bool:
        """Whether the group `default` misses new messages until its first use."""
        rule = self.default_rule
        if rule is DefaultRule.ALWAYS or (rule is DefaultRule.IF_RETAINED and self.retained is not None):
            return False
        return len(self.groups) > 1 and self.unused_default is not None

    def settle_default_rule(self) -> None:
        """Let the group `default` receive every message from now on, unless it is dormant."""
        self.default_rule = DefaultRule.DORMANT if self.is_default_dormant else DefaultRule.ALWAYS

    def dismiss_unused_default(self, deleted: Deleted) -> None:
        """Delete an unused `default` beside other groups. If it has messages, it keeps them and becomes dormant."""
        group = self.unused_default
        if group is not None and group.unsettled_count:
            self.default_rule = DefaultRule.DORMANT
        elif group is not None:
            self.delete_group(DEFAULT_GROUP, deleted)

    def detach_unused_group(self) -> None:
        """In a queue that is only a log, let an unused default group take later messages from the retained ones."""
        group = self.unused_default
        if self.settings.log_only and self.retained is not None and group is not None and not group.cursor:
            group.cursor = self.last + 1

    # -- messages -------------------------------------------------------------------------------------------------

    def receivers(self) -> Mapping[bytes, Group]:
        """Return the groups that receive new messages: all but a dormant one, and those with a cursor."""
        if len(self.groups) == 1 and self.retained is None:
            return self.groups
        dormant = self.unused_default if self.is_default_dormant else None
        return {name: group for name, group in self.groups.items() if group is not dormant and not group.cursor}

    @property
    def has_no_receiver(self) -> bool:
        """Whether the shard refuses messages because nothing would keep them. Under an old rule, it drops them."""
        return not self.groups and self.retained is None and not self.has_old_rule

    def longest(self) -> tuple[int, bytes]:
        """Return the largest number of unsettled messages in a group that receives new ones, and its name."""
        return max(((group.unsettled_count, name) for name, group in self.receivers().items()), default=(0, b""))

    def is_full_for(self, messages: Sequence[tuple[bytes, bytes, bytes]], now_ms: int) -> bool:
        """Return whether a group would exceed the shard's limit with these messages. Duplicates do not count."""
        max_count = self.settings.shard_length_max
        if not max_count:
            return False
        unsettled, _ = self.longest()
        if unsettled + len(messages) <= max_count:
            return False
        new_ids = {dedup_id for _, _, dedup_id in messages if dedup_id and self.remembers_until_ms(dedup_id) <= now_ms}
        count = sum(not dedup_id for _, _, dedup_id in messages) + len(new_ids)
        return count > 0 and unsettled + count > max_count

    def has_room_until_due(self, now_ms: int) -> bool:
        """Return whether one more message fits if those do not count whose first delivery is not due yet."""
        max_count = self.settings.shard_length_max
        return all(group.unsettled_count - group.undue_count(now_ms) < max_count for group in self.receivers().values())

    def produce(
        self,
        messages: Iterable[tuple[bytes, bytes, bytes]],
        options: DeliveryOptions,
        now_ms: int,
        tenants: tuple[bytes, ...] = (),
        own_options: Sequence[DeliveryOptions] = (),
    ) -> tuple[int, ...]:
        """Add messages, given as (payload, group key, dedup id), and return their numbers.

        A duplicate is not added; its number is that of the original. `tenants` has one for each message, or is empty.
        The first messages have `own_options` in place of `options`.
        """
        if self.used_until_ms:  # the leader may fail before it has logged this use
            self.used_until_ms = max(self.used_until_ms, now_ms)
        last = self.last
        numbers: list[int] = []
        new: list[Message] = []
        at, own_count = -1, len(own_options)
        for payload, group_key, dedup_id in messages:
            at += 1
            if dedup_id:
                original, until_ms = self.dedup.original_of(dedup_id)
                if original and self.window_end_ms(until_ms) > now_ms:
                    numbers.append(original)
                    continue
                self.remember(dedup_id, last + 1, now_ms + limits.DEDUP_MS)
            last += 1
            numbers.append(last)
            message = Message(
                last, payload, group_key, dedup_id, now_ms, own_options[at] if at < own_count else options
            )
            if tenants:
                message.tenant = tenants[at]
            new.append(message)
        self.last = last
        if tenants:
            for group in self.receivers().values():
                group.expect_tenants()
        self._add(new, now_ms)
        return tuple(numbers)

    def _add(self, messages: Sequence[Message], now_ms: int) -> None:
        """Add messages to the groups that receive them, and retain them. Without either they are dropped."""
        receivers, retained = self.receivers(), self.retained
        needed_by = len(receivers) if retained is None else len(receivers) + 1
        if not needed_by:
            return
        for message in messages:
            message.needed_by = needed_by
        self.keep(messages, len(receivers))
        for group in receivers.values():
            group.add(messages)
        if retained is not None:
            for message in messages:
                retained.add(message)
            self.trim(now_ms)

    def keep(self, messages: Sequence[Message], group_count: int) -> None:
        """Store messages, and count them for so many groups. They are not added to any group."""
        self.messages.add(messages)
        size_bytes = 0
        for message in messages:
            size_bytes += size_of(message)
        self.stored_bytes += size_bytes
        self.footprint.pin(size_bytes + PER_GROUP_BYTES * group_count * len(messages))

    def remember(self, dedup_id: bytes, number: int, until_ms: int) -> None:
        """Store a dedup id, with the end of the default window in Unix milliseconds."""
        before_bytes = self.dedup.size_bytes
        if self.dedup is NO_IDS:
            self.dedup = DedupIds()
        elif dedup_id in self.dedup:
            self.dedup.remove(dedup_id)
        self.dedup.add(dedup_id, number, until_ms)
        self.footprint.pin(self.dedup.size_bytes - before_bytes)

    def _forget(self, dedup_id: bytes) -> None:
        before_bytes = self.dedup.size_bytes
        self.dedup.remove(dedup_id)
        if len(self.dedup) == 0:
            self.dedup = NO_IDS
        self.footprint.pin(self.dedup.size_bytes - before_bytes)

    def window_end_ms(self, until_ms: int) -> int:
        """Return when an id expires for which the default window ends at a time.

        No id stores its own window. So a new `dedup_window` applies to all, and the oldest still expires first.
        """
        window_ms = self.settings.dedup_window_ms
        return until_ms - limits.DEDUP_MS + window_ms if window_ms else until_ms

    def remembers_until_ms(self, dedup_id: bytes) -> int:
        """Return when a dedup id expires, in Unix milliseconds; 0 if it is not here."""
        number, until_ms = self.dedup.original_of(dedup_id)
        return self.window_end_ms(until_ms) if number else 0

    def forget_old(self, now_ms: int) -> None:
        """Drop expired dedup ids: at most 2,000 per call, which is twice as many as one PRODUCE can add."""
        for _ in range(min(len(self.dedup), 2 * limits.PRODUCE_MAX)):
            dedup_id = self.dedup.oldest()
            if self.remembers_until_ms(dedup_id) > now_ms:
                return
            self._forget(dedup_id)

    def forget_all(self, deleted: Deleted) -> int:
        """Drop all dedup ids, and return their number."""
        ids, self.dedup = self.dedup, NO_IDS
        count = len(ids)
        if count:
            deleted.add(self._freeing_ids(ids))
        return count

    def _freeing_ids(self, ids: DedupIds) -> Iterator[None]:
        if ids is not NO_IDS:
            yield from ids.free()
            self.footprint.pin(-ids.size_bytes)

    def settled(self, numbers: Sequence[int], each_bytes: int = PER_GROUP_BYTES) -> None:
        """Count one group less that needs these messages, and drop those that no group needs.

        `each_bytes` is what the group has counted for a message; 0 if it is the retention.
        """
        messages, size_bytes = self.messages, 0
        for number in numbers:
            message = messages.release(number)
            if message is not None:
                size_bytes += size_of(message)
        self.stored_bytes -= size_bytes
        self.footprint.pin(-size_bytes - each_bytes * len(numbers))
        messages.shrink(len(numbers))
        if len(messages) == 0:
            for group in self.groups.values():
                group.shrink()

    def cancel(self, number: int, now_ms: int) -> bool:
        """Drop a message in all groups where it waits. Return False if it does not, or if a consumer has it.

        Its dedup id can be used again.
        """
        message = self.messages.get(number)
        if message is None or any(number in group.in_flight for group in self.groups.values()):
            return False
        groups = [group for group in self.groups.values() if group.withdraw(message, CANCELLED, now_ms)]
        self.settled([number] * len(groups))
        if groups and self.dedup.original_of(message.dedup_id)[0] == number:
            self._forget(message.dedup_id)
        return bool(groups)

    def hasten(self, number: int, due_ms: int, priority: int) -> bool:
        """Make a message due by `due_ms` (0: now), with at least a priority. Return whether it is still undelivered.

        If it is not, nothing changes.
        """
        old, groups = self.messages.get(number), list(self.groups.values())
        if old is None or any(group.has_attempted(number) for group in groups):
            return False
        waiting = [group for group in groups if group.has_waiting(old)]
        if not waiting:
            return False
        options = DeliveryOptions(min(old.due_ms, due_ms), old.expires_ms, max(old.priority, priority))
        new = old.copy(old.payload, options)  # a snapshot in progress shares the message
        self.messages.replace(new)
        for group in waiting:
            group.hasten(new, due_ms, old.priority)
        return True

    def add_death_notice(self, dead: Message, failure: Failure, tenant: bytes) -> None:
        """Produce `[number, error, payload]` for a dead letter of another shard, without a payload that is too long."""
        notice = pack_tree((dead.number, failure.text, dead.payload))
        if len(notice) > limits.VALUE_BYTES_MAX:
            notice = pack_tree((dead.number, failure.text, b""))
        self.produce([(notice, b"", b"")], DeliveryOptions(), failure.at_ms, (tenant,) if tenant else ())

    def checkpoint(self, number: int, payload: bytes) -> bool:
        """Replace the payload of a message in flight. Return whether that has changed it."""
        old = self.messages[number]
        if payload == old.payload:
            return False
        # A snapshot in progress shares the message.
        options = DeliveryOptions(old.due_ms, priority=old.priority)  # an expiry would drop a job that is half done
        self.messages.replace(old.copy(payload, options))
        self.stored_bytes += len(payload) - len(old.payload)
        self.footprint.pin(len(payload) - len(old.payload))
        return True

    def expire(self, group: Group, now_ms: int) -> int:
        """Drop messages of a group whose expiry time has passed, 1,000 at most. Return their number."""
        numbers = group.expire(now_ms, limits.DELIVERIES_MAX)
        self.settled(numbers)
        return len(numbers)

    # -- schedules ------------------------------------------------------------------------------------------------

    def put_schedule(self, name: bytes, schedule: Schedule) -> None:
        """Add or replace a schedule."""
        if self.schedules is _NO_SCHEDULES:
            self.schedules = {}
        before = self.schedules.get(name)
        self.footprint.pin(schedule_bytes(name, schedule) - (0 if before is None else schedule_bytes(name, before)))
        self.schedules[name] = schedule

    def remove_schedule(self, name: bytes) -> bool:
        """Remove a schedule. Return False if it does not exist."""
        if name not in self.schedules:
            return False
        self.footprint.pin(-schedule_bytes(name, self.schedules.pop(name)))
        return True

    def next_firing_ms(self) -> int:
        """Return the earliest planned time of the schedules, in Unix milliseconds; 0 if there is none."""
        return min([schedule.next_ms for schedule in self.schedules.values() if schedule.next_ms], default=0)

    # -- limits ---------------------------------------------------------------------------------------------------

    def allowance(self, group: Group, count: int, now_ms: int) -> int:
        """Return how many of `count` messages a GRANT may deliver to a group, under the limits of the queue."""
        settings = self.settings
        if settings.paused:
            return 0
        if settings.max_in_flight:
            count = min(count, max(0, settings.max_in_flight - len(group.in_flight)))
        if settings.rate:
            late_us = now_ms * 1000 - self._next_slot_us(group, now_ms)
            count = min(count, late_us * settings.rate // _RATE_PERIOD_US + 1) if late_us >= 0 else 0
        return count

    def pace(self, group: Group, count: int, now_ms: int) -> None:
        """Count deliveries against the rate of the queue. Each takes the next slot, and slots are evenly spaced."""
        if count and self.settings.rate:
            last_us = self._next_slot_us(group, now_ms) + self._duration_us(count - 1)
            group.paced_us = min(max(1, last_us), limits.INTEGER_MAX)

    def next_slot_ms(self, group: Group, now_ms: int) -> int:
        """Return from when on the rate permits a delivery, in Unix milliseconds. The queue has a rate."""
        return -(-self._next_slot_us(group, now_ms) // 1000)

    def _next_slot_us(self, group: Group, now_ms: int) -> int:
        next_us = group.paced_us + self._duration_us(1) if group.paced_us else 0
        return max(next_us, now_ms * 1000 - _CATCH_UP_US)

    def _duration_us(self, slots: int) -> int:
        return -(-slots * _RATE_PERIOD_US // self.settings.rate)

    def pause(self, tenant: bytes, until_ms: int) -> None:
        """Pause a tenant in all groups. The later end wins, so a worker does not shorten the pause of an operator."""
        if self.pauses is NO_PAUSES:
            self.pauses = Pauses()
        pauses = self.pauses
        before_ms = pauses.until_ms.get(tenant, 0)
        if before_ms:
            pauses.remove(tenant)
        pauses.add(tenant, max(before_ms, until_ms))
        if not before_ms:
            self.footprint.pin(pause_bytes(tenant))
            for group in self.groups.values():
                group.on_paused(tenant, pauses.until_ms)

    def resume(self, tenant: bytes) -> None:
        """End the pause of a tenant, if it has one."""
        if tenant in self.pauses.until_ms:
            self.pauses.remove(tenant)
            self.footprint.pin(-pause_bytes(tenant))
            for group in self.groups.values():
                if group.fair is not None:
                    group.fair.on_resumed(tenant)

    # -- retention ------------------------------------------------------------------------------------------------

    @property
    def retained_count(self) -> int:
        """The number of retained messages."""
        return 0 if self.retained is None else len(self.retained)

    def retained_until_ms(self) -> int | None:
        """Return when the retention of the oldest message ends: 0 if there are too many, None if there is none."""
        retained, settings = self.retained, self.settings
        if retained is None or len(retained) == 0:
            return None
        if settings.retention_length and len(retained) > -(-settings.retention_length // settings.shards):
            return 0
        return retained.oldest().created_ms + settings.retention_ms

    def trim(self, now_ms: int) -> int:
        """End the retention of the oldest messages that are too old or too many. Return their number.

        A group keeps those that it has. Those that its cursor has not reached count as expired.
        """
        numbers: list[int] = []
        while self.retained is not None and len(numbers) < limits.TRIMMED_MAX:
            until_ms = self.retained_until_ms()
            if until_ms is None or until_ms > now_ms:
                break
            numbers.append(self.retained.take_oldest())
        if numbers:
            for group in self.groups.values():
                if group.cursor:
                    group.expired += len(numbers) - bisect_left(numbers, group.cursor)
                    self._end_replay_if_done(group)
            self.settled(numbers, 0)
        return len(numbers)

    def _end_retention(self, retained: RetainedMessages, deleted: Deleted) -> None:
        for group in self.groups.values():
            group.expired += self.backlog(group)
            group.cursor = 0
        self.retained = None
        self._free_later(_taken_from(retained), 0, deleted, each_bytes=0)

    def backlog(self, group: Group) -> int:
        """Return the number of retained messages that a group has yet to take."""
        return self.retained.count_from(group.cursor) if group.cursor and self.retained is not None else 0

    def may_set_cursor(self, group: Group, cursor: int) -> bool:
        """Return whether a group that is being loaded can get this cursor. It must have no messages yet."""
        is_empty = not group.unsettled_count and not group.dead
        return self.retained is not None and is_empty and self.base < cursor <= self.last + 1

    def replay(self, group: Group, wanted: int, now_ms: int) -> None:
        """Move the next retained messages into a group with a cursor, unless it has `wanted` messages to deliver.

        After the last one the group has no cursor, and receives new messages.
        """
        assert self.retained is not None, "only a queue with retention has cursors"
        if group.ready.deliverable_count() + group.due_count(now_ms) >= wanted:
            return
        messages = self.retained.read(group.cursor, limits.REPLAYED_MAX)
        for message in messages:
            message.needed_by += 1
            group.cursor = message.number + 1
            group.load(message, message.due_ms if message.due_ms > now_ms else 0, None, is_dead=False)
        self.footprint.pin(PER_GROUP_BYTES * len(messages))
        self._end_replay_if_done(group)

    def _end_replay_if_done(self, group: Group) -> None:
        """Let a group that is in use receive new messages, if it has no retained ones left to take."""
        if group.is_claimed and not self.backlog(group):
            group.cursor = 0

    def counts(self, group: Group, now_ms: int) -> tuple[int, ...]:
        """Return `Group.counts`. Retained messages that the group has yet to take are pending."""
        counts = group.counts(now_ms)
        first = self.retained.read(group.cursor, 1) if group.cursor and self.retained is not None else None
        if not first:
            return counts
        return counts[0] + self.backlog(group), *counts[1:-1], max(counts[-1], now_ms - first[0].created_ms)

    # -- failures -------------------------------------------------------------------------------------------------

    def fail(self, group: Group, number: int, failure: Failure, delay_ms: int | None) -> None:
        """Record a failed delivery. The message becomes a dead letter if it was rejected or has no retries left.

        Lost consumers and other failures have a limit each. Otherwise the message is redelivered after `delay_ms`, or
        after the queue's backoff (None).
        """
        settings, delivery = self.settings, group.in_flight[number]
        if failure.cause == CONSUMER_LOST:
            is_last = delivery.lost + 1 >= settings.max_lost_consumers
        else:
            is_last = failure.cause == REJECTED or delivery.retries + 1 >= settings.max_attempts
        if is_last:
            group.fail(number, failure, None)
            return
        if delay_ms is None:
            failures = delivery.retries + delivery.lost + 1
            delay_ms = backoff_ms(settings.backoff_ms, settings.backoff_max_ms, failures, number)
        group.fail(number, failure, failure.at_ms + delay_ms if delay_ms else 0)

    # -- groups ---------------------------------------------------------------------------------------------------

    def purge_dead_letters(self, group: Group, numbers: list[int]) -> int:
        """Drop dead letters of a group, and return how many they are."""
        group.purge_dead_letters(numbers)
        self.settled(numbers)
        return len(numbers)

    def purge(self, name: bytes, deleted: Deleted) -> int:
        """Drop all messages of a group that are not in flight. Return their number. Dead letters stay.

        The group skips the retained messages that it has yet to take. They count as dropped, and stay retained.
        """
        group = self.groups[name]
        kept = self.groups[name] = group.split_off_waiting()
        if group.cursor and not group.is_claimed:
            kept.cursor = self.last + 1
        self._free_later(group.free(), 0, deleted)
        return group.unsettled_count + self.backlog(group)

    def claim(self, group: Group) -> None:
        """Mark a group as used. If it has nothing to replay, it receives new messages from now on."""
        group.is_claimed = True
        self._end_replay_if_done(group)

    def add_group(self, name: bytes, *, is_claimed: bool = True) -> Group:
        """Create a group. It receives the messages produced from now on."""
        group = self.groups[name] = Group(self.messages, self.footprint, is_claimed=is_claimed)
        group.limit_tenants(self.settings.max_in_flight_per_tenant)
        group.paused = self.pauses.until_ms
        if self.records_endings:
            group.endings = Endings()
        self.footprint.pin(GROUP_BYTES)
        return group

    def delete_group(self, name: bytes, deleted: Deleted) -> bool:
        """Delete a group with all its messages. Return False if it does not exist."""
        group = self.groups.pop(name, None)
        if group is None:
            return False
        self._free_later(group.free(), GROUP_BYTES, deleted)
        if self.default_rule is DefaultRule.DORMANT:
            self.settle_default_rule()
        return True

    def _free_later(
        self, numbers: Iterator[int], size_bytes: int, deleted: Deleted, *, each_bytes: int = PER_GROUP_BYTES
    ) -> None:
        """Let `deleted` release the messages of a former group or retention, and `size_bytes` besides them."""
        self.unfreed += 1
        deleted.add(self._freeing_steps(numbers, size_bytes, each_bytes))

    def _freeing_steps(self, numbers: Iterator[int], size_bytes: int, each_bytes: int) -> Iterator[None]:
        while batch := list(islice(numbers, _FREED_TOGETHER)):
            self.settled([number for number in batch if number], each_bytes)
            for _ in batch:
                yield
        self.unfreed -= 1
        self.footprint.pin(-size_bytes)

    def free(self) -> Iterator[None]:
        """Free a deleted shard, one item in each step. Deleted groups of it were freed before."""
        pin, messages = self.footprint.pin, self.messages
        for message in messages.free():
            pin(-size_of(message))
            yield
        yield from self._freeing_ids(self.dedup)
        for tenant in self.pauses.free():
            pin(-pause_bytes(tenant))
            yield
        for name in list(self.schedules):
            self.remove_schedule(name)
            yield
        while self.groups:
            for number in self.groups.popitem()[1].free():
                if number:
                    pin(-PER_GROUP_BYTES)
                yield
            pin(-GROUP_BYTES)
        pin(-SHARD_BYTES)


class Queues:
    """The queue shards of one partition, by their keys.

    `deleted_last` is the highest message number of deleted shards. New shards use higher ones, so that a queue accepts
    no message of a deleted queue with the same name.
    """

    __slots__ = ("deleted", "deleted_last", "footprint", "keeps_default_groups", "level", "shards")

    def __init__(self, footprint: Footprint) -> None:
        self.shards: dict[bytes, Shard] = {}
        self.level = 0  # see `Engine.level`
        self.deleted_last = 0
        self.keeps_default_groups = False
        self.deleted = Deleted()
        self.footprint = footprint

    def create(self, key: bytes, settings: Settings, seq: int) -> Shard:
        """Create a shard with the default group, in the entry with sequence number `seq`."""
        rule = DefaultRule.ALWAYS if self.keeps_default_groups else old_rule(settings)
        shard = self.shards[key] = Shard(settings, max(seq, self.deleted_last), self.footprint, rule)
        shard.add_group(DEFAULT_GROUP, is_claimed=False)
        shard.detach_unused_group()
        return shard

    def keep_default_groups(self) -> None:
        """End the old rules of `DefaultRule`. A default group that is dormant now stays so, and does not fill."""
        if not self.keeps_default_groups:
            self.keeps_default_groups = True
            for shard in self.shards.values():
                shard.settle_default_rule()

    def receiver_count(self, key: bytes) -> int:
        """Return how many groups of a shard receive a new message, with retention as one more; at least 1."""
        shard = self.shards.get(key)
        if shard is not None and shard.retained is not None:
            return len(shard.receivers()) + 1
        return 1 if shard is None or len(shard.groups) <= 1 else len(shard.receivers()) or 1

    def number_from(self, base: int) -> None:
        """Number new messages above `base`: the next numbers may belong to messages that were lost."""
        self.deleted_last = max(self.deleted_last, base)
        for shard in self.shards.values():
            shard.last = max(shard.last, base)

    def delete(self, key: bytes) -> bool:
        """Delete a shard with all its messages. Return False if it does not exist."""
        shard = self.shards.pop(key, None)
        if shard is None:
            return False
        self.deleted_last = max(self.deleted_last, shard.last)
        self.deleted.add(shard.free())
        return True

    def discard(self) -> None:
        """Delete all shards."""
        for key in list(self.shards):
            self.delete(key)


def size_of(message: Message) -> int:
    """Return the approximate memory of a message in bytes, without that in its groups."""
    size_bytes = len(message.payload) + len(message.group_key) + SHARED_BYTES
    return size_bytes + tenant_bytes(message.tenant) if message.tenant else size_bytes


def tenant_bytes(tenant: bytes) -> int:
    """Return the approximate memory that a tenant adds to a message; 0 for none."""
    return len(tenant) + TENANT_BYTES if tenant else 0


def message_bytes(payload: bytes, group_key: bytes, group_count: int = 1) -> int:
    """Return the approximate memory, in bytes, of a message with this payload and group key in so many groups."""
    return len(payload) + len(group_key) + SHARED_BYTES + PER_GROUP_BYTES * group_count


def schedule_bytes(name: bytes, schedule: Schedule) -> int:
    """Return the approximate memory of a schedule in bytes."""
    _, cron, zone = schedule.rule
    payload, group_key, _, _ = schedule.template
    return len(name) + len(cron) + len(zone) + len(payload) + len(group_key) + _SCHEDULE_BYTES
