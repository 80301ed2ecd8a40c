"""The read-only commands that inspect a queue: PEEK lists the messages of a group, and the others find single ones.

Their work depends on the number of messages that they return, and not on the length of the queue. For PEEK, a message
has the state in which `Shard.counts` counts it.
"""

from itertools import islice
from typing import Any, Final

from gimmal.store.keys import Refused
from gimmal.store.queues import finished
from gimmal.store.queues.commands import GROUP, NO_QUEUE, PART, QUEUE_USER, SHARD, group_of
from gimmal.store.queues.group import Group
from gimmal.store.queues.message import Delivery
from gimmal.store.queues.shard import Queues, Shard
from gimmal.types import Command
from gimmal.wire import limits, permissions
from gimmal.wire.schema import POSITIVE, Bytes, Int, Many, Maybe

PENDING: Final = 0
DELAYED: Final = 1
IN_FLIGHT: Final = 2

_STATE_BY_ENDING: Final = {
    finished.UNKNOWN: "unknown",
    finished.COMPLETED: "completed",
    finished.CANCELLED: "cancelled",
    finished.EXPIRED: "expired",
}


def _pending(shard: Shard, group: Group, now_ms: int, max_count: int) -> list[int]:
    """Return the messages that can be delivered, then those that wait in a message group, then those to replay."""
    messages = shard.messages
    numbers = [*islice(group.ready.in_order(), max_count), *group.delayed.due(now_ms, max_count)]
    numbers.sort(key=lambda number: (-messages[number].priority, number))
    numbers += islice(group.message_groups.behind(), max_count)
    if group.cursor and shard.retained is not None:
        numbers += [message.number for message in shard.retained.read(group.cursor, max_count)]
    return numbers[:max_count]


def _numbers(shard: Shard, group: Group, state: int, now_ms: int, max_count: int) -> list[int]:
    if state == PENDING:
        return _pending(shard, group, now_ms, max_count)
    if state == DELAYED:
        return group.delayed.not_due(now_ms, max_count)
    return list(islice(group.in_flight, max_count))


def _row(shard: Shard, group: Group, state: int, number: int) -> tuple[Any, ...]:
    message, delivery = shard.messages[number], group.delivery_of(number)
    attempts, retries = (0, 0) if delivery is None else (delivery.attempts, delivery.retries)
    due_ms = group.delayed.time_of(number) if state == DELAYED else 0
    consumer = group.in_flight[number].consumer if state == IN_FLIGHT else b""
    return number, message.payload, message.created_ms, due_ms, state, message.priority, attempts, retries, consumer


def _peek(queues: Queues, now_ms: int, command: Command) -> tuple[Any, ...] | Refused:
    """Return the first `limit` messages of one state, or of all (None), without the first `skip` of them.

    A row is (number, payload, created_ms, due_ms, state, priority, attempts, retries, consumer). The result ends early
    when its payloads have reached `GRANT_BYTES_MAX`.
    """
    _, key, name, only_state, skip, limit = command
    found = group_of(queues, key, name)
    if isinstance(found, Refused):
        return found
    shard, group = found
    listed: list[tuple[int, int]] = []
    for state in (PENDING, DELAYED, IN_FLIGHT):
        if only_state in (None, state):
            listed += [(state, number) for number in _numbers(shard, group, state, now_ms, limit - len(listed))]
    rows: list[Any] = []
    size_bytes = 0
    for state, number in listed[skip:]:
        rows.append(_row(shard, group, state, number))
        size_bytes += len(shard.messages[number].payload)
        if size_bytes >= limits.GRANT_BYTES_MAX:
            break
    return tuple(rows)


def _peek_steps(queues: Queues, command: Command) -> int:
    *_, limit = command
    return int(limit)


PEEK: Final = PART.scan(
    160,
    "peek",
    _peek,
    SHARD,
    GROUP,
    Maybe(Int(PENDING, IN_FLIGHT)),
    Int(0, limits.CONSUME_MAX),
    Int(1, limits.CONSUME_MAX),
    permission=permissions.CONSUME,
    steps=_peek_steps,
)


def _due_ms(shard: Shard, group: Group, number: int) -> int | None:
    """Return from when on a message that waits in a group may be delivered. None if it does not wait there."""
    message = shard.messages.get(number)
    if message is None:
        return None
    if group.ready.has(number, message.priority):
        return 0
    is_to_replay = (
        group.will_replay(number) and shard.retained is not None and message in shard.retained.read(number, 1)
    )
    if is_to_replay or group.message_groups.waits(message.group_key, number):
        return message.due_ms
    return group.delayed.time_of(number) or None


def _get_message(queues: Queues, now_ms: int, command: Command) -> tuple[str, int | None, bytes | None] | Refused:
    """Return the state of a message in a group, its attempts, and the text of its last failure.

    The absence of a message proves nothing: it may have been purged or lost, or never have reached the group.
    """
    _, key, name, number = command
    found = group_of(queues, key, name)
    if isinstance(found, Refused):
        return found
    shard, group = found
    delivery = group.delivery_of(number) or Delivery()
    if number in group.in_flight:
        state = "running"
    elif number in group.dead:
        state, delivery = "dead", Delivery.unpack(group.dead[number])
    elif (due_ms := _due_ms(shard, group, number)) is not None:
        state = "delayed" if now_ms < due_ms else "waiting"
    else:
        ending, attempts = (finished.UNKNOWN, None) if group.endings is None else group.endings.get(number, now_ms)
        return _STATE_BY_ENDING[ending], attempts, None
    failures = delivery.failures
    return state, delivery.attempts, failures[-1].text if failures else None


def _get_steps(queues: Queues, command: Command) -> int:
    return 1


GET_MESSAGE: Final = PART.scan(
    245, "get message", _get_message, SHARD, GROUP, POSITIVE, permission=QUEUE_USER, steps=_get_steps
)


def _find_messages(queues: Queues, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    """Return the number of the message that has each dedup id; 0 for an id that the shard does not know."""
    _, key, dedup_ids = command
    shard = queues.shards.get(key)
    return NO_QUEUE if shard is None else tuple(number for number, _ in map(shard.dedup.original_of, dedup_ids))


def _find_steps(queues: Queues, command: Command) -> int:
    _, _, dedup_ids = command
    return len(dedup_ids)


_DEDUP_IDS: Final = Many(Bytes(1, limits.KEY_BYTES_MAX), high=limits.TRANSACTION_STEPS_MAX)
FIND_MESSAGES: Final = PART.scan(
    246, "find messages", _find_messages, SHARD, _DEDUP_IDS, permission=permissions.PRODUCE, steps=_find_steps
)
