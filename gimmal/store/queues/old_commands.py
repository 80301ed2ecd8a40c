"""The commands of queues that only the logs of earlier releases contain. No client may send them.

A node applies its stored entries again at each start, so each of these keeps the effect that it had in its release,
and is never removed: `docs/contributing/formats.md`.
"""

from typing import Final

from gimmal.store.queues import commands, loading, schedules
from gimmal.store.queues.commands import PART, SHARD
from gimmal.store.queues.schedules import Fired
from gimmal.store.queues.shard import DEFAULT_GROUP, DefaultRule, Queues
from gimmal.types import Command
from gimmal.wire.commands import COMMANDS
from gimmal.wire.queue_settings import GIVEN, STORED, VERSION
from gimmal.wire.schema import BOOL, NATURAL, POSITIVE, Extended

_SETTING_COUNT: Final = 14  # those before `log_only`
_GIVEN: Final = Extended(*GIVEN.shapes[:_SETTING_COUNT], required=VERSION + 1)
_STORED: Final = Extended(*STORED.shapes[:_SETTING_COUNT], required=VERSION + 1)
_GROUPS: Final = COMMANDS[loading.LOAD_QUEUE].shapes[3]
_NAMED: Final = SHARD, schedules.NAME, POSITIVE
_DEFINITION: Final = SHARD, schedules.NAME, schedules.RULE, schedules.TEMPLATE


def _apply_as(code: int, queues: Queues, seq: int, now_ms: int, command: Command) -> object:
    """Apply an entry with the handler of the command that has replaced it."""
    handler = COMMANDS[code].write
    assert handler is not None, "it is a write"
    return handler(queues, seq, now_ms, command)


def _declare_as_log(queues: Queues, seq: int, now_ms: int, command: Command) -> object:
    """Declare a shard. If it is new and has a retention, its default group begins like that of a log."""
    _, key, _ = command
    existed = key in queues.shards
    settings = commands.declare(queues, seq, now_ms, command)
    created = None if existed else queues.shards.get(key)
    if created is not None and created.retained is not None:
        if created.has_old_rule:
            created.default_rule = DefaultRule.IF_ALONE
        created.groups[DEFAULT_GROUP].cursor = created.base + 1
    return settings


def _update(queues: Queues, seq: int, now_ms: int, command: Command) -> object:
    return _apply_as(commands.UPDATE, queues, seq, now_ms, command)


def _load_queue(queues: Queues, seq: int, now_ms: int, command: Command) -> object:
    """Create a shard from a backup. It does not count as being in use."""
    is_default_fed = False
    result = _apply_as(loading.LOAD_QUEUE, queues, seq, now_ms, (*command, is_default_fed))
    if result is True:
        queues.shards[command[1]].used_until_ms = 0
    return result


def _load_schedule(queues: Queues, seq: int, now_ms: int, command: Command) -> object:
    fired_dates = ()
    return _apply_as(schedules.LOAD_SCHEDULE, queues, seq, now_ms, (*command, fired_dates))


def _fire_without_date(queues: Queues, seq: int, now_ms: int, command: Command) -> int:
    """Fire a schedule whose times in the log are its dates. It does not remember the dates that have fired."""
    _, key, name, version, next_ms, is_node_full = command
    shard = queues.shards.get(key)
    before = None if shard is None else shard.schedules.get(name)
    if shard is None or before is None or before.version != version:
        return int(Fired.STALE)
    due_ms = before.next_ms
    shard.put_schedule(name, before._replace(version=seq, last_ms=due_ms or before.last_ms, next_ms=next_ms))
    if not due_ms:
        return int(Fired.PLANNED)
    return int(Fired.NODE_FULL) if is_node_full else schedules.produce_scheduled(shard, before, now_ms, due_ms, 0)


PART.internal(40, "declare", _declare_as_log, SHARD, _GIVEN, may_free=False)
PART.internal(50, "update queue", _update, SHARD, _GIVEN)
PART.internal(53, "load queue", _load_queue, SHARD, _STORED, NATURAL, _GROUPS, may_free=False)
PART.internal(
    141, "load schedule", _load_schedule, *_DEFINITION, NATURAL, NATURAL, may_free=False, rule=schedules.is_definition
)
PART.internal(143, "fire schedule (timer)", _fire_without_date, *_NAMED, POSITIVE, BOOL, may_free=False)
