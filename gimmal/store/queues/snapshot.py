"""The items of queue shards in a snapshot (`gimmal.store.snapshot`). Derived state and tombstones are left out.

SHARD     key, settings, base, last message number            followed by the items of the shard:
DEDUP     dedup id, message number, expiry time in Unix ms
MESSAGE   number, payload, group key, created_ms, (due_ms, expires_ms, priority)
GROUP     name, is_claimed, (completed, redelivered, expired)      followed by the items of the group:
READY, FINISHED    (number, ...) ascending;  (number, token, number, token, ...)
DELAYED   (due_ms, number, due_ms, number, ...), ascending
LANE      group key, numbers of its messages in order; repeated for more than 512
DELIVERY  number, place, counts (`_COUNTS`), (client, consumer, request), failures
END       number of items of the shard, including SHARD and END
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.commands import SETTING_RANGES
from gimmal.store.queues.commands import SHARD as SHARD_KEY
from gimmal.store.queues.group import FINISHED_MAX, Group
from gimmal.store.queues.message import CAUSES, Delivery, Failure, Message, Terms
from gimmal.store.queues.shard import PER_GROUP_BYTES, Queues, Settings, Shard
from gimmal.wire import limits
from gimmal.wire.messages import Wire
from gimmal.wire.schema import Row

SHARD: Final = 16
DEDUP: Final = 17
MESSAGE: Final = 18
GROUP: Final = 19
READY: Final = 20
DELAYED: Final = 21
LANE: Final = 22
DELIVERY: Final = 23
FINISHED: Final = 24
END: Final = 25

_COUNTS: Final = ("token", "grants", "attempts", "retries", "lost", "lease", "lease_ms", "is_redriven")
_counts: Final = attrgetter(*_COUNTS)
_WAITS, _IS_HELD, _IS_DEAD = 0, 1, 2
_NUMBERS_PER_ITEM: Final = 512
_ITEM_BYTES: Final = 64
_NUMBER_BYTES: Final = 9


class FrozenGroup(NamedTuple):
    """An immutable copy of a group. It shares the deliveries of dead letters, which do not change."""

    name: bytes
    is_claimed: bool
    counts: tuple[int, int, int]
    ready: list[int]
    delayed: list[tuple[int, int]]
    message_groups: list[tuple[bytes, tuple[int, ...]]]
    deliveries: list[tuple[Any, ...]]
    dead: list[tuple[int, Delivery]]
    finished: list[tuple[int, int]]


class FrozenShard(NamedTuple):
    """An immutable copy of a shard. It shares the messages, whose fields in a snapshot do not change."""

    key: bytes
    settings: Settings
    base: int
    last: int
    dedup: list[tuple[bytes, tuple[int, int]]]
    messages: list[Message]
    groups: list[FrozenGroup]


def freeze(queues: Queues) -> list[FrozenShard]:
    """Return a copy of all shards, in the order in which they were declared."""
    return [
        FrozenShard(
            key,
            shard.settings,
            shard.base,
            shard.last,
            list(shard.dedup.items()),
            _needed_messages(shard),
            [_freeze_group(name, group) for name, group in shard.groups.items()],
        )
        for key, shard in queues.shards.items()
    ]


def _needed_messages(shard: Shard) -> list[Message]:
    """Return the messages that a group needs. Those of deleted groups are no part of the state, but may still exist."""
    messages = shard.messages.values()
    if not shard.unfreed:
        return list(messages)
    needed = {number for group in shard.groups.values() for number in group.numbers()}
    return [message for message in messages if message.number in needed]


def _freeze_group(name: bytes, group: Group) -> FrozenGroup:
    waiting = sorted(number for number, delivery in group.deliveries.items() if not delivery.is_held)
    deliveries = [
        *(_delivery_tree(number, _WAITS, group.deliveries[number]) for number in waiting),
        *(_delivery_tree(number, _IS_HELD, delivery) for number, delivery in group.held.items()),
    ]
    return FrozenGroup(
        name,
        group.is_claimed,
        (group.completed, group.redelivered, group.expired),
        sorted(group.ready),
        sorted((due_ms, number) for number, due_ms in group.delayed.times.items()),
        list(group.message_groups.items()),
        deliveries,
        list(group.dead.items()),
        list(group.finished.items()),
    )


def _delivery_tree(number: int, place: int, delivery: Delivery) -> tuple[Any, ...]:
    identity = delivery.client, delivery.consumer, delivery.request
    failures = tuple(
        (failure.consumer, CAUSES.index(failure.cause), failure.text, failure.at_ms) for failure in delivery.failures
    )
    return number, place, _counts(delivery), identity, failures


# -- sending ------------------------------------------------------------------------------------------------------


def items(shards: Iterable[FrozenShard]) -> Iterator[tuple[Wire, int]]:
    """Yield each item with its approximate size in bytes."""
    for shard in shards:
        count = 1
        for item in _shard_items(shard):
            count += 1
            yield item
        yield (END, count), _ITEM_BYTES


def _shard_items(shard: FrozenShard) -> Iterator[tuple[Wire, int]]:
    yield (SHARD, shard.key, tuple(shard.settings), shard.base, shard.last), 2 * _ITEM_BYTES + len(shard.key)
    for dedup_id, (number, until_ms) in shard.dedup:
        yield (DEDUP, dedup_id, number, until_ms), _ITEM_BYTES + len(dedup_id)
    for message in shard.messages:
        terms = message.due_ms, message.expires_ms, message.priority
        tree = MESSAGE, message.number, message.payload, message.group_key, message.created_ms, terms
        yield tree, _ITEM_BYTES + len(message.payload) + len(message.group_key)
    for group in shard.groups:
        yield from _group_items(group)


def _group_items(group: FrozenGroup) -> Iterator[tuple[Wire, int]]:
    yield (GROUP, group.name, group.is_claimed, group.counts), _ITEM_BYTES + len(group.name)
    for numbers in _portions(group.ready):
        yield (READY, numbers), _ITEM_BYTES + _NUMBER_BYTES * len(numbers)
    for numbers in _portions(number for at in group.delayed for number in at):
        yield (DELAYED, numbers), _ITEM_BYTES + _NUMBER_BYTES * len(numbers)
    for key, lane in group.message_groups:
        for numbers in _portions(lane):
            yield (LANE, key, numbers), _ITEM_BYTES + len(key) + _NUMBER_BYTES * len(numbers)
    dead = (_delivery_tree(number, _IS_DEAD, delivery) for number, delivery in group.dead)
    for number, place, counts, identity, failures in chain(group.deliveries, dead):
        size_bytes = 2 * _ITEM_BYTES + len(identity[1]) + sum(_ITEM_BYTES + len(text) for _, _, text, _ in failures)
        yield (DELIVERY, number, place, counts, identity, failures), size_bytes
    for numbers in _portions(number for pair in group.finished for number in pair):
        yield (FINISHED, numbers), _ITEM_BYTES + _NUMBER_BYTES * len(numbers)


def _portions(numbers: Iterable[int]) -> Iterator[tuple[int, ...]]:
    """Yield the numbers in tuples of at most 512, an even count, so that pairs stay together."""
    left = iter(numbers)
    while portion := tuple(islice(left, _NUMBERS_PER_ITEM)):
        yield portion


# -- receiving ----------------------------------------------------------------------------------------------------


class Assembly:
    """Restores queue shards from the items of one snapshot. Raises ValueError or TypeError for malformed items."""

    def __init__(self) -> None:
        self.queues = Queues(Footprint())  # a separate count, in case the snapshot is incomplete
        self._shard: Shard | None = None
        self._count = 0  # items of the shard so far
        self._group: Group | None = None
        self._open: set[int] = set()  # numbers that are ready, delayed, in flight or behind another in the group
        self._ready: list[int] = []
        self._firsts: set[int] = set()  # numbers of the first messages of the group's lanes
        self._placed: set[int] = set()  # numbers that had a DELIVERY in the group

    def finish(self, footprint: Footprint) -> Queues:
        """Return the complete queues, which the caller then owns, and count them in `footprint`."""
        _check(self._shard is None, "a shard without END")
        footprint.pin(self.queues.footprint.pinned_bytes)
        self.queues.footprint = footprint
        for shard in self.queues.shards.values():
            shard.footprint = footprint
        return self.queues

    def take(self, item: Wire) -> None:
        """Add the next item, one of `KINDS`."""
        self._count += 1
        self._TAKE[item[0]](self, item)

    # -- shards

    def _take_shard(self, item: Wire) -> None:
        _check(self._shard is None, "SHARD before the END of another shard")
        _, key, settings, base, last = item
        _check(SHARD_KEY.accepts(key) and Row(*SETTING_RANGES).accepts(settings), "malformed shard")
        _check(_is_natural(base) and _is_number(last) and base <= last, "malformed shard")
        _check(key not in self.queues.shards, "malformed shard")
        self._shard = self.queues.shards[key] = Shard(Settings(*settings), base, self.queues.footprint)
        self._shard.last = last
        self._count = 1

    def _take_dedup(self, item: Wire) -> None:
        _, dedup_id, number, until_ms = item
        shard = self._whole_shard()
        _check(type(dedup_id) is bytes and 0 < len(dedup_id) <= limits.KEY_BYTES_MAX, "malformed dedup id")
        _check(_is_number(number) and number <= shard.last and _is_natural(until_ms), "malformed dedup id")
        _check(dedup_id not in shard.dedup, "duplicate dedup id")
        shard.remember(dedup_id, number, until_ms)

    def _take_message(self, item: Wire) -> None:
        _, number, payload, group_key, created_ms, (due_ms, expires_ms, priority) = item
        shard = self._whole_shard()
        _check(type(number) is int and shard.base < number <= shard.last, "malformed message")
        _check(number not in shard.messages, "malformed message")
        _check(type(payload) is bytes and 0 < len(payload) <= limits.VALUE_BYTES_MAX, "malformed message")
        _check(type(group_key) is bytes and len(group_key) <= limits.KEY_BYTES_MAX, "malformed message")
        _check(all(map(_is_natural, (created_ms, due_ms, expires_ms))), "malformed message")
        _check(type(priority) is int and 0 <= priority <= limits.PRIORITY_MAX, "malformed message")
        terms = Terms(due_ms, expires_ms, priority)
        shard.keep([Message(number, payload, group_key, b"", created_ms, terms)])

    def _whole_shard(self) -> Shard:
        shard = self._shard
        if shard is None or self._group is not None:
            raise ValueError("invalid snapshot: a shard's own items must precede its groups")
        return shard

    def _take_end(self, item: Wire) -> None:
        _, count = item
        shard = self._shard
        if shard is None:
            raise ValueError("invalid snapshot: END without SHARD")
        _check(type(count) is int and count == self._count, "items of a shard are missing")
        self._end_group()
        self._shard = None
        for message in shard.messages.values():
            _check(message.needed_by > 0, "a message without a group")
            shard.footprint.pin(PER_GROUP_BYTES * message.needed_by)  # `keep` saw it before its groups
        for dedup_id, (number, _) in shard.dedup.items():
            if number in shard.messages:
                shard.messages[number].dedup_id = dedup_id

    # -- groups

    def _take_group(self, item: Wire) -> None:
        self._end_group()
        _, name, is_claimed, counts = item
        shard = self._shard
        if shard is None:
            raise ValueError("invalid snapshot: GROUP without SHARD")
        _check(type(name) is bytes and 0 < len(name) <= limits.QUEUE_NAME_BYTES_MAX, "malformed group")
        _check(name not in shard.groups and len(shard.groups) < limits.GROUPS_MAX, "malformed group")
        _check(all(map(_is_natural, counts)) and type(is_claimed) is bool, "malformed group")
        self._group = shard.add_group(name, is_claimed=is_claimed)
        self._group.completed, self._group.redelivered, self._group.expired = counts

    def _in_group(self) -> Group:
        if self._group is None:
            raise ValueError("invalid snapshot: an item of a group without GROUP")
        return self._group

    def _place(self, number: Any) -> Message:
        """Mark a message as unsettled in the group. Raises ValueError if it was marked before or is a dead letter."""
        message = self._message(number)
        _check(number not in self._open and number not in self._in_group().dead, "a message in two states")
        self._open.add(number)
        message.needed_by += 1
        return message

    def _message(self, number: Any) -> Message:
        assert self._shard is not None
        message = self._shard.messages.get(number) if type(number) is int else None
        if message is None:
            raise ValueError("invalid snapshot: unknown message number")
        return message

    def _take_ready(self, item: Wire) -> None:
        _, numbers = item
        self._in_group()
        for number in numbers:
            self._place(number)
            _check(not self._ready or self._ready[-1] < number, "not in order")
            self._ready.append(number)

    def _take_delayed(self, item: Wire) -> None:
        _, numbers = item
        group = self._in_group()
        for due_ms, number in zip(numbers[::2], numbers[1::2], strict=True):
            self._place(number)
            _check(_is_natural(due_ms) and due_ms > 0, "malformed time")
            last, last_ms = next(reversed(group.delayed.times.items()), (0, 0))
            _check((last_ms, last) < (due_ms, number), "not in order")
            group.delay(number, due_ms)

    def _take_lane(self, item: Wire) -> None:
        _, key, numbers = item
        group = self._in_group()
        _check(type(key) is bytes and 0 < len(key) <= limits.KEY_BYTES_MAX, "malformed group key")
        for number in numbers:
            _check(self._message(number).group_key == key, "a message in the lane of another group key")
            if group.message_groups.add(key, number):
                self._firsts.add(number)
            else:
                self._place(number)

    def _take_delivery(self, item: Wire) -> None:
        _, number, place, counts, identity, failures = item
        group = self._in_group()
        message = self._message(number)
        _check(number not in self._placed and place in (_WAITS, _IS_HELD, _IS_DEAD), "malformed delivery")
        self._placed.add(number)
        delivery = _read_delivery(counts, identity, failures)
        if place == _WAITS:
            group.deliveries[number] = delivery
        elif place == _IS_HELD:
            numbers = delivery.token, delivery.attempts, delivery.lease, delivery.request
            is_held = min(numbers) > 0 and len(delivery.client) > 0
            _check(is_held, "a message in flight without a client")
            self._place(number)
            delivery.is_held = True
            group.deliveries[number] = group.held[number] = delivery
            group.by_client.setdefault(delivery.client, {}).setdefault(delivery.request, []).append(number)
        else:
            _check(number not in self._open, "a dead letter that is also unsettled")
            message.needed_by += 1
            group.dead[number] = delivery

    def _take_finished(self, item: Wire) -> None:
        _, numbers = item
        group = self._in_group()
        finished = group.finished = group.finished or OrderedDict()
        for number, token in zip(numbers[::2], numbers[1::2], strict=True):
            _check(_is_number(number) and _is_natural(token) and number not in finished, "malformed token")
            finished[number] = token
        _check(len(finished) <= FINISHED_MAX, "too many tokens")

    def _end_group(self) -> None:
        group = self._group
        if group is None:
            return
        waiting = [number for number, delivery in group.deliveries.items() if not delivery.is_held]
        _check(self._open.issuperset(waiting), "a delivery of a settled message")
        in_front = (*self._ready, *group.delayed.times, *group.held)
        _check(
            self._firsts == {number for number in in_front if self._message(number).group_key},
            "a lane without exactly one first message",
        )
        behind = [number for _, numbers in group.message_groups.items() for number in numbers[1:]]
        _check(
            not any(group.deliveries[number].token for number in behind if number in group.deliveries),
            "a delivered message behind another one in its lane",
        )
        for number in self._ready:
            priority = self._message(number).priority
            if priority or number in group.deliveries:
                group.ready.add(number, priority)
            else:
                group.ready.open_fresh().append(number)
        for number in (*self._ready, *group.delayed.times, *behind):
            expires_ms = self._message(number).expires_ms
            if expires_ms and not (number in group.deliveries and group.deliveries[number].is_redriven):
                group.expire_at(number, expires_ms)
        self._group = None
        self._open, self._placed, self._ready, self._firsts = set(), set(), [], set()

    # Functions, not bound methods: a reference cycle would keep the assembly alive until the next garbage collection.
    _TAKE: Final[dict[int, Callable[["Assembly", Wire], None]]] = {
        SHARD: _take_shard,
        DEDUP: _take_dedup,
        MESSAGE: _take_message,
        GROUP: _take_group,
        READY: _take_ready,
        DELAYED: _take_delayed,
        LANE: _take_lane,
        DELIVERY: _take_delivery,
        FINISHED: _take_finished,
        END: _take_end,
    }
    KINDS: Final = frozenset(_TAKE)


def _read_delivery(counts: Wire, identity: Wire, failures: Wire) -> Delivery:
    delivery = Delivery()
    *numbers, is_redriven = counts
    _check(all(map(_is_natural, numbers)) and type(is_redriven) is bool, "malformed delivery")
    for name, count in zip(_COUNTS, counts, strict=True):
        setattr(delivery, name, count)
    delivery.client, delivery.consumer, delivery.request = identity
    _check(_is_natural(delivery.request), "malformed delivery")
    _check(delivery.retries + delivery.lost <= delivery.attempts <= delivery.grants, "malformed delivery")
    _check(
        type(delivery.client) is bytes and len(delivery.client) in (0, queue_commands.CLIENT_BYTES), "malformed client"
    )
    _check(
        type(delivery.consumer) is bytes and len(delivery.consumer) <= limits.QUEUE_NAME_BYTES_MAX, "malformed consumer"
    )
    _check(len(failures) <= limits.FAILURES_MAX, "too many failures")
    for consumer, cause, text, at_ms in failures:
        _check(type(consumer) is bytes and len(consumer) <= limits.QUEUE_NAME_BYTES_MAX, "malformed failure")
        _check(type(cause) is int and 0 <= cause < len(CAUSES) and _is_natural(at_ms), "malformed failure")
        _check(type(text) is bytes and len(text) <= limits.REASON_BYTES_MAX, "malformed failure")
    delivery.failures = tuple(
        Failure(consumer, CAUSES[cause], text, at_ms) for consumer, cause, text, at_ms in failures
    )
    return delivery


def _is_natural(value: Wire) -> bool:
    return type(value) is int and 0 <= value <= limits.INTEGER_MAX + limits.TTL_MS_MAX


def _is_number(value: Wire) -> bool:
    return type(value) is int and 0 < value <= limits.INTEGER_MAX


def _check(is_right: bool, otherwise: str) -> None:  # noqa: FBT001
    if not is_right:
        raise ValueError(f"invalid snapshot: {otherwise}")
