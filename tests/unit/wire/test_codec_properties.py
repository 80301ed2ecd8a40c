"""Every message survives the wire; whatever arrives is decoded to a well-formed message or refused."""

from contextlib import suppress
from dataclasses import fields
from typing import Any

import pytest
from hypothesis import given, strategies as st
from hypothesis.strategies import SearchStrategy

from gimmal.errors import RemoteProtocolError
from gimmal.store import cache, key_scans, keys as kv
from gimmal.store.channels import PUBLISH
from gimmal.store.engine import READ_CHUNK
from gimmal.store.numbers import SKIP_NUMBERS
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.loading import LOAD_DEDUP_IDS, LOAD_MESSAGES, LOAD_QUEUE
from gimmal.store.queues.reads import DEAD_LETTERS, DESCRIBE, LIST_QUEUES, QUEUE_STATS
from gimmal.store.sessions import OPEN_SESSION
from gimmal.types import Command
from gimmal.wire import commands, limits
from gimmal.wire.codec import VERSION, decode, encode, frames, integer_of, pack_integer, pack_value, unpack_value
from gimmal.wire.messages import (
    FROM_CLIENTS,
    TO_CLIENTS,
    TO_SUBSCRIBERS,
    ErrorReply,
    FetchStatus,
    FetchTable,
    Message,
    Publication,
    Reply,
    Request,
    Status,
    TableRows,
    WorkerRequest,
)
from tests.unit.wire.broken_frames import check_cut_and_flipped, check_malformed_is_refused
from tests.unit.wire.queue_examples import LOADED

NATURALS = st.one_of(st.sampled_from([0, 1, 127, 128, 2**32, limits.INTEGER_MAX]), st.integers(0, limits.INTEGER_MAX))
KEYS = st.binary(min_size=1, max_size=40)
VALUES = st.binary(min_size=1, max_size=40)
TTLS = st.integers(0, limits.TTL_MS_MAX)
MANY_KEYS = st.lists(KEYS, min_size=1, max_size=5).map(tuple)
MANY_PAIRS = st.lists(st.tuples(KEYS, VALUES), min_size=1, max_size=5).map(
    lambda pairs: tuple(part for pair in pairs for part in pair)
)

SHAPES: dict[int, SearchStrategy[Command]] = {
    kv.GET: st.tuples(st.just(kv.GET), KEYS),
    kv.GET_MANY: st.tuples(st.just(kv.GET_MANY), MANY_KEYS),
    kv.EXISTS: st.tuples(st.just(kv.EXISTS), KEYS),
    kv.TTL: st.tuples(st.just(kv.TTL), KEYS),
    **{
        code: st.tuples(st.just(code), st.binary(max_size=20), NATURALS, NATURALS)
        for code in (key_scans.SCAN, key_scans.COUNT, kv.DELETE_PREFIX)
    },
    kv.SET: st.tuples(st.just(kv.SET), KEYS, VALUES, TTLS, st.integers(0, 15), st.one_of(st.none(), NATURALS)),
    kv.SET_MANY: st.tuples(st.just(kv.SET_MANY), MANY_PAIRS, TTLS),
    kv.DELETE: st.tuples(st.just(kv.DELETE), KEYS, st.none() | NATURALS),
    kv.DELETE_MANY: st.tuples(st.just(kv.DELETE_MANY), MANY_KEYS),
    kv.SET_TTL: st.tuples(st.just(kv.SET_TTL), KEYS, st.integers(1, limits.TTL_MS_MAX), st.none() | NATURALS),
    cache.SET_CACHE: st.tuples(st.just(cache.SET_CACHE), KEYS, VALUES, TTLS, st.integers(0, 15), st.none() | NATURALS),
    cache.SET_MANY_CACHE: st.tuples(st.just(cache.SET_MANY_CACHE), MANY_PAIRS, TTLS),
    cache.MARK_AS_CACHE: st.tuples(st.just(cache.MARK_AS_CACHE), KEYS),
    kv.PERSIST: st.tuples(st.just(kv.PERSIST), KEYS),
    OPEN_SESSION: st.tuples(st.just(OPEN_SESSION)),
    kv.INCR: st.tuples(
        st.just(kv.INCR),
        KEYS,
        st.integers(limits.INTEGER_MIN, limits.INTEGER_MAX),
        TTLS,
        st.sampled_from([0, kv.XX]),
    ),
    READ_CHUNK: st.tuples(
        st.just(READ_CHUNK), st.integers(1, limits.INTEGER_MAX), st.none() | st.tuples(NATURALS, NATURALS), NATURALS
    ),
    kv.LOAD: st.tuples(
        st.just(kv.LOAD),
        st.lists(st.tuples(KEYS, VALUES.map(bytes(8).__add__), NATURALS), min_size=1, max_size=4).map(
            lambda rows: tuple(part for row in rows for part in row)
        ),
    ),
    SKIP_NUMBERS: st.tuples(st.just(SKIP_NUMBERS), st.integers(0, limits.SKIPPED_NUMBER_MAX)),
    PUBLISH: st.tuples(st.just(PUBLISH), KEYS, st.lists(VALUES, min_size=1, max_size=4).map(tuple)),
}

POSITIVE = st.integers(1, limits.INTEGER_MAX)
BATCHES = st.integers(1, limits.DELIVERIES_MAX)
DELIVERIES = st.lists(st.tuples(POSITIVE, POSITIVE), min_size=1, max_size=4).map(tuple)
CLIENTS = st.binary(min_size=16, max_size=16)
SHAPES |= {
    QUEUE_STATS: st.tuples(st.just(QUEUE_STATS), KEYS, KEYS),
    DEAD_LETTERS: st.tuples(st.just(DEAD_LETTERS), KEYS, KEYS, st.integers(0, limits.INTEGER_MAX), BATCHES),
    DESCRIBE: st.tuples(st.just(DESCRIBE), KEYS),
    queue_commands.CONSUME: st.tuples(
        st.just(queue_commands.CONSUME),
        KEYS,
        KEYS,
        st.tuples(CLIENTS, st.binary(max_size=9)),
        POSITIVE,
        st.tuples(
            st.integers(1, limits.CONSUME_MAX),
            st.integers(0, limits.WAIT_MS_MAX),
            st.integers(0, 99_000),
            st.integers(0, limits.CONSUME_MAX),
        ),
    ),
    queue_commands.CANCEL: st.tuples(st.just(queue_commands.CANCEL), KEYS, KEYS, CLIENTS, POSITIVE),
    queue_commands.DECLARE: st.tuples(
        st.just(queue_commands.DECLARE),
        st.just(b"{q/0}"),
        st.tuples(*[st.none() | st.integers(1, limits.SHARDS_MAX)] * 9),
    ),
    LIST_QUEUES: st.tuples(st.just(LIST_QUEUES), KEYS),
    queue_commands.UPDATE: st.tuples(
        st.just(queue_commands.UPDATE), KEYS, st.tuples(*[st.none() | st.integers(1, limits.SHARDS_MAX)] * 9)
    ),
    queue_commands.DELETE_QUEUE: st.tuples(st.just(queue_commands.DELETE_QUEUE), KEYS),
    queue_commands.PURGE: st.tuples(st.just(queue_commands.PURGE), KEYS, KEYS),
    queue_commands.PRODUCE: st.tuples(
        st.just(queue_commands.PRODUCE),
        KEYS,
        st.tuples(TTLS, TTLS, st.integers(0, limits.PRIORITY_MAX)),
        st.lists(st.tuples(VALUES, st.binary(max_size=9), st.binary(max_size=9)), min_size=1, max_size=4).map(tuple),
    ),
    LOAD_QUEUE: st.tuples(
        st.just(LOAD_QUEUE),
        KEYS,
        st.tuples(*[st.integers(1, limits.SHARDS_MAX)] * 9),
        NATURALS,
        st.lists(KEYS, unique=True, max_size=3).map(lambda names: tuple((name, True, (0, 5, 0)) for name in names)),
        st.booleans(),
    ),
    LOAD_MESSAGES: st.tuples(
        st.just(LOAD_MESSAGES),
        KEYS,
        st.just((b"default", b"g")),
        st.lists(st.sampled_from(LOADED), min_size=1, max_size=4).map(tuple),
    ),
    LOAD_DEDUP_IDS: st.tuples(st.just(LOAD_DEDUP_IDS), KEYS, st.tuples(KEYS, POSITIVE, NATURALS)),
    queue_commands.CANCEL_MESSAGE: st.tuples(st.just(queue_commands.CANCEL_MESSAGE), KEYS, POSITIVE),
    queue_commands.ACK: st.tuples(st.just(queue_commands.ACK), KEYS, KEYS, CLIENTS, DELIVERIES),
    queue_commands.NACK: st.tuples(
        st.just(queue_commands.NACK),
        KEYS,
        KEYS,
        CLIENTS,
        DELIVERIES,
        st.tuples(st.booleans(), st.none() | TTLS),
        st.binary(max_size=20),
    ),
    queue_commands.REVOKE: st.tuples(
        st.just(queue_commands.REVOKE), KEYS, KEYS, CLIENTS, DELIVERIES, st.just((True, None)), KEYS
    ),
    queue_commands.PASS_ON: st.tuples(st.just(queue_commands.PASS_ON), KEYS, KEYS, CLIENTS, DELIVERIES, TTLS, KEYS),
    queue_commands.RELEASE_UNSTARTED: st.tuples(
        st.just(queue_commands.RELEASE_UNSTARTED), KEYS, KEYS, CLIENTS, DELIVERIES
    ),
    queue_commands.RELEASE_LATER: st.tuples(
        st.just(queue_commands.RELEASE_LATER), KEYS, KEYS, CLIENTS, DELIVERIES, TTLS
    ),
    queue_commands.RELEASE: st.tuples(st.just(queue_commands.RELEASE), KEYS, KEYS, CLIENTS, DELIVERIES),
    queue_commands.EXTEND: st.tuples(
        st.just(queue_commands.EXTEND), KEYS, KEYS, CLIENTS, DELIVERIES, st.integers(1, limits.LEASE_MS_MAX)
    ),
    **{
        code: st.tuples(st.just(code), KEYS, KEYS, BATCHES)
        for code in (queue_commands.REDRIVE, queue_commands.PURGE_DEAD_LETTERS)
    },
    **{
        code: st.tuples(st.just(code), KEYS, KEYS)
        for code in (queue_commands.CREATE_GROUP, queue_commands.DELETE_GROUP)
    },
}

COMMANDS = st.one_of(*SHAPES.values())
NUMBERS = st.integers(1, limits.INTEGER_MAX)
OPERATIONS = st.lists(
    st.tuples(NUMBERS, st.integers(0, 16_383), NATURALS, NATURALS, NATURALS, COMMANDS), max_size=5
).map(tuple)
TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=30)
RESULTS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**63 - 1),
    VALUES,
    st.lists(st.one_of(st.none(), VALUES), max_size=4).map(tuple),
    st.tuples(st.integers(-1, 2**62), NATURALS, MANY_KEYS),
)
TREES: SearchStrategy[Any] = st.recursive(
    st.one_of(st.none(), st.integers(-5, 2**62), st.binary(max_size=5), TEXTS),
    lambda children: st.lists(children, max_size=4).map(tuple),
    max_leaves=10,
)
HEADER = (st.one_of(st.just(b""), st.binary(min_size=16, max_size=16)), NATURALS, NATURALS, NATURALS)
REPLIES = st.lists(st.tuples(NATURALS, RESULTS), max_size=5).flatmap(
    lambda answers: st.builds(
        Reply,
        *HEADER,
        NATURALS,
        st.just(tuple(number for number, _ in answers)),
        st.just(tuple(result for _, result in answers)),
        st.lists(st.tuples(NATURALS, NATURALS, TEXTS), max_size=4).map(tuple),
    )
)
GROUPS = st.lists(
    st.tuples(NATURALS, NATURALS, st.binary(max_size=9), st.lists(VALUES, max_size=3).map(tuple)), max_size=4
).map(tuple)
LAST_SENT = st.lists(st.tuples(NATURALS, NATURALS, NATURALS, NATURALS), max_size=3).map(tuple)
MESSAGES: dict[type[Message], SearchStrategy[Message]] = {
    WorkerRequest: st.builds(WorkerRequest, *HEADER, NATURALS, NATURALS, OPERATIONS),
    Request: st.builds(Request, *HEADER, NATURALS, NATURALS, OPERATIONS),
    Reply: REPLIES,
    FetchTable: st.builds(FetchTable, *HEADER),
    TableRows: st.builds(TableRows, *HEADER, st.one_of(st.none(), st.lists(TREES, max_size=3).map(tuple))),
    FetchStatus: st.builds(FetchStatus, *HEADER),
    Status: st.builds(
        Status,
        *HEADER,
        st.lists(st.tuples(TEXTS, st.one_of(TEXTS, st.integers(-(2**63), 2**63 - 1))), max_size=4).map(tuple),
    ),
    ErrorReply: st.builds(ErrorReply, *HEADER, NATURALS, TEXTS),
    Publication: st.builds(Publication, *HEADER, NATURALS, NATURALS, NATURALS, NATURALS, GROUPS, LAST_SENT),
}
ANY_MESSAGE = st.one_of(*MESSAGES.values())


def check_well_formed(message: Message) -> None:
    """What every receiver may rely on, said a second time and differently."""

    def natural(number: object) -> bool:
        return type(number) is int and number in range(2**63)

    assert isinstance(message, Message)  # also of a type without examples here: a flipped bit can change the type
    assert type(message.cluster) is bytes
    assert len(message.cluster) in (0, 16)
    assert all(map(natural, (message.source, message.destination, message.table_version)))
    if isinstance(message, Request):
        assert natural(message.flow_token)
        assert natural(message.milliseconds_left)
        for number, partition, epoch, session, low_watermark, command in message.operations:
            assert all(map(natural, (number, partition, epoch, session, low_watermark)))
            assert number > 0
            check_command(command)
    elif isinstance(message, Reply):
        assert natural(message.flow_token)
        assert all(map(natural, message.numbers))
        assert type(message.results) is tuple
        for number, refusal, text in message.refusals:
            assert natural(number)
            assert natural(refusal)
            assert type(text) is str
    elif isinstance(message, TableRows):
        assert message.table is None or type(message.table) is tuple
    elif isinstance(message, Status):
        assert all(type(name) is str and type(value) in (str, int) for name, value in message.status)
    elif isinstance(message, ErrorReply):
        assert natural(message.fault)
        assert type(message.text) is str
    elif isinstance(message, Publication):
        assert all(map(natural, (message.series, message.first, message.part, message.parts)))
        for partition, epoch, channel, payloads in message.groups:
            assert natural(partition)
            assert natural(epoch)
            assert type(channel) is bytes
            assert all(type(payload) is bytes for payload in payloads)


def check_command(command: Command) -> None:
    assert type(command) is tuple
    code, *arguments = command
    assert code in SHAPES, "not for clients"
    assert all(0 < len(key) <= limits.KEY_BYTES_MAX for key in commands.keys_of(command))
    if code in (kv.SET, cache.SET_CACHE):
        _, value, ttl_ms, flags, if_version = arguments
        assert 0 < len(value) <= limits.VALUE_BYTES_MAX
        assert type(ttl_ms) is type(flags) is int
        assert ttl_ms >= 0
        assert flags in range(16)
        assert if_version is None or (type(if_version) is int and if_version >= 0)
    elif code in (kv.SET_MANY, cache.SET_MANY_CACHE):
        assert len(arguments[0]) % 2 == 0
        assert type(arguments[1]) is int
        assert arguments[1] >= 0
    elif code == kv.SET_TTL:
        assert type(arguments[1]) is int
        assert arguments[1] > 0
    elif code == kv.INCR:
        assert type(arguments[1]) is int
        assert -(2**63) <= arguments[1] < 2**63
    elif code in (key_scans.SCAN, key_scans.COUNT, kv.DELETE_PREFIX):
        assert all(type(number) is int and number >= 0 for number in arguments[1:])
    elif code in (queue_commands.ACK, queue_commands.NACK, queue_commands.RELEASE, queue_commands.EXTEND):
        assert all(0 < part < 2**63 for delivery in arguments[3] for part in delivery)
    elif code == PUBLISH:
        assert all(0 < len(payload) <= limits.VALUE_BYTES_MAX for payload in arguments[1])
    elif code == queue_commands.PRODUCE:
        assert all(payload for payload, _, _ in arguments[2])
    elif code == queue_commands.CONSUME:
        assert len(arguments[2][0]) == 16
        assert all(type(number) is int and number >= 0 for number in arguments[4])


def decode_or_refuse(frame: bytes) -> None:
    """Whatever the bytes: a well-formed message or the one error; any other error fails the test."""
    try:
        message = decode(frame, FROM_CLIENTS | TO_CLIENTS | TO_SUBSCRIBERS)
    except RemoteProtocolError:
        return
    check_well_formed(message)


@given(ANY_MESSAGE)
def test_what_is_encoded_is_decoded(message: Message) -> None:
    received = decode(encode(message))
    assert received == message
    assert type(received) is type(message)
    for field in fields(message):
        assert type(getattr(received, field.name)) is type(getattr(message, field.name))
    check_well_formed(received)


@pytest.mark.slow
@given(st.data())
def test_every_command_survives(data: st.DataObject) -> None:
    for shape in SHAPES.values():
        command = data.draw(shape)
        assert commands.is_request(command)
        request = Request(b"", 0, 0, 0, 0, 0, ((1, 0, 0, 0, 0, command),))
        assert decode(encode(request)) == request


@given(st.binary(max_size=64))
def test_junk_is_refused_or_well_formed(junk: bytes) -> None:
    decode_or_refuse(junk)


@given(st.integers(1, 14), st.binary(max_size=200))
def test_junk_behind_a_good_start_is_refused_or_well_formed(kind: int, junk: bytes) -> None:
    decode_or_refuse(bytes([VERSION, kind]) + junk)


@given(st.integers(1, 14), st.lists(TREES, min_size=4, max_size=8))
def test_trees_of_the_wrong_shape_are_refused_or_well_formed(kind: int, tree: list[Any]) -> None:
    """Good msgpack, wrong message: the checks see it, not the parser."""
    decode_or_refuse(bytes([VERSION, kind]) + pack_value(tree))


@given(ANY_MESSAGE, st.data())
def test_a_field_of_another_type_is_refused_or_well_formed(message: Message, data: st.DataObject) -> None:
    kind = encode(message)[:2]
    tree = [getattr(message, field.name) for field in fields(message)]
    place = data.draw(st.integers(0, len(tree) - 1))
    tree[place] = data.draw(st.one_of(st.floats(), st.booleans(), st.integers(-(2**63), 2**64 - 1), TEXTS, TREES))
    decode_or_refuse(kind + pack_value(tree))


@given(ANY_MESSAGE, st.data())
def test_a_malformed_frame_is_refused(message: Message, data: st.DataObject) -> None:
    check_malformed_is_refused(message, data)


@given(ANY_MESSAGE, st.data())
def test_a_cut_or_flipped_frame_is_refused_or_well_formed(message: Message, data: st.DataObject) -> None:
    check_cut_and_flipped(encode(message), decode_or_refuse, data)


def plain_length(length: int) -> st.SearchStrategy[bytes]:
    """Values around a length, made of one byte: quick to draw and to shrink."""
    return st.integers(length - 3, length + 3).map(lambda size: b"v" * size)


BIG_VALUES = st.one_of(
    st.just(b"v"), plain_length(limits.PLAIN_FRAME_BYTES_MAX // 2), plain_length(limits.PLAIN_FRAME_BYTES_MAX)
)


@given(st.lists(BIG_VALUES, max_size=12))
def test_a_request_is_cut_without_loss(values: list[bytes]) -> None:
    operations = tuple(
        (number, 0, 1, 0, 0, (kv.SET, b"k", value, 0, 0, None)) for number, value in enumerate(values, start=1)
    )
    whole = Request(bytes(16), 1, 2, 3, 4, 5, operations)
    sent: list[Any] = []
    for part, frame in frames(whole):
        assert decode(frame) == part
        assert isinstance(part, Request)
        assert len(frame) <= limits.PLAIN_FRAME_BYTES_MAX or len(part.operations) == 1
        assert (part.flow_token, part.milliseconds_left) == (4, 5)
        sent += part.operations
    assert tuple(sent) == operations


@given(
    st.lists(BIG_VALUES, max_size=12),
    st.lists(st.sampled_from(["", "t" * 1_000, "t" * limits.TEXT_BYTES_MAX]), max_size=200),
)
def test_a_reply_is_cut_without_loss(values: list[bytes], texts: list[str]) -> None:
    numbers = tuple(range(1, len(values) + 1))
    refusals = tuple((1_000 + index, 1, text) for index, text in enumerate(texts))
    whole = Reply(bytes(16), 1, 2, 3, 4, numbers, tuple(values), refusals)
    answered: list[Any] = []
    refused: list[Any] = []
    for part, frame in frames(whole):
        assert decode(frame) == part
        assert isinstance(part, Reply)
        count = len(part.numbers) + len(part.refusals)
        assert len(frame) <= limits.PLAIN_FRAME_BYTES_MAX or count == 1
        assert part.flow_token == 4
        answered += zip(part.numbers, part.results, strict=True)
        refused += part.refusals
    assert tuple(answered) == tuple(zip(numbers, values, strict=True))
    assert tuple(refused) == refusals


SERIALIZABLE: SearchStrategy[Any] = st.recursive(
    st.one_of(
        st.none(),
        st.booleans(),
        st.integers(-(2**63), 2**64 - 1),
        st.floats(allow_nan=False),
        TEXTS,
        st.binary(max_size=9),
    ),
    lambda children: st.one_of(
        st.lists(children, max_size=4),
        st.dictionaries(st.one_of(TEXTS, st.binary(max_size=5), st.integers(-9, 99)), children, max_size=4),
    ),
    max_leaves=8,
)


@given(SERIALIZABLE)
def test_values_survive(value: Any) -> None:
    assert unpack_value(pack_value(value)) == value


@given(st.binary(max_size=40))
def test_a_value_that_is_none_is_told_so(data: bytes) -> None:
    with suppress(RemoteProtocolError):
        unpack_value(data)


@given(st.integers(limits.INTEGER_MIN, limits.INTEGER_MAX))
def test_integers_are_found_again(number: int) -> None:
    packed = pack_integer(number)
    assert integer_of(packed) == number
    assert integer_of(packed + b"\0") is None
    assert len(packed) == 1 or integer_of(packed[:-1]) is None


@given(st.binary(min_size=1, max_size=12))
def test_only_integers_are_counted(data: bytes) -> None:
    number = integer_of(data)
    if number is not None:
        assert type(number) is int
        assert unpack_value(data) == number
