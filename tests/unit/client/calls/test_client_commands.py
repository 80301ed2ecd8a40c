"""Arguments of key operations, which are checked before a request is sent."""

import enum
import math
from collections.abc import Callable
from typing import Any

import pytest

from gimmal.client.calls.commands import Commands, encode_key, prefix_bytes, ttl_to_ms
from gimmal.client.net.transport import check_timeout
from gimmal.client.options import parse_seeds
from gimmal.client.values.encoding import Values
from gimmal.errors import InvalidArgument, OutOfMemory
from gimmal.hashing import key_slot
from gimmal.store import keys as kv
from gimmal.wire import commands as command_table
from gimmal.wire.commands import keys_of
from gimmal.wire.limits import OPERATIONS_MAX, VALUE_BYTES_MAX

PARTITIONS = 1_024
COMMANDS = Commands(PARTITIONS, Values())


def partition(key: bytes) -> int:
    return key_slot(key) // (16_384 // PARTITIONS)


# -- keys


class Color(str, enum.Enum):  # noqa: UP042 - the older kind, whose str() is not its value
    RED = "red"


@pytest.mark.parametrize(
    ("key", "data"),
    [
        ("a", b"a"),
        (b"a", b"a"),
        (b"\xff\x00", b"\xff\x00"),
        ("x" * 1_024, b"x" * 1_024),
        ("ä" * 512, "ä".encode() * 512),
        (b"x" * 1_024, b"x" * 1_024),
        (Color.RED, b"red"),
        ("\0", b"\0"),
    ],
    ids=repr,
)
def test_a_key_is_text_or_bytes(key: str | bytes, data: bytes) -> None:
    assert encode_key(key) == data
    assert type(encode_key(key)) is bytes


@pytest.mark.parametrize("key", ["", b"", "x" * 1_025, b"x" * 1_025, "ä" * 513])
def test_a_key_has_1_to_1024_bytes(key: str | bytes) -> None:
    with pytest.raises(InvalidArgument, match="1 to 1024 bytes"):
        encode_key(key)


def test_a_key_is_valid_unicode() -> None:
    with pytest.raises(InvalidArgument, match="not valid Unicode"):
        encode_key("\ud800")


@pytest.mark.parametrize("key", [1, 1.5, None, True, ("a",), ["a"], bytearray(b"a"), memoryview(b"a"), object()])
def test_other_types_are_no_keys(key: Any) -> None:
    calls: list[Callable[[], object]] = [
        lambda: COMMANDS.get(key, None, "linearizable"),
        lambda: COMMANDS.set(key, 1),
        lambda: COMMANDS.get_many([key], "linearizable"),
        lambda: COMMANDS.set_many({"good": 1, key: 1}, None) if key.__hash__ else encode_key(key),
        lambda: COMMANDS.delete_many(["good", key]),
        lambda: prefix_bytes(key),
    ]
    for call in calls:
        with pytest.raises(TypeError):
            call()


def test_a_prefix_may_be_empty_but_is_text_or_bytes() -> None:
    assert prefix_bytes("") == prefix_bytes(b"") == b""
    assert prefix_bytes("a") == b"a"
    nothings: list[Any] = [None, 0, False, (), []]
    for nothing in nothings:
        with pytest.raises(TypeError):
            prefix_bytes(nothing)
    with pytest.raises(InvalidArgument):
        prefix_bytes("x" * 1_025)


def test_a_hash_tag_determines_the_partition() -> None:
    for key in (b"foo{tag}", b"bar{tag}", b"tag"):
        ((found, _),) = COMMANDS.delete(key).parts
        assert found == partition(b"tag")


# -- numbers


@pytest.mark.parametrize(
    ("ttl", "ms"),
    [(1, 1_000), (0.5, 500), (0.0001, 1), (1e-9, 1), (1.0001, 1_001), (3_153_600_000, 3_153_600_000_000)],
)
def test_a_ttl_is_rounded_up_to_milliseconds(ttl: float, ms: int) -> None:
    assert ttl_to_ms(ttl) == ms
    assert COMMANDS.set("k", 1, ttl).parts[0][1] == kv.set_command(b"k", b"\x01", ttl_ms=ms)
    assert COMMANDS.expire("k", ttl).parts[0][1] == kv.set_ttl_command(b"k", ttl_ms=ms)
    _, _pairs, ttl_ms = COMMANDS.set_many({"{t}a": 1, "{t}b": 2}, ttl).parts[0][1]
    assert ttl_ms == ms
    assert COMMANDS.set_many({"a": 1}, ttl).parts[0][1] == kv.set_command(b"a", b"\x01", ttl_ms=ms)


@pytest.mark.parametrize("ttl", [0, 0.0, -1, -0.5, math.nan, math.inf, -math.inf, 3_153_600_001, 10**400])
def test_a_ttl_is_above_0_and_below_100_years(ttl: float) -> None:
    for call in (
        lambda: COMMANDS.set("k", 1, ttl),
        lambda: COMMANDS.expire("k", ttl),
        lambda: COMMANDS.set_many({"k": 1}, ttl),
    ):
        with pytest.raises(InvalidArgument, match="ttl"):
            call()


@pytest.mark.parametrize("ttl", [True, False, "5", b"5", [1], 1j])
def test_a_ttl_is_a_number(ttl: Any) -> None:
    with pytest.raises(TypeError, match="ttl"):
        COMMANDS.set("k", 1, ttl)
    with pytest.raises(TypeError, match="ttl"):
        COMMANDS.expire("k", ttl)


def test_expire_needs_a_ttl() -> None:
    with pytest.raises(TypeError, match="ttl"):
        COMMANDS.expire("k", None)


@pytest.mark.parametrize("number", [0, 1, -1, 2**63 - 1, -(2**63)])
def test_an_amount_is_within_64_bits(number: int) -> None:
    assert COMMANDS.incr("k", number).parts[0][1] == (kv.INCR, b"k", number, 0, 0)


def test_an_increment_accepts_a_ttl_and_xx() -> None:
    assert COMMANDS.incr("k", 1, 1.5).parts[0][1] == (kv.INCR, b"k", 1, 1_500, 0)
    assert COMMANDS.decr("k", 1, xx=True).parts[0][1] == (kv.INCR, b"k", -1, 0, kv.XX)
    assert COMMANDS.incr("k", 1, 5, xx=True).parts[0][1] == (kv.INCR, b"k", 1, 5_000, kv.XX)


def test_delete_and_expire_accept_a_version() -> None:
    assert COMMANDS.delete("k", 7).parts[0][1] == (kv.DELETE, b"k", 7)
    assert COMMANDS.expire("k", 1, 7).parts[0][1] == (kv.SET_TTL, b"k", 1_000, 7)
    for wrong in (-1, 2**63):
        with pytest.raises(InvalidArgument, match="if_version"):
            COMMANDS.delete("k", wrong)
        with pytest.raises(InvalidArgument, match="if_version"):
            COMMANDS.expire("k", 1, wrong)


def test_an_amount_beyond_64_bits_is_an_invalid_argument() -> None:
    for method, number in (("incr", 2**63), ("incr", -(2**63) - 1), ("decr", -(2**63)), ("decr", 2**63)):
        with pytest.raises(InvalidArgument, match="amount must be within signed 64 bits"):
            getattr(COMMANDS, method)("k", number)
    assert COMMANDS.decr("k", 2**63 - 1).parts[0][1] == kv.incr_command(b"k", 1 - 2**63)


@pytest.mark.parametrize("number", [1.0, "1", None, True, b"1"])
def test_an_amount_and_a_version_are_ints(number: Any) -> None:
    with pytest.raises(TypeError, match="amount must be an int"):
        COMMANDS.incr("k", number)
    with pytest.raises(TypeError, match="amount must be an int"):
        COMMANDS.decr("k", number)
    if number is not None:
        with pytest.raises(TypeError, match="if_version must be an int"):
            COMMANDS.set("k", 1, if_version=number)


# -- conditions


def test_flags_are_encoded_as_bits() -> None:
    for flags, bits in (
        ({}, 0),
        ({"nx": True}, kv.NX),
        ({"xx": True}, kv.XX),
        ({"keep_ttl": True}, kv.KEEP_TTL),
        ({"xx": True, "keep_ttl": True}, kv.XX | kv.KEEP_TTL),
    ):
        assert COMMANDS.set("k", 1, if_version=0, **flags).parts[0][1] == (kv.SET, b"k", b"\x01", 0, bits, 0)


@pytest.mark.parametrize(
    ("conditions", "text"),
    [
        ({"nx": True, "xx": True}, "nx .* and xx"),
        ({"keep_ttl": True, "ttl": 5}, "keep_ttl and ttl"),
        ({"if_version": -1}, "if_version"),
        ({"if_version": 2**63}, "if_version"),
    ],
)
def test_contradicting_conditions_are_refused(conditions: dict[str, object], text: str) -> None:
    with pytest.raises(InvalidArgument, match=text):
        COMMANDS.set("k", 1, **conditions)


@pytest.mark.parametrize("consistency", ["", "ANY", "eventual", None, 1])
def test_consistency_is_linearizable_or_any(consistency: Any) -> None:
    for call in (
        lambda: COMMANDS.get("k", None, consistency),
        lambda: COMMANDS.get_many(["k"], consistency),
        lambda: COMMANDS.exists("k", consistency),
        lambda: COMMANDS.ttl("k", consistency),
    ):
        with pytest.raises(InvalidArgument, match="consistency"):
            call()


# -- many keys


def test_many_keys_are_grouped_by_partition() -> None:
    keys = [f"key{i}" for i in range(5_000)]
    call = COMMANDS.get_many(keys, "any")
    assert len(call.parts) == len({partition(key.encode()) for key in keys})
    for number, command in call.parts:
        assert {partition(key) for key in command_table.keys_of(command)} == {number}
    assert sorted(key.decode() for _, command in call.parts for key in command_table.keys_of(command)) == sorted(keys)
    assert all(command_table.is_request(command) for _, command in call.parts)


def test_the_same_key_twice_is_one_key() -> None:
    for call in (COMMANDS.get_many(["a", "a", b"a"], "any"), COMMANDS.delete_many(["a", b"a"])):
        assert [command_table.keys_of(command) for _, command in call.parts] == [(b"a",)]
    (command,) = [command for _, command in COMMANDS.set_many({"a": 1, b"a": 2}, None).parts]
    assert command == kv.set_command(b"a", b"\x02")


@pytest.mark.parametrize("names", [["a", b"a"], [b"a", "a", b"a", "a"]])
def test_get_many_reports_a_key_under_both_of_its_names(names: list[str | bytes]) -> None:
    call = COMMANDS.get_many(iter(names), "any")
    assert call.decode([bytes(8) + b"\x07"]) == {"a": 7, b"a": 7}
    call.fail(0, InvalidArgument("refused"))
    with pytest.raises(InvalidArgument) as caught:
        call.outcome()
    assert caught.value.failed.keys() == {"a", b"a"}


def test_calls_without_keys_have_empty_results() -> None:
    assert COMMANDS.get_many([], "any").outcome() == {}
    assert COMMANDS.set_many({}, None).outcome() == 0
    assert COMMANDS.delete_many(iter(())).outcome() == 0


@pytest.mark.parametrize("keys", ["abc", b"abc", "", 5, None])
def test_calls_on_many_keys_reject_a_single_key(keys: Any) -> None:
    for call in (
        lambda: COMMANDS.get_many(keys, "any"),
        lambda: COMMANDS.delete_many(keys),
        lambda: COMMANDS.set_many(keys, None),
    ):
        with pytest.raises(TypeError):
            call()


def test_set_many_takes_a_mapping() -> None:
    for pairs in ([("a", 1)], ["a"], {"a"}):
        with pytest.raises(TypeError):
            COMMANDS.set_many(pairs, None)  # type: ignore[arg-type] # that is the point


@pytest.mark.slow
def test_the_keys_of_a_partition_are_divided_only_if_no_command_takes_them() -> None:
    keys, commands = [f"key:{i}" for i in range(OPERATIONS_MAX + 2)], Commands(1, Values())
    for build in (
        lambda some: commands.get_many(some, "any"),
        commands.delete_many,
        lambda some: commands.set_many(dict.fromkeys(some, 1), None),
    ):
        assert len(build(keys[:-2]).parts) == 1
        assert [len(keys_of(command)) for _, command in build(keys).parts] == [OPERATIONS_MAX, 2]


def test_set_many_is_divided_by_size_between_tags_and_its_error_tells_the_parts_apart() -> None:
    large = bytes(VALUE_BYTES_MAX - 5)
    call = Commands(1, Values()).set_many({"{t}a": large, "{u}c": large, "{t}b": 1, "{u}d": 1}, None)
    assert [keys_of(command) for _, command in call.parts] == [(b"{t}a", b"{t}b"), (b"{u}c", b"{u}d")]
    call.results[0] = 2
    call.fail(1, OutOfMemory("full"))
    with pytest.raises(OutOfMemory) as raised:
        call.outcome()
    assert (raised.value.done, list(raised.value.failed)) == (["{t}a", "{t}b"], ["{u}c", "{u}d"])


def test_set_many_with_an_invalid_value_sends_nothing() -> None:
    with pytest.raises(TypeError):
        COMMANDS.set_many({"a": 1, "b": object()}, None)


# -- timeouts and seeds


@pytest.mark.parametrize("timeout", [0.001, 1, 5.0, 60, 60.0])
def test_a_timeout_is_up_to_60_seconds(timeout: float) -> None:
    assert check_timeout(timeout) == timeout


@pytest.mark.parametrize("timeout", [0, -1, 60.1, 61, math.nan, math.inf, True, False])
def test_other_timeouts_are_refused(timeout: float) -> None:
    with pytest.raises(InvalidArgument, match="timeout"):
        check_timeout(timeout)


@pytest.mark.parametrize("timeout", ["5", None, [1]])
def test_a_timeout_is_a_number(timeout: Any) -> None:
    with pytest.raises(TypeError, match="timeout"):
        check_timeout(timeout)


@pytest.mark.parametrize(
    ("seeds", "addresses"),
    [
        ("127.0.0.1:7700", ("127.0.0.1:7700",)),
        (" a:1 , b:2,a:1", ("a:1", "b:2")),
        (["a:1", "b:65535"], ("a:1", "b:65535")),
        (iter(["node-1.example:7700"]), ("node-1.example:7700",)),
        ("a,b:2,a:7700,10.0.0.5,[::1]", ("a:7700", "b:2", "10.0.0.5:7700", "[::1]:7700")),
        ("gimmal://a.example,b/?timeout=2", ("a.example:7700", "b:7700")),
        ("gimmal://a:1", ("a:1",)),
        (" gimmal://a:1,b:2/", ("a:1", "b:2")),
        (["gimmal://a:1", "b:2"], ("a:1", "b:2")),
        ("[::1]:7700,[fe80::1%eth0]:1", ("[::1]:7700", "[fe80::1%eth0]:1")),
    ],
)
def test_seeds_are_addresses(seeds: Any, addresses: tuple[str, ...]) -> None:
    assert parse_seeds(seeds) == addresses


@pytest.mark.parametrize(
    "seeds",
    [
        *(
            "",
            ",",
            "7700",
            "[a]",
            "a:",
            ":1",
            "a:b",
            "a:0",
            "a:65536",
            "a:-1",
            "a:1.5",
            "a:²",
            "a b:1",
        ),
        *("a:1 b:2", "a\n:1", [], ["gimmal-secret-abc"], "tcp:// a:1"),
    ],
)
def test_other_seeds_are_refused(seeds: Any) -> None:
    with pytest.raises(InvalidArgument, match="seed"):
        parse_seeds(seeds)


@pytest.mark.parametrize("seeds", [None, 7700, b"a:1", [None], ("a", 1)])  # None: as an unset variable
def test_seeds_of_another_type_are_refused(seeds: Any) -> None:
    with pytest.raises(TypeError, match="seeds must be str, such as"):
        parse_seeds(seeds)


@pytest.mark.parametrize(
    ("seeds", "right"),
    [
        ("localhost:", "localhost:7700"),
        ("7701", "127.0.0.1:7701"),
        ("::1", "[::1]:7700"),
        ("::1:7700", "[::1]:7700"),
        ("2001:db8::1", "[2001:db8::1]:7700"),
        ("http://a:1", "a:1"),
        ("tcp://a:1/", "a:1"),
        ("redis://user:secret@a:1/0?x=1", "a:1"),
        ("gimmal://a:1/path", "a:1"),
        ("a:1 b:2", "a:1,b:2"),
        ("a:1;b:2", "a:1,b:2"),
    ],
)
def test_the_error_of_an_invalid_seed_suggests_the_correct_form(seeds: str, right: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_seeds(seeds)
    assert str(caught.value).endswith(f": use {right}")
    assert "secret" not in str(caught.value)
    assert parse_seeds(right) == tuple(right.split(","))


@pytest.mark.parametrize("seeds", [5, None, [5], [b"a:1"], [None]])
def test_seeds_are_text(seeds: Any) -> None:
    with pytest.raises(TypeError):
        parse_seeds(seeds)


def test_get_many_has_the_order_of_its_keys_in_any_partitions() -> None:
    keys = [f"user:{number * 7 % 40}" for number in range(40)]
    call = Commands(4, Values()).get_many([*keys[:20], b"user:0", *keys[20:], "user:7"], "linearizable")
    assert len(call.parts) == 4
    records = [tuple(bytes(8) + b"\x01" for _ in keys_of(command)) for _, command in call.parts]
    assert list(call.decode(records)) == [*keys[:20], b"user:0", *keys[20:]]
