"""The handlers of queue commands: `write(queues, seq, now_ms, command)` and `read(queues, now_ms, command)`.

A result is a plain value, or a `Refused`, which leaves the state unchanged. Arguments and results are listed in
`gimmal.wire.queue_commands`.
"""

from collections.abc import Callable
from typing import Any, Final

from gimmal.store.keys import Refused
from gimmal.store.queues import loading
from gimmal.store.queues.group import GrantRequest, Group
from gimmal.store.queues.message import CONSUMER_LOST, LEASE_EXPIRED, NACKED, REJECTED, Failure, Terms
from gimmal.store.queues.shard import Queues, Settings, Shard
from gimmal.types import Command
from gimmal.wire import limits, queue_commands
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_commands import Outcome

_DONE: Final = int(Outcome.DONE)
_STALE: Final = int(Outcome.STALE)
_NO_QUEUE: Final = Refused(Refusal.NO_QUEUE, "the queue does not exist: declare it first")
_NO_GROUP: Final = Refused(Refusal.NO_GROUP, "the consumer group does not exist: create it first")
_PLAIN: Final = Terms()
_FULL: Final = "the queue has reached max_length"
_LEASE_EXPIRED: Final = b"the lease expired"
_CONSUMER_LOST: Final = b"the consumer was lost: its client has ended or is not reachable"


def _group_of(queues: Queues, command: Command) -> tuple[Shard, Group] | Refused:
    shard = queues.shards.get(command[1])
    if shard is None:
        return _NO_QUEUE
    group = shard.groups.get(command[2])
    return _NO_GROUP if group is None else (shard, group)


# -- writes -------------------------------------------------------------------------------------------------------


def _declare(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    """Create a shard, or compare its settings. With a version they are those of shard 0, and replace older ones."""
    _, key, given = command
    shard, version = queues.shards.get(key), given[-1]
    if shard is None:
        settings = Settings().updated(given, seq)
        problem = settings.problem()
        if problem:
            return Refused(Refusal.INVALID, problem)
        shard = queues.create(key, settings, seq)
    elif version is None:
        mismatch = shard.settings.mismatch(given)
        if mismatch:
            return Refused(Refusal.SETTINGS_MISMATCH, mismatch)
    elif version > shard.settings.version:
        shard.settings = shard.settings.updated(given, seq)
    return tuple(shard.settings)


def _update(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    _, key, given = command
    shard = queues.shards.get(key)
    if shard is None:
        return _NO_QUEUE
    settings = shard.settings.updated(given, seq)
    if settings.shards != shard.settings.shards:
        text = f"shards is {shard.settings.shards} and cannot be changed: delete the queue and create it again"
        return Refused(Refusal.INVALID, text)
    problem = settings.problem()
    if problem:
        return Refused(Refusal.INVALID, problem)
    if settings[:-1] != shard.settings[:-1]:
        shard.settings = settings
    return tuple(shard.settings)


def _delete_queue(queues: Queues, seq: int, now_ms: int, command: Command) -> bool:
    return queues.delete(command[1])


def _delete_idle(queues: Queues, seq: int, now_ms: int, command: Command) -> bool:
    _, key, last = command
    shard = queues.shards.get(key)
    return shard is not None and shard.last == last and queues.delete(key)


def _produce(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    _, key, given, messages = command
    shard = queues.shards.get(key)
    if shard is None:
        return _NO_QUEUE
    shard.forget_old(now_ms)
    if shard.is_full_for(messages, now_ms):
        count, group = shard.longest()
        text = f"group {group.decode(errors='backslashreplace')!r} has {count} unsettled messages in this shard"
        return Refused(Refusal.QUEUE_FULL, f"{_FULL}: {text}, which takes {shard.settings.shard_length_max}")
    terms = _terms_at(now_ms, *given) if any(given) else _PLAIN
    return shard.produce(messages, terms, now_ms)


def _terms_at(now_ms: int, delay_ms: int, expires_ms: int, priority: int) -> Terms:
    return Terms(now_ms + delay_ms if delay_ms else 0, now_ms + expires_ms if expires_ms else 0, priority)


def _cancel_message(queues: Queues, seq: int, now_ms: int, command: Command) -> bool | Refused:
    shard = queues.shards.get(command[1])
    return _NO_QUEUE if shard is None else shard.cancel(command[2], now_ms)


def _messages_expired(queues: Queues, seq: int, now_ms: int, command: Command) -> int:
    found = _group_of(queues, command)
    return 0 if isinstance(found, Refused) else found[0].expire(found[1], now_ms)


def _grant(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[tuple[int, int], ...]:
    found = _group_of(queues, command)
    if isinstance(found, Refused):
        return ()
    shard, group = found
    group.is_claimed = True
    if group.expiring:
        shard.expire(group, now_ms)
        next_ms = group.expiring.next_ms
        if next_ms is not None and next_ms <= now_ms:
            return ()  # the leader tries again: no expired message is delivered
    _, _, _, (client, consumer), request, (count, lease_ms) = command
    numbers = group.grant(GrantRequest(client, consumer, request, count, lease_ms), seq, now_ms)
    held = group.held
    return tuple([(number, held[number].token) for number in numbers])


def _ack(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    found = _group_of(queues, command)
    if isinstance(found, Refused):
        return found
    shard, group = found
    outcomes: list[int] = []
    settled: list[int] = []
    _, _, _, client, deliveries = command
    for number, token in deliveries:
        if number <= shard.base:  # of a deleted queue with the same name
            outcomes.append(_STALE)
            continue
        counts, is_settled = group.ack(number, token, client, now_ms)
        if is_settled:
            settled.append(number)
        outcomes.append(_DONE if counts else _STALE)
    shard.settled(settled)
    return tuple(outcomes)


def _for_each_held(
    queues: Queues, command: Command, settle: Callable[[Shard, Group, int], None]
) -> tuple[int, ...] | Refused:
    found = _group_of(queues, command)
    if isinstance(found, Refused):
        return found
    shard, group = found
    outcomes = []
    for number, token in command[4]:
        is_held = group.holds(number, token, command[3])
        if is_held:
            settle(shard, group, number)
        outcomes.append(_DONE if is_held else _STALE)
    return tuple(outcomes)


def _nack(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    (requeue, delay_ms), reason = command[5:]

    def settle(shard: Shard, group: Group, number: int) -> None:
        cause = NACKED if requeue else REJECTED
        shard.fail(group, number, Failure(group.held[number].consumer, cause, reason, now_ms), delay_ms)

    return _for_each_held(queues, command, settle)


def _release(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    return _for_each_held(queues, command, lambda shard, group, number: group.release(number))


def _extend(queues: Queues, seq: int, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    lease_ms = command[5]

    def settle(shard: Shard, group: Group, number: int) -> None:
        delivery = group.held[number]
        delivery.lease, delivery.lease_ms = seq, lease_ms

    return _for_each_held(queues, command, settle)


def _lease_expired(queues: Queues, seq: int, now_ms: int, command: Command) -> int:
    found = _group_of(queues, command)
    if isinstance(found, Refused):
        return 0
    shard, group = found
    ended = 0
    for number, lease in command[3]:
        delivery = group.held.get(number)
        if delivery is not None and delivery.lease == lease:
            shard.fail(group, number, Failure(delivery.consumer, LEASE_EXPIRED, _LEASE_EXPIRED, now_ms), None)
            ended += 1
    return ended


def _cancel_grant(queues: Queues, seq: int, now_ms: int, command: Command) -> int:
    found = _group_of(queues, command)
    if isinstance(found, Refused):
        return 0
    _, group = found
    numbers = tuple(group.got(command[3], command[4]))
    for number in numbers:
        group.cancel_grant(number)
    return len(numbers)


def _consumer_lost(queues: Queues, seq: int, now_ms: int, command: Command) -> int:
    _, key, client, is_counted = command
    shard = queues.shards.get(key)
    ended = 0
    for group in shard.groups.values() if shard is not None else ():
        for number in group.held_by(client, limits.DELIVERIES_MAX - ended):
            ended += 1
            if is_counted:
                assert shard is not None
                failure = Failure(group.held[number].consumer, CONSUMER_LOST, _CONSUMER_LOST, now_ms)
                shard.fail(group, number, failure, None)
            else:
                group.release(number)
    return ended


def _redrive(queues: Queues, seq: int, now_ms: int, command: Command) -> int | Refused:
    found = _group_of(queues, command)
    return found if isinstance(found, Refused) else len(found[1].redrive(command[3]))


def _purge_dead_letters(queues: Queues, seq: int, now_ms: int, command: Command) -> int | Refused:
    found = _group_of(queues, command)
    return found if isinstance(found, Refused) else found[0].purge_dead_letters(found[1], command[3])


def _purge(queues: Queues, seq: int, now_ms: int, command: Command) -> int | Refused:
    found = _group_of(queues, command)
    return found if isinstance(found, Refused) else found[0].purge(command[2], queues.deleted)


def _create_group(queues: Queues, seq: int, now_ms: int, command: Command) -> bool | Refused:
    shard = queues.shards.get(command[1])
    if shard is None:
        return _NO_QUEUE
    group = shard.groups.get(command[2])
    if group is not None:
        group.is_claimed = True
        return False
    if len(shard.groups) >= limits.GROUPS_MAX:
        return Refused(
            Refusal.INVALID, f"the queue has {limits.GROUPS_MAX} consumer groups, which is the limit: delete one first"
        )
    shard.add_group(command[2])
    return True


def _delete_group(queues: Queues, seq: int, now_ms: int, command: Command) -> bool | Refused:
    shard = queues.shards.get(command[1])
    return _NO_QUEUE if shard is None else shard.delete_group(command[2], queues.deleted)


WRITES: Final[dict[int, Callable[[Queues, int, int, Command], Any]]] = {
    queue_commands.DECLARE: _declare,
    queue_commands.PRODUCE: _produce,
    queue_commands.CANCEL_MESSAGE: _cancel_message,
    queue_commands.ACK: _ack,
    queue_commands.NACK: _nack,
    queue_commands.RELEASE: _release,
    queue_commands.EXTEND: _extend,
    queue_commands.REDRIVE: _redrive,
    queue_commands.PURGE_DEAD_LETTERS: _purge_dead_letters,
    queue_commands.PURGE: _purge,
    queue_commands.CREATE_GROUP: _create_group,
    queue_commands.DELETE_GROUP: _delete_group,
    queue_commands.UPDATE: _update,
    queue_commands.DELETE_QUEUE: _delete_queue,
    queue_commands.DELETE_IDLE: _delete_idle,
    queue_commands.GRANT: _grant,
    queue_commands.CANCEL_GRANT: _cancel_grant,
    queue_commands.LEASE_EXPIRED: _lease_expired,
    queue_commands.CONSUMER_LOST: _consumer_lost,
    queue_commands.MESSAGES_EXPIRED: _messages_expired,
    **loading.WRITES,
}

# -- reads --------------------------------------------------------------------------------------------------------


def _stats(queues: Queues, now_ms: int, command: Command) -> tuple[int, ...] | Refused:
    found = _group_of(queues, command)
    return found if isinstance(found, Refused) else found[1].counts(now_ms)


def _dead_letters(queues: Queues, now_ms: int, command: Command) -> tuple[Any, ...] | Refused:
    """Return (number, payload, created_ms, attempts, retries, failures) of dead letters, the oldest first.

    The page starts after the dead letter named in the command, or with the first if that is none any more.
    """
    found = _group_of(queues, command)
    if isinstance(found, Refused):
        return found
    shard, group = found
    letters: list[Any] = []
    size_bytes = 0
    _, _, _, after, limit = command
    dead = iter(group.dead.items())
    if after in group.dead:
        next(number for number, _ in dead if number == after)
    for number, delivery in dead:
        if len(letters) >= limit or size_bytes >= limits.GRANT_BYTES_MAX:
            break
        message = shard.messages[number]
        failures = tuple(
            (failure.consumer, failure.cause, failure.text, failure.at_ms) for failure in delivery.failures
        )
        letters.append((number, message.payload, message.created_ms, delivery.attempts, delivery.retries, failures))
        size_bytes += len(message.payload) + sum(len(failure[2]) for failure in failures)
    return tuple(letters)


def _describe(queues: Queues, now_ms: int, command: Command) -> tuple[tuple[int, ...], tuple[bytes, ...]] | Refused:
    shard = queues.shards.get(command[1])
    return _NO_QUEUE if shard is None else (tuple(shard.settings), tuple(shard.groups))


def _list(queues: Queues, now_ms: int, command: Command) -> tuple[bytes, tuple[Any, ...]]:
    """Return (`after` of the next page, rows) by shard. A row is (shard, settings, ((group, *counts), ...))."""
    rows: list[Any] = []
    groups = 0
    for key in sorted(key for key in queues.shards if key > command[1]):
        shard = queues.shards[key]
        groups += len(shard.groups)
        if rows and groups > limits.LISTED_GROUPS_MAX:
            return rows[-1][0], tuple(rows)
        counts = tuple((name, *group.counts(now_ms)) for name, group in shard.groups.items())
        rows.append((key, tuple(shard.settings), counts))
    return b"", tuple(rows)


def steps_of(queues: Queues, command: Command) -> int:
    """Estimate how many messages a read examines."""
    if command[0] == queue_commands.LIST_QUEUES:
        return 2 * len(queues.shards)
    found = _group_of(queues, command) if command[0] != queue_commands.DESCRIBE else _NO_GROUP
    if isinstance(found, Refused):
        return 0
    group = found[1]
    if command[0] == queue_commands.DEAD_LETTERS:
        return len(group.dead) if command[3] else command[4]
    return group.lanes.waiting


READS: Final[dict[int, Callable[[Queues, int, Command], Any]]] = {
    queue_commands.QUEUE_STATS: _stats,
    queue_commands.DEAD_LETTERS: _dead_letters,
    queue_commands.DESCRIBE: _describe,
    queue_commands.LIST_QUEUES: _list,
}
