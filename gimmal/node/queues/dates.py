"""Converts between the dates that clients send and get, and the times that queues store.

A queue stores the times of its log, because retention and expiry are durations. The leader converts them, and not the
client, whose cluster table may be older than the last correction of the date (`gimmal.timing.calendar`).
"""

from collections.abc import Callable
from typing import Any, Final

from gimmal.node.leader.component import Component, Write
from gimmal.node.leader.leadership import Leadership
from gimmal.store.queues import Queues, Shard
from gimmal.store.queues.message import Message
from gimmal.store.queues.peek import PEEK
from gimmal.store.queues.reads import DEAD_LETTERS
from gimmal.store.queues.replay import CREATE_GROUP_SINCE, READ_RETAINED
from gimmal.store.queues.schedules import LIST_SCHEDULES
from gimmal.store.results import Refused
from gimmal.timing.calendar import Calendar
from gimmal.types import Command


class Since(Component):
    """Replaces the date at which a new consumer group begins by a time of the log."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.prepares = [CREATE_GROUP_SINCE]

    def prepare(self, write: Write) -> bool:
        code, key, group, since_ms = write.command
        write.command = code, key, group, self.leadership.calendar.time_of(since_ms)
        return True


def date_of(message: Message, calendar: Calendar) -> int:
    """Return the `created_at` of a message, in Unix milliseconds."""
    return message.scheduled_ms or (calendar.date_of(message.created_ms) if calendar.changes else message.created_ms)


def _retained(shard: Shard, calendar: Calendar, row: Any) -> Any:
    number, _, payload = row
    return number, date_of(shard.messages[number], calendar), payload


def _dead_letter(shard: Shard, calendar: Calendar, row: Any) -> Any:
    number, payload, _, attempts, retries, failures = row
    dated = tuple([(consumer, cause, text, calendar.date_of(at_ms)) for consumer, cause, text, at_ms in failures])
    return number, payload, date_of(shard.messages[number], calendar), attempts, retries, dated


def _peeked(shard: Shard, calendar: Calendar, row: Any) -> Any:
    number, payload, _, due_ms, *others = row
    return number, payload, date_of(shard.messages[number], calendar), due_ms and calendar.date_of(due_ms), *others


def _schedule(shard: Shard, calendar: Calendar, row: Any) -> Any:
    name, rule, last_ms, next_ms = row
    return name, rule, calendar.date_of(last_ms), next_ms


_DATED_ROWS: Final[dict[int, Callable[[Shard, Calendar, Any], Any]]] = {
    READ_RETAINED: _retained,
    DEAD_LETTERS: _dead_letter,
    PEEK: _peeked,
    LIST_SCHEDULES: _schedule,
}
"""The reads whose results have times, and how to convert one of their rows."""


def with_dates(queues: Queues, calendar: Calendar, command: Command, result: Any) -> Any:
    """Return the result of any read with dates in place of its times."""
    convert = _DATED_ROWS.get(command[0])
    if convert is None or type(result) is Refused:
        return result
    return tuple([convert(queues.shards[command[1]], calendar, row) for row in result])
