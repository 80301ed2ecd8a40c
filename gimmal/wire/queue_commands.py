"""The commands of a queue shard: codes, arguments and results, and the checks of what clients send.

The comment of each code gives its arguments and its result. The first argument is always the key of the shard, which
determines its partition. Names are bytes, times integer milliseconds.

- A message has a number within its shard. To PRODUCE, it is `(payload, group key, dedup id)`; the last two may be
  empty.
- A delivery is `(number, token)`. The token is the sequence number of the GRANT, so later deliveries have higher ones.
- `client` is 16 random bytes that identify a client. Only with them a delivery can be settled, or a consume cancelled.
  They are a secret: no log line, error or reply contains them.
- `identity` is `(client, consumer)`: the same 16 bytes, and the name of the consumer.
- `request` is a number that the client gives to each CONSUME. A retry has the same number and gets the same messages.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

from gimmal.types import Command
from gimmal.wire import limits

QUEUE_STATS: Final = 6  # shard, group -> counts (`Group.counts` in `gimmal.store.queues.group`)
DEAD_LETTERS: Final = 7  # shard, group, after, limit -> dead letters after number `after` (`queues.handlers`)
DESCRIBE: Final = 8  # shard -> settings, names of the consumer groups
CONSUME: Final = 9  # shard, group, identity, request, (count, wait_ms, lease_ms) -> deliveries; none after `wait_ms`
CANCEL: Final = 10  # shard, group, client, request -> number of messages that the CONSUME had received
LIST_QUEUES: Final = 12  # after -> (next `after` | empty: end, rows) of the shards with higher keys (`queues.handlers`)
DECLARE: Final = 40  # shard, settings (`Settings` in `gimmal.store.queues.shard`; None: as stored) -> all settings
PRODUCE: Final = 41  # shard, (delay_ms, expires_ms, priority), messages -> numbers
ACK: Final = 42  # shard, group, client, deliveries -> an `Outcome` for each
NACK: Final = 43  # shard, group, client, deliveries, (requeue, delay_ms | None: backoff), reason -> as for ACK
RELEASE: Final = 44  # shard, group, client, deliveries -> an `Outcome` for each
EXTEND: Final = 45  # shard, group, client, deliveries, lease_ms -> an `Outcome` for each
REDRIVE: Final = 46  # shard, group, limit -> number of dead letters made ready
PURGE_DEAD_LETTERS: Final = 47  # shard, group, limit -> number of dead letters dropped
CREATE_GROUP: Final = 48  # shard, group -> bool: whether it is new
DELETE_GROUP: Final = 49  # shard, group -> bool: whether it existed
UPDATE: Final = 50  # shard, settings (None: keep) -> all settings; only for shard 0, DECLARE brings them to the others
DELETE_QUEUE: Final = 51  # shard -> bool: whether it existed
PURGE: Final = 52  # shard, group -> number of messages dropped: all but those in flight and dead letters
LOAD_QUEUE: Final = 53  # shard, settings, base, groups -> bool: whether it is new (`gimmal.store.queues.loading`)
LOAD_MESSAGES: Final = 54  # shard, names of groups, messages -> number of messages loaded
LOAD_DEDUP_IDS: Final = 55  # shard, (dedup id, message number, expiry time in Unix ms, ...) -> number of ids loaded
CANCEL_MESSAGE: Final = 56  # shard, message number -> bool: whether it was dropped; not if a consumer has it
# Only leaders create the following. The leader holds back a CONSUME until messages are ready, and then logs a GRANT. A
# lease is (message number, sequence number of the GRANT or EXTEND that started it).
GRANT: Final = 68  # shard, group, identity, request, (count, lease_ms) -> deliveries
CANCEL_GRANT: Final = 69  # shard, group, client, request -> number of messages made ready again
LEASE_EXPIRED: Final = 70  # shard, group, leases -> number of expired leases
CONSUMER_LOST: Final = 71  # shard, client, is_counted -> number of ended deliveries, at most `DELIVERIES_MAX`
DELETE_IDLE: Final = 72  # shard, its last message number -> bool: whether it was deleted; not if it has newer messages
MESSAGES_EXPIRED: Final = 76  # shard, group -> number of messages dropped, at most `DELIVERIES_MAX`

FOR_READING: Final = frozenset([QUEUE_STATS, DEAD_LETTERS, DESCRIBE, LIST_QUEUES])
FOR_CONSUMERS: Final = frozenset([CONSUME, CANCEL])
SETTLING: Final = frozenset([ACK, NACK, RELEASE, EXTEND])
OWN: Final = frozenset([GRANT, CANCEL_GRANT, LEASE_EXPIRED, CONSUMER_LOST, DELETE_IDLE, MESSAGES_EXPIRED])
LOADING: Final = frozenset([LOAD_QUEUE, LOAD_MESSAGES, LOAD_DEDUP_IDS])
DELETING: Final = frozenset([DELETE_GROUP, DELETE_QUEUE, DELETE_IDLE])
LIFECYCLE: Final = DELETING | {DECLARE, UPDATE, CREATE_GROUP}
CODES: Final = (
    FOR_READING
    | FOR_CONSUMERS
    | SETTLING
    | OWN
    | LIFECYCLE
    | LOADING
    | {PRODUCE, CANCEL_MESSAGE, REDRIVE, PURGE, PURGE_DEAD_LETTERS}
)

CLIENT_BYTES: Final = 16
CAUSES: Final = 4
"""Number of causes of a failure (`gimmal.store.queues.message`)."""


class Outcome(IntEnum):
    """The result of settling one delivery."""

    DONE = 0
    STALE = 1  # the client does not hold this delivery: the message was redelivered or is a dead letter


NAMES: Final = {
    QUEUE_STATS: "queue stats",
    DEAD_LETTERS: "dead letters",
    DESCRIBE: "describe queue",
    LIST_QUEUES: "list queues",
    CONSUME: "consume",
    CANCEL: "cancel consume",
    DECLARE: "declare",
    PRODUCE: "produce",
    ACK: "ack",
    NACK: "nack",
    RELEASE: "release",
    EXTEND: "extend",
    REDRIVE: "redrive",
    PURGE_DEAD_LETTERS: "purge dead letters",
    CREATE_GROUP: "create group",
    DELETE_GROUP: "delete group",
    UPDATE: "update queue",
    DELETE_QUEUE: "delete queue",
    PURGE: "purge",
    LOAD_QUEUE: "load queue",
    LOAD_MESSAGES: "load messages",
    LOAD_DEDUP_IDS: "load dedup ids",
    CANCEL_MESSAGE: "cancel",
    GRANT: "grant (leader)",
    CANCEL_GRANT: "cancel grant (leader)",
    LEASE_EXPIRED: "lease expired (timer)",
    CONSUMER_LOST: "consumer lost (timer)",
    MESSAGES_EXPIRED: "messages expired (timer)",
    DELETE_IDLE: "delete idle queue (timer)",
}

MESSAGE_BYTES: Final = 240
"""Approximate size of a message in a log besides its payload, group key and dedup id. A delivery takes half."""


def queue_of(shard: bytes) -> bytes:
    """Return the name of the queue that a shard belongs to, by the key of the shard."""
    return shard[1:-1].rpartition(b"/")[0] if shard.endswith(b"}") else shard[:-1]


def shard_number(shard: bytes) -> bytes:
    """Return the digits of a shard's number, by its key. A queue with a hash tag has only shard 0."""
    return shard[:-1].rpartition(b"/")[2] if shard.endswith(b"}") else b"0"


def extra_bytes(command: Command) -> int:
    """Return the approximate size of a command's arguments in a log in bytes."""
    code = command[0]
    if code == PRODUCE:
        size_bytes = 0
        for payload, key, dedup in command[3]:
            size_bytes += len(payload) + len(key) + len(dedup) + MESSAGE_BYTES
        return size_bytes
    if code in SETTLING:
        return MESSAGE_BYTES // 2 * len(command[4]) + (len(command[6]) if code == NACK else 0)
    if code == LOAD_MESSAGES:
        return sum(len(row[1]) + len(row[2]) + MESSAGE_BYTES * (1 + len(row[5])) for row in command[3])
    if code == LOAD_DEDUP_IDS:
        return sum(map(len, command[2][::3])) + MESSAGE_BYTES // 2 * len(command[2])
    return MESSAGE_BYTES // 2 * len(command[3]) if code == LEASE_EXPIRED else 0


# -- checks -------------------------------------------------------------------------------------------------------


def _between(number: object, low: int, high: int) -> bool:
    return type(number) is int and low <= number <= high


def _name(name: object) -> bool:
    return type(name) is bytes and 0 < len(name) <= limits.QUEUE_NAME_BYTES_MAX


def _shard(key: object) -> bool:
    return type(key) is bytes and 0 < len(key) <= limits.SHARD_KEY_BYTES_MAX


def _of_a_shard(command: Command) -> bool:
    _, shard = command
    return _shard(shard)


def _list(command: Command) -> bool:
    _, after = command
    return type(after) is bytes and len(after) <= limits.SHARD_KEY_BYTES_MAX


def _of_a_group(command: Command) -> bool:
    _, shard, group = command
    return _shard(shard) and _name(group)


def _with_a_limit(command: Command) -> bool:
    _, shard, group, limit = command
    return _shard(shard) and _name(group) and _between(limit, 1, limits.DELIVERIES_MAX)


def _dead_letters(command: Command) -> bool:
    _, shard, group, after, limit = command
    return _between(after, 0, limits.INTEGER_MAX) and _with_a_limit((DEAD_LETTERS, shard, group, limit))


def _identity(identity: object) -> bool:
    if type(identity) is not tuple or len(identity) != 2:
        return False
    client, consumer = identity
    return _client(client) and type(consumer) is bytes and len(consumer) <= limits.QUEUE_NAME_BYTES_MAX


def _client(client: object) -> bool:
    return type(client) is bytes and len(client) == CLIENT_BYTES


def _consume(command: Command) -> bool:
    _, shard, group, identity, request, wanted = command
    count, wait_ms, lease_ms = wanted
    return (
        type(wanted) is tuple
        and _shard(shard)
        and _name(group)
        and _identity(identity)
        and _between(request, 1, limits.INTEGER_MAX)
        and _between(count, 1, limits.CONSUME_MAX)
        and _between(wait_ms, 0, limits.WAIT_MS_MAX)
        and _between(lease_ms, 0, limits.LEASE_MS_MAX)
    )


def _request(command: Command) -> bool:
    _, shard, group, client, request = command
    return _shard(shard) and _name(group) and _client(client) and _between(request, 1, limits.INTEGER_MAX)


def _settings(settings: object) -> bool:
    if type(settings) is not tuple or len(settings) != len(_SETTINGS_MAX):
        return False
    return all(
        value is None or _between(value, least, most)
        for value, (least, most) in zip(settings, _SETTINGS_MAX, strict=True)
    )


_SETTINGS_MAX: Final = (
    (0, limits.RETRIES_MAX),
    (1, limits.LEASE_MS_MAX),
    (0, limits.BACKOFF_MS_MAX),
    (0, limits.BACKOFF_MS_MAX),
    (1, limits.SHARDS_MAX),
    (0, limits.INTEGER_MAX),
    (0, limits.TTL_MS_MAX),
    (0, limits.RETRIES_MAX),
    (1, limits.INTEGER_MAX),
)


def _declare(command: Command) -> bool:
    _, shard, settings = command
    return _shard(shard) and _settings(settings)


def _messages(messages: object) -> bool:
    if type(messages) is not tuple or not 0 < len(messages) <= limits.PRODUCE_MAX:
        return False
    size_bytes, payload_max, key_max = 0, limits.VALUE_BYTES_MAX, limits.KEY_BYTES_MAX
    for message in messages:  # inlined: every replica checks every message
        if type(message) is not tuple:
            return False
        payload, group_key, dedup_id = message
        if not (
            type(payload) is type(group_key) is type(dedup_id) is bytes
            and 0 < len(payload) <= payload_max
            and len(group_key) <= key_max
            and len(dedup_id) <= key_max
        ):
            return False
        size_bytes += len(payload) + len(group_key) + len(dedup_id)
    return size_bytes <= limits.SET_MANY_BYTES_MAX  # a larger entry could not be replicated


def _produce(command: Command) -> bool:
    _, shard, terms, messages = command
    delay_ms, expires_ms, priority = terms
    return (
        type(terms) is tuple
        and _shard(shard)
        and _between(delay_ms, 0, limits.TTL_MS_MAX)
        and _between(expires_ms, 0, limits.TTL_MS_MAX)
        and _between(priority, 0, limits.PRIORITY_MAX)
        and _messages(messages)
    )


def _load_queue(command: Command) -> bool:
    _, shard, settings, base, groups = command
    return (
        _shard(shard)
        and _settings(settings)
        and None not in settings
        and _between(base, 0, limits.INTEGER_MAX)
        and type(groups) is tuple
        and len(groups) <= limits.GROUPS_MAX
        and all(
            _name(name) and type(is_claimed) is bool and all(_between(count, 0, limits.INTEGER_MAX) for count in counts)
            for name, is_claimed, counts in groups
        )
        and all(type(counts) is tuple and len(counts) == 3 for _, _, counts in groups)
        and len({name for name, _, _ in groups}) == len(groups)
    )


def _load_messages(command: Command) -> bool:
    _, shard, names, messages = command
    return (
        _shard(shard)
        and type(names) is type(messages) is tuple
        and len(names) <= limits.GROUPS_MAX
        and all(map(_name, names))
        and len(set(names)) == len(names)
        and 0 < len(messages) <= limits.LOAD_MAX
        and all(_loaded_message(message, len(names)) for message in messages)
        and sum(len(payload) for _, payload, *_ in messages) <= limits.SET_MANY_BYTES_MAX
    )


def _loaded_message(message: tuple[Any, ...], group_count: int) -> bool:
    number, payload, group_key, created_ms, (due_ms, expires_ms, priority), places = message
    groups = [group for group, _, _, _ in places]
    return (
        type(message) is type(places) is tuple
        and _between(number, 1, limits.INTEGER_MAX)
        and type(payload) is type(group_key) is bytes
        and 0 < len(payload) <= limits.VALUE_BYTES_MAX
        and len(group_key) <= limits.KEY_BYTES_MAX
        and all(_between(at_ms, 0, limits.INTEGER_MAX) for at_ms in (created_ms, due_ms, expires_ms))
        and _between(priority, 0, limits.PRIORITY_MAX)
        and all(_between(group, 0, group_count - 1) for group in groups)
        and len(set(groups)) == len(groups)
        and all(_between(due_ms, 0, limits.INTEGER_MAX) for _, due_ms, _, _ in places)
        and all(_past(counts, failures) for _, _, counts, failures in places)
    )


def _past(counts: tuple[Any, ...], failures: tuple[Any, ...]) -> bool:
    """Check the earlier deliveries of a message in one group."""
    if not counts:
        return counts == failures == ()
    grants, attempts, retries, lost, is_redriven, is_dead = counts
    return (
        all(_between(count, 0, limits.INTEGER_MAX) for count in (grants, attempts, retries, lost))
        and retries + lost <= attempts <= grants
        and type(is_redriven) is type(is_dead) is bool
        and type(failures) is tuple
        and is_dead <= len(failures) <= limits.FAILURES_MAX
        and all(
            type(consumer) is type(text) is bytes
            and len(consumer) <= limits.QUEUE_NAME_BYTES_MAX
            and _between(cause, 0, CAUSES - 1)
            and len(text) <= limits.REASON_BYTES_MAX
            and _between(at_ms, 0, limits.INTEGER_MAX)
            for consumer, cause, text, at_ms in failures
        )
    )


def _load_dedup_ids(command: Command) -> bool:
    _, shard, rows = command
    return (
        _shard(shard)
        and type(rows) is tuple
        and 0 < len(rows) <= 3 * limits.LOAD_MAX
        and len(rows) % 3 == 0
        and all(type(dedup_id) is bytes and 0 < len(dedup_id) <= limits.KEY_BYTES_MAX for dedup_id in rows[::3])
        and all(_between(number, 1, limits.INTEGER_MAX) for number in rows[1::3])
        and all(_between(until_ms, 0, limits.INTEGER_MAX) for until_ms in rows[2::3])
    )


def _cancel_message(command: Command) -> bool:
    _, shard, number = command
    return _shard(shard) and _between(number, 1, limits.INTEGER_MAX)


def _deliveries(deliveries: object) -> bool:
    if type(deliveries) is not tuple or not 0 < len(deliveries) <= limits.DELIVERIES_MAX:
        return False
    most = limits.INTEGER_MAX
    for delivery in deliveries:
        if type(delivery) is not tuple:
            return False
        number, token = delivery
        if not (type(number) is type(token) is int and 0 < number <= most and 0 < token <= most):
            return False
    return True


def _settle(command: Command) -> bool:
    _, shard, group, client, deliveries = command
    return _shard(shard) and _name(group) and _client(client) and _deliveries(deliveries)


def _lease_expired(command: Command) -> bool:
    _, shard, group, leases = command
    return _shard(shard) and _name(group) and _deliveries(leases)


def _extend(command: Command) -> bool:
    *settle, lease_ms = command
    return _settle(tuple(settle)) and _between(lease_ms, 1, limits.LEASE_MS_MAX)


def _nack(command: Command) -> bool:
    *settle, (requeue, delay_ms), reason = command
    return (
        _settle(tuple(settle))
        and type(requeue) is bool
        and (delay_ms is None or _between(delay_ms, 0, limits.TTL_MS_MAX))
        and type(reason) is bytes
        and len(reason) <= limits.REASON_BYTES_MAX
    )


def _grant(command: Command) -> bool:
    _, shard, group, identity, request, wanted = command
    count, lease_ms = wanted
    return (
        type(wanted) is tuple
        and _shard(shard)
        and _name(group)
        and _identity(identity)
        and _between(request, 1, limits.INTEGER_MAX)
        and _between(count, 1, limits.CONSUME_MAX)
        and _between(lease_ms, 0, limits.LEASE_MS_MAX)
    )


def _delete_idle(command: Command) -> bool:
    _, shard, last = command
    return _shard(shard) and _between(last, 1, limits.INTEGER_MAX)


def _consumer_lost(command: Command) -> bool:
    _, shard, client, is_counted = command
    return _shard(shard) and _client(client) and type(is_counted) is bool


IS_WELL_FORMED: Final[dict[int, Callable[[Command], bool]]] = {
    QUEUE_STATS: _of_a_group,
    DEAD_LETTERS: _dead_letters,
    DESCRIBE: _of_a_shard,
    CONSUME: _consume,
    CANCEL: _request,
    DECLARE: _declare,
    PRODUCE: _produce,
    LOAD_QUEUE: _load_queue,
    LOAD_MESSAGES: _load_messages,
    LOAD_DEDUP_IDS: _load_dedup_ids,
    CANCEL_MESSAGE: _cancel_message,
    ACK: _settle,
    NACK: _nack,
    RELEASE: _settle,
    EXTEND: _extend,
    REDRIVE: _with_a_limit,
    PURGE_DEAD_LETTERS: _with_a_limit,
    CREATE_GROUP: _of_a_group,
    DELETE_GROUP: _of_a_group,
    LIST_QUEUES: _list,
    UPDATE: _declare,
    DELETE_QUEUE: _of_a_shard,
    PURGE: _of_a_group,
}
"""For each code that a client may send: the check of its arguments. It may raise TypeError or ValueError."""

OWN_ARE_WELL_FORMED: Final[dict[int, Callable[[Command], bool]]] = {
    GRANT: _grant,
    CANCEL_GRANT: _request,
    LEASE_EXPIRED: _lease_expired,
    CONSUMER_LOST: _consumer_lost,
    MESSAGES_EXPIRED: _of_a_group,
    DELETE_IDLE: _delete_idle,
}
"""The same for each code that only leaders create."""
