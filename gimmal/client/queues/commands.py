"""Builds the client's queue commands that have several arguments, so that no caller depends on their order.

The commands lack the key of their shard, which `QueueShards.part` adds. Their rows in `gimmal.store.queues` say what
the arguments mean. Those that settle deliveries are in `gimmal.client.queues.settle`.
"""

from typing import Final

from gimmal.store.queues.commands import (
    CANCEL,
    CONSUME,
    CREATE_GROUP,
    PRODUCE,
    PRODUCE_FOR_TENANTS,
    PURGE_DEAD_LETTERS,
    REDRIVE,
    UPDATE,
    UPDATE_ALL,
)
from gimmal.store.queues.declaring import CHOOSE, CHOOSE_ALL, DECLARE_SIBLING, RENEW, RENEW_ALL, DeclaringProcess
from gimmal.store.queues.default_group import DECLARE_GROUPS
from gimmal.store.queues.peek import LIST_MESSAGES, PEEK
from gimmal.store.queues.reads import DEAD_LETTERS
from gimmal.store.queues.replay import CREATE_GROUP_SINCE, READ_RETAINED
from gimmal.store.queues.schedules import SCHEDULE
from gimmal.timing.recurrence import Recurrence
from gimmal.types import Command
from gimmal.wire.queue_settings import LATER, Given, Settings

_WITH_TENANTS: Final = True


def choose_command(given: Given, *, will_produce: bool, chooser: DeclaringProcess) -> Command:
    return CHOOSE_ALL if len(given) > LATER else CHOOSE, given, will_produce, tuple(chooser)


def renew_command(given: Given, *, chooser: DeclaringProcess) -> Command:
    will_produce = False
    return RENEW_ALL if len(given) > LATER else RENEW, given, will_produce, tuple(chooser)


def update_command(given: Given) -> Command:
    return UPDATE_ALL if len(given) > LATER else UPDATE, given


def declare_sibling_command(settings: Settings, *, groups: tuple[bytes, ...]) -> Command:
    return DECLARE_SIBLING, settings.before_level_8(), groups


def declare_groups_command(groups: tuple[bytes, ...]) -> Command:
    may_change = True  # the node corrects this by the client's permissions
    return DECLARE_GROUPS, groups, may_change


def create_group_command(group: bytes, *, since_ms: int | None = None) -> Command:
    return (CREATE_GROUP, group) if since_ms is None else (CREATE_GROUP_SINCE, group, since_ms)


def messages_command(messages: tuple[tuple[bytes, ...], ...], *, options: tuple[int, int, int]) -> Command:
    """Return the command for messages, each of which may have its tenant as a fourth item."""
    if max(map(len, messages)) == 3:
        return PRODUCE, options, messages
    tenants = tuple([message[3] if len(message) > 3 else b"" for message in messages])
    return PRODUCE_FOR_TENANTS, (*options, tenants), tuple([message[:3] for message in messages])


def schedule_command(
    name: bytes, recurrence: Recurrence, *, payload: bytes, group_key: bytes, expires_ms: int, priority: int
) -> Command:
    return SCHEDULE, name, tuple(recurrence), (payload, group_key, expires_ms, priority)


def consume_command(
    group: bytes, *, client: bytes, consumer: bytes, request: int, count: int, wait_ms: int, lease_ms: int, credit: int
) -> Command:
    return CONSUME, group, (client, consumer), request, (count, wait_ms, lease_ms, credit), _WITH_TENANTS


def cancel_consume_command(group: bytes, *, client: bytes, request: int) -> Command:
    return CANCEL, group, client, request


def peek_command(group: bytes, *, state: int | None, skip: int, limit: int) -> Command:
    return PEEK, group, state, skip, limit, _WITH_TENANTS


def list_messages_command(group: bytes, *, state: int, limit: int) -> Command:
    return LIST_MESSAGES, group, state, limit


def read_retained_command(*, after: int, limit: int) -> Command:
    return READ_RETAINED, after, limit, _WITH_TENANTS


def dead_letters_command(group: bytes, *, after: int, limit: int) -> Command:
    return DEAD_LETTERS, group, after, limit, _WITH_TENANTS


def end_dead_letters_command(group: bytes, *, requeue: bool, limit: int) -> Command:
    return REDRIVE if requeue else PURGE_DEAD_LETTERS, group, limit
