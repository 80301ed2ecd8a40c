"""The gateway for Redis clients: its scope, access, limits, and behaviour with failed nodes."""

import asyncio
import contextlib
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import redis
from redis.exceptions import LockNotOwnedError

import gimmal
from gimmal.backup.redis_layouts import Layout
from gimmal.cli import main
from gimmal.gateway.databases import CURSORS_BYTES_MAX, PAGE_KEYS_MAX, Cursors, Database
from gimmal.gateway.handlers import channels
from gimmal.gateway.outcomes import error_reply
from gimmal.gateway.resp import Unsupported
from gimmal.gateway.settings import Settings
from gimmal.hashing import key_slot
from gimmal.security.key_files import cluster_key_text
from gimmal.security.key_pairs import ClusterKey, KeyPair
from gimmal.store.channels import PUBLISH
from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.talking import assert_replies, connect, exchange, raw, requests
from tests.doc_pages import ROOT
from tests.integration.node.test_node_process import free_addresses, node
from tests.integration.waiting import wait_until

PASSWORD = "0123456789abcdef"
MIB = b"x" * 2**20


def test_a_blocked_pop_takes_no_item_for_a_client_that_has_left(client: Any, port: int) -> None:
    with raw(port) as waiting, waiting.makefile("rb") as replies:
        waiting.sendall(requests("BLPOP a b 0"))
        assert exchange(port, requests("BLPOP b 0")).startswith("-ERR")
        client.rpush("b", "first", "second")
        assert [replies.readline().strip() for _ in range(5)][2::2] == [b"b", b"first"]
    assert client.lrange("b", 0, -1) == [b"second"]


def test_a_subscriber_is_disconnected_after_a_counted_loss(port: int, cluster: LocalCluster) -> None:
    with raw(port) as subscriber, cluster.connect() as db:
        subscriber.sendall(requests("SUBSCRIBE lossy"))
        assert b"subscribe" in subscriber.recv(100)
        db._run(db._commands.one((PUBLISH, b"lossy", (b"\xc1",))), None)  # no client can decode it
        assert subscriber.recv(100) == b""


def test_a_pop_leaves_an_item_that_is_no_word(client: Any, cluster: LocalCluster) -> None:
    with cluster.connect() as db:
        db.rpush("a", {"only": "for Python"})
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        client.lpop("a")
    assert client.llen("a") == 1


def test_the_page_lists_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / "docs/reference/redis.md").read_text(encoding="utf-8")
    table = page.partition("## Commands\n\n")[2].partition("\n\n")[0]
    assert main(["redis", "--commands"]) == 0
    assert capsys.readouterr().out.splitlines() == sorted(re.findall(r"`(.+?)`", table))


@pytest.mark.quick
@pytest.mark.usefixtures("client")
@pytest.mark.parametrize(
    ("script", "replies"),
    [
        ("GEOADD a 1; ping", "-ERR unknown command 'GEOADD': the gimmal gateway has only...|+PONG"),
        (
            "SORT a; FCALL f 0; FT.SEARCH a",
            "-ERR ...only the commands...|-ERR ...no functions...|-ERR ...no modules",
        ),
        ("CLIENT KILL a", "-ERR unknown command 'CLIENT KILL'..."),
        ("X\r\n+OK", "-ERR unknown command..."),
        ("GET; GET a b; MSET a 1 b", "-ERR wrong number...|-ERR wrong number...|-ERR wrong number..."),
        ("EXPIRE a 1 YY", "-ERR ... no option 'YY'..."),
        ("SELECT 255; SET a 1; SELECT 256; SELECT -1; GET a", "+OK|+OK|-ERR DB index...|-ERR DB index...|$1|1"),
        ("MULTI; SET a 0; SELECT 1; GET a; EXEC; GET a", "+OK|+QUEUED|+QUEUED|+QUEUED|*3|+OK|+OK|$-1|$-1"),
        ("MSET a 1 redis-db:1:a 2; GET a", "-ERR cannot use the key 'redis-db:1:a' in database 0...|$-1"),
        ("EXPIRE a 1 NX XX; EXPIRE a 1 NX GT; EXPIRE a 1 GT LT", "-ERR syntax...|-ERR syntax...|-ERR syntax..."),
        ("EXPIRE a 500 NX; SET a 1; EXPIRE a 500 XX; EXPIRE a 500 GT; EXPIRE a 500 XX LT", ":0|+OK|:0|:0|:0"),
        ("SET a 1; EXPIRE a 500 NX; EXPIRE a 900 NX; EXPIRE a 900 XX; TTL a", "+OK|:1|:0|:1|:..."),
        ("SET a 1; EXPIRE a 500 LT; EXPIRE a 900 LT; EXPIRE a 200 GT; EXPIRE a 900 GT", "+OK|:1|:0|:0|:1"),
        ("SET a 1 EX 500; EXPIRE a -1 GT; EXISTS a; EXPIREAT a 1 LT; EXISTS a", "+OK|:0|:1|:1|:0"),
        ("SET a 1 EX 9999999999; PEXPIREAT a 9223372036854775807; TTL a", "+OK|:1|:3153..."),
        (
            "SET a 1; EXPIRE a 9223372036854775; EXPIRE a -9223372036854776",
            "+OK|-ERR invalid exp...|-ERR invalid exp...",
        ),
        ("MULTI; SET a 1; MULTI; EXEC", "+OK|+QUEUED|-ERR MULTI calls can not be nested|*1|+OK"),
        ("SET a 1 NX XX; SET a 1 EX; SET a 1 EX 0; GET a", "-ERR syntax...|-ERR syntax...|-ERR invalid expire...|$-1"),
        ("SET a 1; SET a 2 NX GET; SET a 3 EXAT 1 GET; TYPE a", "+OK|$1|1|$1|1|+none"),
        ("SET a 1; EXPIRE a -1; EXISTS a", "+OK|:1|:0"),
        ("SET a 1; DELEX a IFEQ 2; TYPE a; DELEX a IFEQ 1; GET a", "+OK|:0|+string|:1|$-1"),
        ("SET a 9223372036854775807; INCR a; APPEND a 0; INCR a", "+OK|-ERR ...overflow|:20|-ERR value is not an..."),
        ("INCRBYFLOAT a 0.1; INCRBYFLOAT a 0.2; INCRBYFLOAT a 99.7; INCR a", "$3|0.1|$3|0.3|$3|100|:101"),
        ("INCRBYFLOAT a nan; INCRBYFLOAT a 1e999", "-ERR ...valid float|-ERR ...Infinity"),
        ("MULTI; SET a x; INCR a; GET a; EXEC", "+OK|+QUEUED|+QUEUED|+QUEUED|*3|+OK|-ERR value...|$1|x"),
        ("MULTI; SET a 1; GEOADD b c; EXEC; GET a", "+OK|+QUEUED|-ERR unknown...|-EXECABORT...|$-1"),
        ("MULTI; BLPOP a 0; BLMOVE a b LEFT LEFT 0; EXEC", "+OK|+QUEUED|+QUEUED|*2|*-1|$-1"),
        ("BLPOP a 0; SET b 1", "-ERR the client has closed the connection..."),
        ("SELECT 1; RPUSH a x; LMPOP 2 b a LEFT; LSET a 0 y", "+OK|:1|*2|$1|a|*1|$1|x|-ERR no such key"),
        ("MULTI; SET a 1; DISCARD; EXEC; GET a", "+OK|+QUEUED|+OK|-ERR EXEC without MULTI|$-1"),
        (
            "SADD a x; SET b 1; MGET a b; GET a; INCR a; APPEND a x",
            ":1|+OK|*2|$-1|$1|1|-WRONGTYPE...|-WRONGTYPE...|-WRONGTYPE...",
        ),
        ("SADD a x; EXPIRE a 500 NX; EXPIRE a 200 GT; SCARD a; SET a 1 EXAT 1; TYPE a", ":1|:1|:0|:1|+OK|+none"),
        ("SADD a x; HSET b x 1; SET c 1; SCAN 0 TYPE HASH COUNT 99; TYPE a", ":1|:1|+OK|*2|$1|0|*1|$1|b|+set"),
        ("ZADD a 1 x 2 y; ZCOUNT a (1 2; ZRANGE a - + BYLEX", ":2|:1|*2|$1|x|$1|y"),
        ("ZADD a 1 y 2 x; ZLEXCOUNT a [x [y; ZREMRANGEBYLEX a [y +; ZCARD a", ":2|-ERR ...differ...|-ERR ...|:2"),
        ("SADD a x; SRANDMEMBER a -2; SRANDMEMBER a; SPOP a; SPOP a", ":1|*2|$1|x|$1|x|$1|x|$1|x|$-1"),
        ("ZADD a 1 x; ZRANDMEMBER a; ZRANDMEMBER a -9999999999", ":1|$1|x|-ERR cannot send..."),
        ("SET a 1; COPY a a DB 2; COPY a a DB 2; SELECT 2; GET a", "+OK|:1|:0|+OK|$1|1"),
        ("CONFIG GET maxmemory* other", "*4|$9|maxmemory|$1|0|$16|maxmemory-policy|$10|noeviction"),
        (
            "ZADD a nan x; ZADD a 1e999 x; ZADD a NX CH; HSET a x 1 y",
            "-ERR value...|-ERR value...|-ERR syntax...|-ERR wrong...",
        ),
        ("ZADD a -inf x 2.0 y; ZRANGE a 0 -1 WITHSCORES", ":2|*4|$1|x|$4|-inf|$1|y|$1|2"),
        pytest.param(f"SADD a {' '.join(map(str, range(1_001)))}; SCARD a", ":1001|:1001", id="many"),
        ("GET ; QUIT; PING", "-ERR ...empty name|+OK"),
    ],
)
def test_replies(port: int, script: str, replies: str) -> None:
    assert_replies(port, script, replies)


def test_inline_commands_have_the_quotes_of_redis(port: int, client: Any) -> None:
    line = rb"""  mset a 1  b "x \"\x41\n\\" c 'it\'s \n' d "" "/e" f"g h" """
    assert exchange(port, line + b'\r\n\r\nINCR a\nGET "/e"\n') == "+OK|:2|$4|fg h"
    assert client.mget("b", "c", "d") == [b'x "A\n\\', rb"it's \n", b""]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"POST / HTTP/1.1\r\n\r\n", "HTTP"),
        (b"DEL /a HTTP/1.1\r\n", "HTTP"),
        (b"GET /\r\nSET a 1\r\n HTTP/1.1\r\n", "HTTP"),
        (b"\x16\x03\x01\x02\x00\nSET a 1\n", "TLS"),
        (b'SET a "1\r\n', "quotes"),
        (b'SET a "1\\"\r\n', "quotes"),
        (b"SET a '1'2\r\n", "quotes"),
        (b"*-1\r\n", "length"),
        (b"*1\r\n*1\r\n", "length"),
        (b"*1\r\n$999999999\r\n", "exceeds"),
        (b"*1\r\n$1\r\nabc\r\n", "longer"),
    ],
)
def test_a_malformed_request_ends_the_connection(port: int, data: bytes, reason: str) -> None:
    replies = exchange(port, b"PING\r\n" + data + requests("PING"))
    assert re.fullmatch(rf"\+PONG\|-ERR Protocol error[^|]*{reason}[^|]*", replies)


@pytest.mark.parametrize("command", ["GET", "MGET"])
def test_the_short_way_for_one_key_replies_as_the_handlers_do(cluster: LocalCluster, client: Any, command: str) -> None:
    values = {"bytes": b"\xff", "text": "ä", "number": 7, "float": 0.5, "none": None, "list": [1], "flag": True}
    with cluster.connect(timeout=30) as db:
        db.set_many(values)
        db.sadd("set", "member")
    for key in (*values, "set", "missing"):
        (alone,) = client.pipeline(transaction=False).execute_command(command, key).execute(raise_on_error=False)
        (in_block,) = client.pipeline().execute_command(command, key).execute(raise_on_error=False)
        assert repr(alone) == repr(in_block), key


def test_python_clients_share_values_and_channels(cluster: LocalCluster, client: Any) -> None:
    words = [b"7", b"007", b"-0", b"+OK\r\n", b"", b"\xff", b"9" * 19]
    client.mset({b"k" + word: word for word in words})
    assert client.mget([b"k" + word for word in words]) == words
    with cluster.connect(timeout=30) as db, client.pubsub() as subscriber:
        assert db.incr("k7") == 8
        db.set_many({"text": "ä", "list": [1], "day": date(2026, 7, 1)})
        with pytest.raises(redis.ResponseError, match="type date"):
            client.get("day")
        with pytest.raises(redis.ResponseError, match="type list"):
            client.getdel("list")
        assert client.mget("text", "list") == ["ä".encode(), None]
        assert db.exists("list")
        subscriber.psubscribe("news.*")
        assert subscriber.get_message(timeout=30)["type"] == "psubscribe"
        db.publish_many("news.sport", [[1], "goal"])
        assert subscriber.get_message(timeout=30)["data"] == b"goal"
        subscriber.close()
        wait_until(lambda: db.publish("news.sport", "") == 0, "the subscription has ended")


def test_changing_an_expiry_keeps_the_type_of_a_value(cluster: LocalCluster, client: Any) -> None:
    with cluster.connect(timeout=30) as db:
        for value in "text", "7", 1.5, b"7":
            db.set("a", value, ttl=600)
            assert client.getex("a", persist=True) == client.get("a")
            assert (db.get("a"), db.ttl("a")) == (value, -1)
        db.set("a", {"b": [1]})
        assert client.expire("a", 600, nx=True)
        assert db.get("a") == {"b": [1]}


def test_concurrent_changes_are_atomic(client: Any) -> None:
    with ThreadPoolExecutor(5) as pool:
        assert sorted(pool.map(lambda _: client.append("a", "x"), range(30))) == list(range(1, 31))
        assert list(pool.map(client.getdel, "aaaaa")).count(None) == 4
        client.set("a", 1)
        assert sum(pool.map(lambda _: client.expire("a", 600, nx=True), range(10))) == 1
        list(pool.map(lambda hours: client.expire("a", hours * 3600, gt=True), range(10, 0, -1)))
        assert client.ttl("a") > 9 * 3600


@pytest.mark.usefixtures("client")
def test_the_lock_of_redis_py_has_one_holder(port: int) -> None:
    with connect(port, db=1) as client, ThreadPoolExecutor(5) as pool:

        def count(_: int) -> None:
            with client.lock("lock", timeout=600, sleep=0.01, blocking_timeout=60):
                client.set("count", int(client.get("count") or 0) + 1)

        list(pool.map(count, range(15)))
        assert (client.get("count"), client.keys()) == (b"15", [b"count"])


def test_concurrent_extensions_of_a_lock_all_count(client: Any) -> None:
    with client.lock("lock", timeout=1000, thread_local=False) as lock, ThreadPoolExecutor(5) as pool:
        assert all(pool.map(lock.extend, [1000] * 10))
        assert 10_500 < client.ttl("lock") < 11_500
        assert lock.reacquire()
        assert 500 < client.ttl("lock") <= 1000


def test_a_lock_without_a_lease_cannot_be_extended(client: Any) -> None:
    with client.lock("lock", timeout=600) as lock:
        client.persist("lock")
        with pytest.raises(LockNotOwnedError):
            lock.extend(600)
        assert lock.reacquire()
        assert client.ttl("lock") > 0


def django_redis_client(port: int) -> Any:
    """Return what the cache of django-redis delegates to. The cache itself needs the global settings of Django."""
    # `make test` imports this file without Django.
    from django_redis.cache import RedisCache
    from django_redis.client import DefaultClient

    with mock.patch("django_redis.cache.settings", None), mock.patch("django_redis.pool.settings", None):
        return DefaultClient(f"redis://127.0.0.1:{port}/1", {}, RedisCache("", {}))


@pytest.mark.usefixtures("client")
def test_each_increment_of_django_redis_counts(port: int) -> None:
    cache = django_redis_client(port)
    with cache.get_client().connection_pool, ThreadPoolExecutor(8) as pool:
        with pytest.raises(ValueError, match="not found"):
            cache.incr("hits")
        assert sorted(pool.map(lambda _: cache.incr("hits", ignore_key_check=True), range(30))) == list(range(1, 31))
        assert sorted(pool.map(cache.decr, ["hits"] * 30)) == list(range(30))
        cache.set("large", 2**63 - 1)
        assert cache.incr("large") == 2**63


def test_a_cursor_can_be_retried_on_any_connection_beside_abandoned_scans(port: int, client: Any) -> None:
    names = {b"k%d" % number for number in range(5_000)}
    with connect(port, db=2) as one, connect(port, db=2) as other:
        one.mset(dict.fromkeys(names, 1))
        cursor, first = one.scan(0)
        assert all(one.scan(0, match="none*")[0] for _ in range(130))
        end, rest = other.scan(cursor)
        assert (end, {*first, *rest}, one.scan(cursor)) == (0, names, (0, rest))
        with pytest.raises(redis.ResponseError, match="another database"):
            client.scan(cursor)


def test_the_oldest_cursors_make_room() -> None:
    cursors = Cursors()
    oldest, second, _ = (cursors.keep(b"key", position, CURSORS_BYTES_MAX // 3) for position in range(3))
    assert cursors.position_of(second, b"key") == 1
    with pytest.raises(Unsupported, match="expired"):
        cursors.position_of(oldest, b"key")


def test_a_script_scans_in_pages(client: Any) -> None:
    script = "local page = redis.call('scan', ARGV[1]) return {page[1], redis.call('del', unpack(page[2]))}"
    client.mset(dict.fromkeys(range(15), 1))
    cursor, count = client.eval(script, 0, 0)
    assert (count, client.eval(script, 0, cursor)) == (10, [b"0", 5])
    client.sadd("set", *range(1_001))
    cursor, first = client.eval("return redis.call('sscan', 'set', 0)", 0)
    assert (len(first), client.eval("return redis.call('sscan', 'set', ARGV[1])", 0, cursor)) == (
        1_000,
        [b"0", [b"999"]],
    )


def test_random_members_come_from_the_whole_set(client: Any) -> None:
    client.sadd("a", *range(1_000, 3_500))
    popped = set(client.spop("a", 200))
    assert (len(popped), client.scard("a"), {name[:1] for name in popped}) == (200, 2_300, {b"1", b"2", b"3"})


def test_info_has_the_fields_that_packages_read(client: Any) -> None:
    info = client.info()
    assert (info["maxmemory_policy"], info["maxmemory"], info["redis_mode"]) == ("noeviction", 0, "standalone")
    assert min(info["used_memory"], info["uptime_in_seconds"]) >= 0


def test_each_database_has_its_own_keys(cluster: LocalCluster, port: int, client: Any) -> None:
    with connect(port, db=1) as one, connect(port, db=11) as eleven, cluster.connect(timeout=30) as db:
        for number, each in (0, client), (1, one), (11, eleven):
            each.mset({"a": number, f"b{number}": "a"})
        assert db.get_many(["a", "redis-db:1:a", "redis-db:1:b1"]) == {"a": 0, "redis-db:1:a": 1, "redis-db:1:b1": b"a"}
        for number, each in (0, client), (1, one), (11, eleven):
            assert each.mget("a", f"b{number}") == [b"%d" % number, b"a"]
            assert sorted(each.keys()) == [b"a", b"b%d" % number]
            assert set(each.scan_iter("b*")) == set(each.scan_iter("?[0-9]*")) == {b"b%d" % number}
            assert (each.dbsize(), each.exists("b0", "b1", "b11"), each.keys("redis-db:*")) == (2, 1, [])
        one.flushdb()
        assert [each.dbsize() for each in (client, one, eleven)] == [2, 0, 2]
        db.set_many({f"{{tag}}{number}": 1 for number in range(2 * PAGE_KEYS_MAX + 1)})
        client.flushdb()
        assert [each.dbsize() for each in (client, one, eleven)] == [0, 0, 2]
        one.flushall()
        assert all(re.fullmatch(r"redis-db:\d+:", key) for key in db.scan())


def test_a_hash_tag_has_the_same_slot_in_each_spread_database() -> None:
    assert key_slot(Database(mock.Mock(), 7, Layout.SPREAD).key_of(b"cart{42}")) == key_slot(b"user{42}")


def test_replies_and_batches_are_limited(client: Any) -> None:
    client.set("a", MIB)
    with pytest.raises(redis.ResponseError, match="exceeds 32 MiB"):
        client.mget(["a"] * 40)
    batch = client.pipeline()
    for _ in range(17):
        batch.set("b", MIB)
    with pytest.raises(redis.ResponseError, match="MULTI holds 16 MiB"):
        batch.execute()
    assert not client.exists("b")


@pytest.mark.slow
def test_a_subscriber_that_does_not_read_is_disconnected(port: int, client: Any) -> None:
    with raw(port) as subscriber:
        subscriber.sendall(requests("SUBSCRIBE large"))
        assert b"subscribe" in subscriber.recv(100)
        assert client.publish("large", MIB) == 1
        assert any(client.publish("large", MIB) == 0 for _ in range(300))


@pytest.mark.slow
@pytest.mark.usefixtures("client")
@pytest.mark.parametrize(
    ("script", "replies"),
    [
        ("AUTH default x; AUTH x; AUTH bob x", "+OK|-ERR...|-WRONGPASS..."),
        ("SET k 1; GETEX k EX 0", "+OK|-ERR..."),
        ("ZADD a .1 m 1 x 2 y; ZADD b .2 m 1 x; ZADD c .3 m; ZINTER 3 a b c WITHSCORES", ":3|:2|:1|*2|$1|m|$3|0.6"),
    ],
)
def test_edge_cases_get_the_replies_of_redis(port, script, replies):
    assert_replies(port, script, replies)


@pytest.mark.slow
def test_the_same_second_is_no_earlier_expiry(client):
    def has_kept_its_expiry():  # false only if the machine stalls within a round trip
        client.set("k", 1, exat=4_000_000_000)
        return not client.expireat("k", 4_000_000_000, lt=True)

    wait_until(has_kept_its_expiry, "LT refuses the present time of expiry")
    assert client.expireat("k", 3_999_999_999, lt=True)


def test_a_write_that_was_not_applied_looks_like_a_lost_connection() -> None:
    not_applied = str(error_reply(gimmal.OperationTimeout("late", maybe_applied=False)))
    assert isinstance(redis.connection.DefaultParser.parse_error(not_applied), redis.ConnectionError)


@pytest.mark.parametrize(
    ("option", "error"),
    [
        ("--listen=0.0.0.0:6379", "without a password"),
        ("--listen=[::]:6379", "without a password"),
        ("--listen=6379", "use host:port"),
        ("--listen=127.0.0.1", "use host:port"),
        ("--password-file=/dev/null", "16 to 512 bytes"),
        ("--password-file=/", "cannot read"),
        ("--gateway=n1", "NODE=HOST:PORT"),
    ],
)
def test_unsafe_and_invalid_options_are_refused(option: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["redis", "--seeds=127.0.0.1:1", option]) == 2
    assert error in capsys.readouterr().err


def test_a_subscriber_is_disconnected_when_its_subscription_fails() -> None:
    connection, subscription = mock.Mock(), mock.MagicMock()
    subscription.__aiter__.side_effect = gimmal.PermissionDenied("the permission was withdrawn")
    asyncio.run(channels._forward(connection, subscription, (b"message",)))
    assert "the permission was withdrawn" in connection.disconnect.call_args.args[0]


@pytest.mark.parametrize(
    ("variable", "options", "error"),
    [
        ("GIMMAL_KEY", [], "cannot use credentials without a password"),
        ("GIMMAL_CLUSTER_KEY", ["--insecure"], "only the cluster's key file"),
    ],
)
def test_a_key_is_served_only_on_purpose(
    variable: str, options: list[str], error: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(variable, cluster_key_text(ClusterKey((KeyPair.create(),))))
    assert main(["redis", "--seeds=127.0.0.1:1", "--timeout=0.1", *options]) != 0
    assert error in " ".join(capsys.readouterr().err.split())
    assert Settings(listen="127.0.0.1:1", has_key=True, is_insecure=True).endpoint()


def test_other_addresses_need_a_password_or_insecure() -> None:
    assert str(Settings(listen="0.0.0.0:1", password=PASSWORD.encode()).endpoint()) == "0.0.0.0:1"
    assert str(Settings(listen="0.0.0.0:1", is_insecure=True).endpoint()) == "0.0.0.0:1"


def test_clients_without_the_password_can_do_nothing(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GIMMAL_REDIS_PASSWORD", PASSWORD)
    with contextlib.ExitStack() as stack, gateway(cluster.seeds, "--max-clients=2") as port:
        script = f"AUTH x; AUTH ada {PASSWORD}; HELLO 3 AUTH default x; HELLO 3; MULTI; SUBSCRIBE a; GET a"
        assert re.findall(r"-([A-Z]+)", exchange(port, requests(script))) == ["WRONGPASS"] * 3 + ["NOAUTH"] * 4
        assert exchange(port, requests("AUTH x") * 20).count("WRONGPASS") == 16
        assert "exceeds 4,096 bytes" in exchange(port, b"*1\r\n$5000\r\n")
        assert "exceeds 4,096 bytes" in exchange(port, b"a " * 100 + b"\r\n")
        idle = [stack.enter_context(raw(port)) for _ in range(2)]
        for protocol in (2, 3):
            assert stack.enter_context(connect(port, password=PASSWORD, protocol=protocol)).set("a", 1)
        assert [connection.recv(1) for connection in idle] == [b"", b""]
        assert exchange(port, b"") == "-ERR max number of clients reached"


@pytest.mark.slow
def test_clients_have_the_permissions_of_the_gateway(tmp_path: Path) -> None:
    (file := tmp_path / "password").write_text(f"{PASSWORD}\n", encoding="utf-8")
    with LocalCluster(nodes=1, partitions=16, auth=True) as cluster:
        allowed = ["page:*", "redis-db:0:*", "redis-db:1:*"]
        key = cluster.new_key_file("gateway", read=allowed, write=allowed)
        with gateway(f"gimmal://{cluster.seeds}/?key_file={key}", f"--password-file={file}", "--share-keys") as port:
            replies = exchange(port, requests(f"AUTH {PASSWORD}; SET page:1 a; GET secret; FLUSHDB"))
            script = f"AUTH {PASSWORD}; SELECT 1; SET a 1; DBSIZE; FLUSHDB; KEYS *; FLUSHALL; SELECT 2; GET a"
            in_databases = re.sub(r" [^|]*", "", exchange(port, requests(script)))
    assert in_databases == "+OK|+OK|+OK|:1|+OK|*0|-NOPERM|+OK|-NOPERM"
    assert [reply.split()[0] for reply in replies.split("|")] == ["+OK", "+OK", "-NOPERM", "-NOPERM"]


@pytest.mark.slow
def test_a_value_without_a_string_has_a_length_for_bigkeys(gimmal_cluster: LocalCluster, gimmal_prefix: str) -> None:
    with gimmal_cluster.connect(timeout=60) as db, gateway(gimmal_cluster.seeds, "--share-keys") as port:
        db.set(gimmal_prefix, {"a": "x" * 10})
        assert exchange(port, requests(f"STRLEN {gimmal_prefix}")) == ":14"


@pytest.mark.slow
def test_a_cluster_client_routes_to_leaders_and_continues_after_a_failure() -> None:
    with LocalCluster(nodes=3, partitions=16) as cluster, contextlib.ExitStack() as stack:
        ports = dict(zip(cluster.names, free_ports(3), strict=True))
        options = [f"--gateway={name}=127.0.0.1:{port}" for name, port in ports.items()]
        for port in ports.values():
            stack.enter_context(gateway(cluster.seeds, "--share-keys", *options, port=port))
        client: Any = stack.enter_context(redis.RedisCluster("127.0.0.1", ports["n1"], socket_timeout=60))
        keys = [f"k{number}" for number in range(20)]

        def routes_to_leaders() -> bool:
            client.nodes_manager.initialize()
            return all(client.get_node_from_key(key).port == ports[cluster.leader_of(key)] for key in keys)

        wait_until(routes_to_leaders, "each key goes to the gateway beside its leader")
        assert {client.incr(key) for key in keys} == {1}
        assert (client.publish("news", 1), client.lmpop(1, "list", direction="LEFT")) == (0, None)
        assert not client.xread({"events": 0})
        assert [client.zunion(["z"]), client.sintercard(1, ["s"]), client.bzmpop(0.01, 1, ["z"], min=True)] == [
            [],
            0,
            None,
        ]
        subscriber = stack.enter_context(raw(ports["n1"]))
        subscriber.sendall(requests("PSUBSCRIBE *"))
        assert b"psubscribe" in subscriber.recv(100)
        cluster.kill(cluster.leader_of("k0"))
        assert {client.incr(key) for key in keys} == {2}
        assert client.publish("k0", "after", target_nodes=client.get_node_from_key("k0")) == 1
        assert subscriber.recv(100).endswith(b"after\r\n"), "a failover keeps the subscriber"


@pytest.mark.slow
def test_a_gateway_that_starts_during_an_outage_waits(tmp_path: Path) -> None:
    seed, listen = free_addresses(2)
    command = [sys.executable, "-m", "gimmal", "redis", f"--seeds={seed}", f"--listen={listen}", "--timeout=1"]
    for is_stopped_early in (True, False):
        with contextlib.ExitStack() as stack:
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout is not None
            assert "waiting for the cluster: no cluster table" in process.stdout.readline()
            if not is_stopped_early:
                stack.enter_context(node(tmp_path, f"--client={seed}", "--partitions=4"))
                assert f"serving Redis clients on {listen}\n" in process.stdout
            process.terminate()
            assert (process.wait(30), process.stdout.read()) == (0, "")
