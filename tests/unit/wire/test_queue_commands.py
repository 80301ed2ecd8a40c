"""The limits of queue commands, and their sizes in a log."""

from typing import Any

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.loading import LOAD_DEDUP_IDS, LOAD_MESSAGES, LOAD_QUEUE
from gimmal.store.queues.message import CAUSES
from gimmal.store.queues.reads import DEAD_LETTERS
from gimmal.types import Command
from gimmal.wire import commands, limits
from tests.unit.wire.queue_examples import BY_CODE, CLIENT, FAILURES, LOADED, MAX, WHO, G, Q


def is_well_formed(command: Any) -> bool:
    return commands.COMMANDS[command[0]].accepts(command)


def with_changed(code: int, place: int, value: Any) -> Command:
    command = BY_CODE[code]
    return (*command[:place], value, *command[place + 1 :])


@pytest.mark.parametrize("code", BY_CODE)
def test_names_have_a_maximum_length(code: int) -> None:
    assert is_well_formed(with_changed(code, 1, b"{%b/0}" % (b"q" * limits.QUEUE_NAME_BYTES_MAX)))
    assert not is_well_formed(with_changed(code, 1, b"q" * (limits.SHARD_KEY_BYTES_MAX + 1)))
    if G in BY_CODE[code]:
        assert is_well_formed(with_changed(code, 2, b"g" * limits.QUEUE_NAME_BYTES_MAX))
        assert not is_well_formed(with_changed(code, 2, b"g" * (limits.QUEUE_NAME_BYTES_MAX + 1)))


@pytest.mark.parametrize(
    "code",
    [
        queue_commands.ACK,
        queue_commands.NACK,
        queue_commands.RELEASE,
        queue_commands.EXTEND,
        queue_commands.LEASE_EXPIRED,
    ],
)
def test_the_number_of_deliveries_in_a_command_is_limited(code: int) -> None:
    place = 3 if code == queue_commands.LEASE_EXPIRED else 4
    assert is_well_formed(with_changed(code, place, ((MAX, MAX),) * limits.DELIVERIES_MAX))
    for deliveries in (
        ((5, 7),) * (limits.DELIVERIES_MAX + 1),
        ((5, 0),),
        ((0, 7),),
        ((5, MAX + 1),),
        ((True, 7),),
        ((5, None),),
        ((5,),),
        ((5, 7, 7),),
        (5, 7),
        (b"\x05\x07",),
        [(5, 7)],
    ):
        assert not is_well_formed(with_changed(code, place, deliveries)), deliveries


@pytest.mark.parametrize(
    ("code", "place"),
    [(DEAD_LETTERS, 4), (queue_commands.REDRIVE, 3), (queue_commands.PURGE_DEAD_LETTERS, 3)],
)
def test_a_limit_is_between_one_and_the_maximum_of_a_command(code: int, place: int) -> None:
    assert is_well_formed(with_changed(code, place, limits.DELIVERIES_MAX))
    assert not is_well_formed(with_changed(code, place, 0))
    assert not is_well_formed(with_changed(code, place, limits.DELIVERIES_MAX + 1))


@pytest.mark.parametrize("code", [queue_commands.CONSUME, queue_commands.GRANT])
def test_the_arguments_of_a_consume_are_limited(code: int) -> None:
    assert is_well_formed(with_changed(code, 3, (CLIENT, b"")))
    assert is_well_formed(with_changed(code, 3, (CLIENT, b"n" * limits.QUEUE_NAME_BYTES_MAX)))
    for who in (
        (b"short", b""),
        (CLIENT + b"x", b""),
        (CLIENT, "Ada"),
        (CLIENT, bytes(257)),
        (CLIENT,),
        CLIENT,
        [*WHO],
    ):
        assert not is_well_formed(with_changed(code, 3, who)), who
    for request in (0, MAX + 1, "1"):
        assert not is_well_formed(with_changed(code, 4, request))
    *_, wanted = BY_CODE[code]
    most: tuple[int, ...] = (limits.CONSUME_MAX, limits.LEASE_MS_MAX)
    if code == queue_commands.CONSUME:
        most = (limits.CONSUME_MAX, limits.WAIT_MS_MAX, limits.LEASE_MS_MAX, limits.CONSUME_MAX)
    assert is_well_formed(with_changed(code, 5, most))
    for place, least in enumerate((int(code == queue_commands.GRANT), *(0 for _ in most[1:]))):
        for bad in (least - 1, most[place] + 1, None, True, 1.0):
            assert not is_well_formed(with_changed(code, 5, (*wanted[:place], bad, *wanted[place + 1 :])))
    assert not is_well_formed(with_changed(code, 5, bytes(wanted[:1] + (0,) * (len(wanted) - 1)))), "numbers, not bytes"


def test_queue_settings_are_limited() -> None:
    bounds = (
        (0, limits.RETRIES_MAX),
        (1, limits.LEASE_MS_MAX),
        (0, limits.BACKOFF_MS_MAX),
        (0, limits.BACKOFF_MS_MAX),
        (1, limits.SHARDS_MAX),
        (0, MAX),
        (0, limits.TTL_MS_MAX),
        (0, limits.RETRIES_MAX),
        (1, MAX),
    )
    assert is_well_formed((queue_commands.DECLARE, Q, (None,) * 9))
    for place, (least, most) in enumerate(bounds):
        for value, is_good in ((least, True), (most, True), (least - 1, False), (most + 1, False), (True, False)):
            settings = (*(None,) * place, value, *(None,) * (8 - place))
            assert is_well_formed((queue_commands.DECLARE, Q, settings)) is is_good, (place, value)
    assert not is_well_formed((queue_commands.DECLARE, Q, (None,) * 5))
    assert not is_well_formed((queue_commands.DECLARE, Q, [None] * 9))


def test_produced_messages_are_limited() -> None:
    longest = b"k" * limits.KEY_BYTES_MAX
    longest_ms = limits.TTL_MS_MAX
    assert is_well_formed(with_changed(queue_commands.PRODUCE, 2, (longest_ms, longest_ms, limits.PRIORITY_MAX)))
    for options in ((longest_ms + 1, 0, 0), (0, longest_ms + 1, 0), (0, 0, 10), (0, 0), [0, 0, 0], 0):
        assert not is_well_formed(with_changed(queue_commands.PRODUCE, 2, options)), options
    assert is_well_formed(with_changed(queue_commands.PRODUCE, 3, ((b"p", longest, longest),) * limits.PRODUCE_MAX))
    for messages in (
        ((b"p", b"", b""),) * (limits.PRODUCE_MAX + 1),
        ((b"", b"", b""),),
        ((bytes(limits.VALUE_BYTES_MAX + 1), b"", b""),),
        ((bytes(limits.VALUE_BYTES_MAX), b"", b""),) * 2,
        ((bytes(limits.SET_MANY_BYTES_MAX // 1_000), longest, longest),) * 1_000,
        ((b"p", longest + b"k", b""),),
        ((b"p", b"", longest + b"k"),),
        (("p", b"", b""),),
        ((b"p", None, b""),),
        ((b"p", b"", 5),),
        ((b"p", b""),),
        (b"abc",),
        [(b"p", b"", b"")],
    ):
        assert not is_well_formed(with_changed(queue_commands.PRODUCE, 3, messages))


def changed_message(place: int, value: Any) -> Command:
    """Return a LOAD_MESSAGES whose second message has another field."""
    _, message = LOADED
    return with_changed(LOAD_MESSAGES, 3, ((*message[:place], value, *message[place + 1 :]),))


def test_loaded_messages_are_limited() -> None:
    """Every replica applies them, and other replicas must accept the snapshots of the state that they give."""
    assert is_well_formed(with_changed(LOAD_MESSAGES, 3, LOADED[:1] * limits.LOAD_MAX))
    assert not is_well_formed(with_changed(LOAD_MESSAGES, 3, LOADED[:1] * (limits.LOAD_MAX + 1)))
    assert not is_well_formed(with_changed(LOAD_MESSAGES, 2, (G, G)))
    fields: tuple[tuple[int, Any], ...] = (
        *((0, number) for number in (0, MAX + 1, True)),
        *((1, payload) for payload in (b"", bytes(limits.VALUE_BYTES_MAX + 1), "p")),
        *((2, key) for key in (bytes(limits.KEY_BYTES_MAX + 1), None)),
        *((3, created_ms) for created_ms in (-1, MAX + 1, None)),
        *((4, options) for options in ((-1, 0, 0), (0, MAX + 1, 0), (0, 0, 10), (0, 0), None)),
    )
    for place, value in fields:
        assert not is_well_formed(changed_message(place, value)), (place, value)


def test_the_deliveries_of_loaded_messages_are_limited() -> None:
    good = 0, 700, (2, 2, 1, 0, False, False), FAILURES
    assert is_well_formed(changed_message(5, (good,)))
    assert is_well_formed(changed_message(5, ((0, 0, (2, 1, 1, 0, False, True), FAILURES * limits.FAILURES_MAX),)))
    consumer, cause, text, at_ms = FAILURES[0]
    bad_failures = (
        (consumer, len(CAUSES), text, at_ms),
        (consumer, -1, text, at_ms),
        (bytes(limits.QUEUE_NAME_BYTES_MAX + 1), cause, text, at_ms),
        (consumer, cause, bytes(limits.REASON_BYTES_MAX + 1), at_ms),
        (consumer, cause, text, None),
    )
    bad_places: tuple[Any, ...] = (
        (good, good),
        ((1, *good[1:]),),
        ((-1, *good[1:]),),
        ((0, -1, *good[2:]),),
        ((0, 0, (), FAILURES),),
        ((0, 0, (1, 2, 0, 0, False, False), ()),),
        ((0, 0, (2, 2, 2, 1, False, False), ()),),
        ((0, 0, (2, 2, 0, 0, 0, False), ()),),
        ((0, 0, (2, 2, 1, 0, False, True), ()),),
        ((0, 0, (2, 2, 1, 0, False, False), FAILURES * (limits.FAILURES_MAX + 1)),),
        *(((0, 0, (2, 2, 1, 0, False, False), (failure,)),) for failure in bad_failures),
    )
    for places in bad_places:
        assert not is_well_formed(changed_message(5, places)), places


def test_loaded_queues_and_dedup_ids_are_limited() -> None:
    counts = 0, 0, 0
    most = tuple((b"%d" % number, True, counts) for number in range(limits.GROUPS_MAX))
    assert is_well_formed(with_changed(LOAD_QUEUE, 4, most))
    for groups in (
        (*most, (G, True, counts)),
        ((G, True, counts),) * 2,
        ((b"", True, counts),),
        ((G, 1, counts),),
        ((G, True, (0, 0)),),
        ((G, True, (0, 0, -1)),),
    ):
        assert not is_well_formed(with_changed(LOAD_QUEUE, 4, groups)), groups[:2]
    assert not is_well_formed(with_changed(LOAD_QUEUE, 2, (None,) * 9))
    row = b"id", 6, 1_000
    assert is_well_formed(with_changed(LOAD_DEDUP_IDS, 2, row * limits.LOAD_MAX))
    for rows in (row * (limits.LOAD_MAX + 1), row[:2], (b"", 6, 1), (b"id", 0, 1), (b"id", 6, -1)):
        assert not is_well_formed(with_changed(LOAD_DEDUP_IDS, 2, rows)), rows[:3]


def test_the_arguments_of_a_nack_are_limited() -> None:
    for how in ((True, 0), (False, None), (True, limits.TTL_MS_MAX)):
        assert is_well_formed(with_changed(queue_commands.NACK, 5, how))
    over = limits.TTL_MS_MAX + 1
    bad: tuple[Any, ...] = ((1, None), (None, None), (True, -1), (True, over), (True, True), (True,), b"\x01\x00")
    for how in bad:
        assert not is_well_formed(with_changed(queue_commands.NACK, 5, how)), how
    assert is_well_formed(with_changed(queue_commands.NACK, 6, bytes(limits.REASON_BYTES_MAX)))
    assert not is_well_formed(with_changed(queue_commands.NACK, 6, bytes(limits.REASON_BYTES_MAX + 1)))


def test_a_lease_extension_must_be_positive() -> None:
    assert is_well_formed(with_changed(queue_commands.EXTEND, 5, limits.LEASE_MS_MAX))
    assert not is_well_formed(with_changed(queue_commands.EXTEND, 5, limits.LEASE_MS_MAX + 1))
    assert not is_well_formed(with_changed(queue_commands.EXTEND, 5, 0))


def test_the_payloads_of_a_command_count_in_the_size_of_the_log() -> None:
    plain = commands.size_of(BY_CODE[queue_commands.CREATE_GROUP])
    large = queue_commands.PRODUCE, Q, (0, 0, 0), ((bytes(1_000), b"k", b"id"),)
    assert commands.size_of(large) == plain + 1_003 + queue_commands.MESSAGE_BYTES
    assert commands.size_of(BY_CODE[queue_commands.PRODUCE]) - plain == 7 + 1 + 3 + 2 + 2 * queue_commands.MESSAGE_BYTES
    for code in (queue_commands.ACK, queue_commands.RELEASE, queue_commands.EXTEND, queue_commands.LEASE_EXPIRED):
        assert commands.size_of(BY_CODE[code]) == plain + queue_commands.MESSAGE_BYTES
    assert commands.size_of(BY_CODE[queue_commands.NACK]) == plain + queue_commands.MESSAGE_BYTES + len(b"no")
