"""The command that lists the unsettled messages of a consumer group, and changes nothing.

Its work depends on the number of messages that it returns, and not on the length of the queue. A message has the state
in which `Shard.counts` counts it.
"""

from itertools import islice
from typing import Any, Final

from gimmal.store.keys import Refused
from gimmal.store.queues.commands import GROUP, PART, SHARD, group_of
from gimmal.store.queues.group import Group
from gimmal.store.queues.shard import Queues, Shard
from gimmal.types import Command
from gimmal.wire import limits, permissions
from gimmal.wire.schema import Int, Maybe

PENDING: Final = 0
DELAYED: Final = 1
IN_FLIGHT: Final = 2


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
    _, _, _, only_state, skip, limit = command
    found = group_of(queues, command)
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
    return int(command[5])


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
