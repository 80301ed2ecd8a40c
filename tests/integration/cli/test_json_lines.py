"""Keys are exported as JSON lines, and imported from them."""

import codecs
import io
import json
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterable
from itertools import product
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from gimmal import cli
from gimmal.errors import OutOfMemory
from gimmal.store import keys as kv
from gimmal.testing import LocalCluster
from gimmal.transfer import loader as loading
from gimmal.transfer.loader import Loader
from gimmal.types import Command
from tests.integration.keys.contents import contents_of
from tests.integration.shell import Shell

pytestmark = pytest.mark.quick

VALUES = {
    "text": "\u00e4 \x1b[0m",
    "bytes": b"\x00\xff",
    "nested": {"a": [1, None, 2.5, True], "b": {"c": b"x"}, b"\xff": 1},
    "infinite": float("inf"),
    "integer": -(2**63),
    "like tags": [{"base64": "eA=="}, {"float": "inf"}, {"float": 1}, {"base64:eA==": 1}, {"$date": "2026-07-01"}],
    "other keys": [{1: "int", "1": "text"}, {b"": "empty"}],
}


def input_of(text: str) -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BytesIO(text.encode(errors="surrogateescape")))


def test_exported_keys_are_imported(
    gimmal: Shell, gimmal_cluster: LocalCluster, gimmal_prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with gimmal_cluster.connect() as client:
        for name, value in VALUES.items():
            client.set(gimmal_prefix + name, value, ttl=100.0 if name == "text" else None)
        client.set(gimmal_prefix.encode() + b"\xff", "a key that is no text")
        client.set_many({f"{gimmal_prefix}many:{number}": number for number in range(500)})
        status, lines, errors = gimmal("export", gimmal_prefix)
        assert (status, errors) == (0, "")
        assert len(lines.splitlines()) == len(VALUES) + 1 + 500
        client.delete_prefix(gimmal_prefix)

        monkeypatch.setattr(sys, "stdin", input_of(lines))
        assert gimmal.json("import") == (0, {"imported": len(VALUES) + 1 + 500, "kept": 0, "expired": 0})
        assert {name: client.get(gimmal_prefix + name) for name in VALUES} == VALUES
        assert client.get(gimmal_prefix.encode() + b"\xff") == "a key that is no text"
        assert 0 < client.ttl(gimmal_prefix + "text") <= 100
        assert client.ttl(gimmal_prefix + "bytes") == -1
        assert client.count(gimmal_prefix) == len(VALUES) + 501


@pytest.mark.parametrize("is_cache", [False, True])
def test_an_import_can_keep_existing_keys_of_each_kind(
    gimmal: Shell, gimmal_cluster: LocalCluster, gimmal_prefix: str, monkeypatch: pytest.MonkeyPatch, is_cache: bool
) -> None:
    monkeypatch.setattr(loading, "_COMMAND_BYTES", 1)  # a collection takes several writes
    with gimmal_cluster.connect() as client:
        writers: list[Callable[[str, str], object]] = [
            client.set,
            lambda key, text: client.hset(key, mapping={text: 1, f"{text}2": 2}),
            lambda key, text: client.sadd(key, text, f"{text}2"),
            lambda key, text: client.zadd(key, {text: 1, f"{text}2": 2}),
            lambda key, text: client.rpush(key, text, f"{text}2"),
        ]
        lost, newer = f"{gimmal_prefix}lost:", f"{gimmal_prefix}newer:"
        for old, write in enumerate(writers):
            for key in (f"{lost}{old}", *(f"{newer}{old}:{new}" for new in range(len(writers)))):
                write(key, "old")
                assert not is_cache or client.mark_as_cache(key)
        _, lines, _ = gimmal("export", gimmal_prefix)
        expected = contents_of(client, lost)
        client.delete_prefix(gimmal_prefix)
        for old, (new, write) in product(range(len(writers)), enumerate(writers)):
            write(f"{newer}{old}:{new}", "new")
        expected |= contents_of(client, newer)

        monkeypatch.setattr(sys, "stdin", input_of(lines))
        assert gimmal("import", "--keep-existing") == (0, "imported 5 keys, and kept 25 existing keys\n", "")
        assert contents_of(client, gimmal_prefix) == expected
        assert {client.is_cache(key) for key in client.scan(lost)} == {is_cache}


@pytest.mark.parametrize(("kind", "write", "read"), [("hash", "hset", "hget"), ("zset", "zadd", "zscore")])
def test_an_import_that_keeps_existing_keys_keeps_a_member_that_is_written_meanwhile(
    gimmal: Shell, key: str, monkeypatch: pytest.MonkeyPatch, kind: str, write: str, read: str
) -> None:
    write_others = Loader._write_in_order
    found = []

    async def after_a_newer_write(loader: Loader, commands: Iterable[Command]) -> None:
        client = loader._client._client
        await getattr(client, write)(key, mapping={"b": 9})
        await write_others(loader, commands)
        found.extend([await getattr(client, read)(key, member) for member in "abc"])

    monkeypatch.setattr(loading, "_COMMAND_BYTES", 1)  # each member takes a write
    monkeypatch.setattr(Loader, "_write_in_order", after_a_newer_write)
    line = json.dumps({"key": key, "type": kind, "value": [["a", 1], ["b", 2], ["c", 3]]})
    monkeypatch.setattr(sys, "stdin", input_of(line))
    assert gimmal("import", "--keep-existing")[0] == 0
    assert found == [1, 9, 3]


def test_an_import_that_keeps_existing_keys_names_a_collection_that_it_leaves_incomplete(
    gimmal: Shell, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loading, "_COMMAND_BYTES", 1)
    monkeypatch.setattr(Loader, "_write_in_order", AsyncMock(side_effect=OutOfMemory("full")))
    monkeypatch.setattr(sys, "stdin", input_of(json.dumps({"key": key, "type": "list", "value": [1, 2]})))
    status, _, errors = gimmal("import", "--keep-existing")
    assert status == 1
    assert f"key {key!r} may be incomplete" in errors


def test_exported_keys_keep_their_mark_as_cache(
    gimmal: Shell, gimmal_cluster: LocalCluster, gimmal_prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = page, tags, items, balance = [gimmal_prefix + name for name in ("page", "tags", "items", "balance")]
    with gimmal_cluster.connect() as client:
        gimmal("set", page, "text", "--cache")
        client.set(balance, 100)
        client.sadd(tags, "red")
        client.rpush(items, 1)
        assert all(map(client.mark_as_cache, (tags, items)))
        _, lines, _ = gimmal("export", gimmal_prefix)
        client.delete_many(keys)
        monkeypatch.setattr(sys, "stdin", input_of(lines))
        assert gimmal.json("import") == (0, {"imported": 4, "kept": 0, "expired": 0})
        assert list(filter(client.is_cache, keys)) == [page, tags, items]


def test_exported_collections_replace_their_keys(
    gimmal: Shell, gimmal_cluster: LocalCluster, gimmal_prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields, tags, board = (gimmal_prefix + name for name in ("fields", "tags", "board"))
    with gimmal_cluster.connect() as client:
        client.hset(fields, "base64", VALUES)
        client.sadd(tags.encode(), b"red", b"\xff")
        client.zadd(board, {str(number): number for number in range(1_000)}, ttl=100)
        client.zadd(board, {"last": float("inf")})
        client.rpush(gimmal_prefix + "items", *range(1_000))
        client.rpush(gimmal_prefix + "items", VALUES, None, 0)
        before = contents_of(client, gimmal_prefix)
        status, lines, errors = gimmal("export", gimmal_prefix)
        assert (status, errors) == (0, "")
        client.set(fields, 1)
        client.sadd(tags, "green")
        client.persist(board)

        monkeypatch.setattr(sys, "stdin", input_of(lines))
        assert gimmal.json("import") == (0, {"imported": 4, "kept": 0, "expired": 0})
        assert contents_of(client, gimmal_prefix) == before
        assert (client.type(fields), client.ttl(tags), 0 < client.ttl(board) <= 100) == ("hash", -1, True)


def test_export_reports_unreadable_values_and_continues(
    gimmal: Shell, gimmal_cluster: LocalCluster, gimmal_prefix: str
) -> None:
    odd = {"extension": b"\xd6\x7f\0\0\0\1", "deep": b"\x91" * 1_000 + b"\1", "no msgpack": b"\xc1"}
    with gimmal_cluster.connect() as client:
        client.set_many({f"{gimmal_prefix}{number}": number for number in range(20)})
        for name, data in odd.items():  # as a client in another language may write them
            client._run(client._commands.one(kv.set_command((gimmal_prefix + name).encode(), data)), None)
    status, lines, errors = gimmal("export", gimmal_prefix)
    assert (status, len(lines.splitlines()), len(errors.splitlines())) == (1, 20, 3)
    assert all(repr(gimmal_prefix + name) in errors for name in odd)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("{", "line 2: Expecting property name"),
        ("[1]", "line 2: expected"),
        ('{"key": "a"}', "line 2: expected"),
        ('{"key": "a", "value": 1, "tll": 5}', "line 2: expected"),
        ('{"key": 5, "value": 1}', "line 2: the key must be a string"),
        ('{"key": "a", "value": {"base64": "*"}}', "line 2: "),
        ('{"key": "a", "value": {"base64": 5}}', "line 2: "),
        ('{"key": "a", "value": {"float": []}}', "line 2: "),
        ('{"key": "a", "value": {"$date": "today"}}', "line 2: 'today' is not a valid date"),
        ('{"key": "a", "value": {"$uuid": 5}}', "line 2: $uuid must hold a string"),
        ('{"key": "a", "value": {"$time": "12:00[../x]"}}', "line 2: the time zone '../x' is unknown"),
        ('{"key": "a", "value": {"$dict": ["ab"]}}', "line 2: $dict must hold a list of [key, value] pairs"),
        ('{"key": "a", "value": {"$dict": [[[], 1]]}}', "line 2: "),
        ('{"key": "a", "value": 1, "ttl": "long"}', "line 2: "),
        ('{"key": "a", "type": "graph", "value": [1]}', "line 2: the type must be one of hash, set, zset, "),
        ('{"key": "a", "type": "zset", "value": ["ab"]}', "line 2: the value of a zset must be a list"),
        ('{"key": "", "value": 1}', "line 2: "),
        ('{"key": "a", "value": 1, "ttl": -1}', "line 2: ttl"),
        ('{"key": "a", "value": 1, "ttl": 1800000000000}', "line 2: ttl"),
        ('{"key": "a", "value": 1, "expires_at": 1800000000000}', "line 2: expires_at must be a Unix time in seconds"),
        ('{"key": "a", "value": 1, "expires_at": -1}', "line 2: expires_at must be"),
        ('{"key": "a", "value": 1, "expires_at": "2030-01-01"}', "line 2: expires_at must be"),
        ('{"key": "a", "value": 1, "expires_at": 1800000000, "ttl": 5}', "line 2: expires_at and ttl exclude"),
        ('{"key": "a", "value": 18446744073709551616}', "line 2: "),
        pytest.param('{"key": "a", "value": "\udcff"}', "line 2: it is not valid utf-8", id="not UTF-8"),
        pytest.param('{"key": ' + "[" * 100_000, "line 2: it is nested too deeply", id="deep"),
    ],
)
def test_a_malformed_line_is_an_error_with_its_number(
    gimmal: Shell, key: str, monkeypatch: pytest.MonkeyPatch, line: str, message: str
) -> None:
    good = json.dumps({"key": key, "value": 1})
    monkeypatch.setattr(sys, "stdin", input_of(f"{good}\n{line}\n"))
    status, _, errors = gimmal("import")
    assert status == 2
    assert message in errors


@pytest.mark.parametrize("options", [[], ["--keep-existing"]])
def test_an_import_revives_no_key_that_has_expired_and_extends_none(
    gimmal, gimmal_cluster, gimmal_prefix, monkeypatch, options
):
    token, session, renewed, offer = keys = [gimmal_prefix + name for name in ("token", "session", "renewed", "offer")]
    with gimmal_cluster.connect() as client:
        client.set_many({token: "123456", renewed: "old"}, ttl=100)
        client.hset(session, "user", 7, ttl=100)
        client.set(offer, "sale", ttl=1_000)
        _, lines, _ = gimmal("export", gimmal_prefix)
        client.delete_many(keys)
        client.set(renewed, "new")

        monkeypatch.setattr(loading, "time", SimpleNamespace(time=lambda: time.time() + 200))
        monkeypatch.setattr(sys, "stdin", input_of(lines))
        assert gimmal("import", *options) == (0, "imported 1 key\nskipped 3 expired keys\n", "")
        assert client.get_many(keys) == {renewed: "new", offer: "sale"}
        assert 700 < client.ttl(offer) <= 800


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
    ],
)
def test_a_file_from_windows_is_imported(gimmal, gimmal_cluster, gimmal_prefix, monkeypatch, mark, encoding):
    values = {f"{gimmal_prefix}city": "Z\u00fcrich \u010a\u2028\U0001f600", f"{gimmal_prefix}long": "\u00e4" * 100_000}
    lines = [json.dumps({"key": key, "value": value}, ensure_ascii=False) for key, value in values.items()]
    saved = mark + "\r\n\r\n".join(lines).encode(encoding)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(saved)))
    assert gimmal("import") == (0, "imported 2 keys\n", "")
    with gimmal_cluster.connect() as client:
        assert client.get_many(values) == values


class Repeated(io.RawIOBase):
    """An input of any length that takes no memory."""

    def __init__(self, part, count):
        self._part, self._size, self.position = part, len(part) * count, 0

    def readable(self):
        return True

    def readinto(self, buffer):
        start = self.position % len(self._part)
        data = self._part[start : start + min(len(buffer), self._size - self.position)]
        buffer[: len(data)] = data
        self.position += len(data)
        return len(data)


def test_one_json_array_is_refused_before_it_is_read(gimmal, monkeypatch):
    array = Repeated(b'[{"key": "a", "value": 1}, ', 10**7)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=array, isatty=lambda: False))
    status, _, errors = gimmal("import")
    assert (status, "line 1: the input is one JSON array" in errors) == (2, True)
    assert array.position < 2**20


@pytest.mark.slow
def test_the_memory_of_an_import_does_not_grow_with_its_input(gimmal, key, monkeypatch):
    line = json.dumps({"key": key, "value": "x" * 1_000_000}).encode() + b"\n"
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=Repeated(line, 60), isatty=lambda: False))
    tracemalloc.start()
    try:
        assert gimmal("import") == (0, "imported 60 keys\n", "")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 30 * len(line)


@pytest.mark.slow
def test_a_line_past_a_limit_leaves_its_key_alone(gimmal, gimmal_cluster, key, monkeypatch):
    line = json.dumps({"key": key, "type": "hash", "value": [["small", 1], ["f" * 7 * 2**20, "v" * 7 * 2**20]]})
    monkeypatch.setattr(sys, "stdin", input_of(line))
    with gimmal_cluster.connect() as client:
        client.hset(key, "old", 1)
        status, _, errors = gimmal("import")
        assert (status, "line 1: one field with its value" in errors) == (2, True)
        assert client.hgetall(key) == {"old": 1}


@pytest.mark.slow
def test_a_collection_that_does_not_fit_leaves_its_key_alone(monkeypatch):
    monkeypatch.setattr(sys, "stdin", input_of(json.dumps({"key": "k", "type": "list", "value": ["x" * 3_000_000]})))
    with LocalCluster(1, partitions=4, max_memory="2mb") as cluster, cluster.connect() as client:
        client.rpush("k", "old")
        assert cli.main(["import", "--seeds", cluster.seeds]) == 1
        assert client.lrange("k", 0, -1) == ["old"]


@pytest.mark.slow
def test_values_that_exceed_one_reply_are_exported(gimmal, gimmal_cluster, gimmal_prefix):
    keys = [f"{gimmal_prefix}{{one partition}}{number}" for number in range(3)]
    with gimmal_cluster.connect() as client:
        assert all(client.set(key, "x" * 6_000_000) for key in keys)
        status, lines, _ = gimmal("export", gimmal_prefix)
        client.delete_many(keys)
    assert (status, sorted(json.loads(line)["key"] for line in lines.splitlines())) == (0, keys)


def test_an_empty_url_of_redis_is_refused(gimmal: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gimmal.cli.json_lines.commands._import_from_redis", lambda *_, **__: pytest.fail("it imports"))
    status, _, errors = gimmal("import", "--from-redis", "")
    assert (status, "--from-redis is empty" in errors) == (2, True)
