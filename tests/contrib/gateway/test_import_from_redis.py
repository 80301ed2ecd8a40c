"""`gimmal import --from-redis` brings the data to where the application looks for it."""

import contextlib
import json
import re
import subprocess
import tracemalloc

import pytest
import redis

from gimmal import cli
from gimmal.system.ports import free_ports
from gimmal.testing import LocalCluster
from gimmal.transfer.from_redis import connection, copying, servers, source
from gimmal.transfer.loader import Loader
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.redis_process import NEEDS_REDIS, NEEDS_VALKEY, is_listening, redis_server
from tests.contrib.gateway.talking import connect
from tests.integration.waiting import wait_until

pytestmark = [pytest.mark.slow, NEEDS_REDIS]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def port(cluster):
    with gateway(cluster.seeds, "--spread=3") as port:
        yield port


@pytest.fixture
def old(client):
    with redis_server() as port, connect(port) as old:
        old.port = port
        yield old


@pytest.fixture
def run(cluster, capsys):
    def run(url, *options):
        status = cli.main(["import", "--json", f"--seeds={cluster.seeds}", "--from-redis", url, *options])
        output, errors = capsys.readouterr()
        return status, json.loads(output), errors

    return run


def fill(old, size):
    numbers = range(size)
    old.mset({"text": "ä", "empty": "", "counter": 41, "padded": "007", b"\xff{x}": b"\0\xfe"})
    old.hset("hash", mapping={f"f{n}": n for n in numbers} | {"": b"\xff"})
    old.sadd("set", *numbers, b"\xff")
    old.zadd("zset", {f"m{n}": n / 3 for n in numbers} | {"top": "inf", "low": -1e300})
    old.rpush("list", *numbers, "a", "a")
    for n in numbers:
        old.xadd("stream", {"n": n}, id=f"{n + 1}-1")
    old.xgroup_create("stream", "workers", 0)
    old.xreadgroup("workers", "ada", {"stream": ">"}, count=size - 2)
    old.xack("stream", "workers", "1-1")
    old.xdel("stream", "2-1", f"{size}-1")
    old.xgroup_create("no entries", "idle", "$", mkstream=True)
    for key in ("text", "hash", "list", "stream"):
        old.expire(key, 1_000)


def contents(client):
    reads = {
        b"string": client.get,
        b"hash": client.hgetall,
        b"set": client.smembers,
        b"zset": lambda key: client.zrange(key, 0, -1, withscores=True),
        b"list": lambda key: client.lrange(key, 0, -1),
        b"stream": lambda key: (client.xrange(key), [group_of(client, key, one) for one in client.xinfo_groups(key)]),
    }
    return {key: (reads[client.type(key)](key), round(client.ttl(key), -3)) for key in client.scan_iter()}


def group_of(client, key, group):
    pending = client.xpending_range(key, group["name"], "-", "+", 10_000)
    return group, [(one["message_id"], one["consumer"], one["times_delivered"]) for one in pending]


@pytest.mark.parametrize(("size", "page_bytes"), [(5, 256 * 1024), (2_100, 1_000)])
def test_the_gateway_returns_each_type_also_after_a_second_run(old, client, run, monkeypatch, size, page_bytes):
    monkeypatch.setattr(source, "_PAGE_BYTES", page_bytes)
    fill(old, size)
    client.rpush("hash", "another type")
    for _ in range(2):
        status, result, errors = run(f"127.0.0.1:{old.port}")
        assert (status, errors) == (0, "")
        assert result["databases"][0]["compared"] == result["databases"][0]["in_gimmal"] == old.dbsize()
        assert contents(client) == contents(old)
    assert client.incr("counter") == 42
    assert client.xreadgroup("workers", "bob", {"stream": ">"}) == old.xreadgroup("workers", "bob", {"stream": ">"})
    with pytest.raises(redis.ResponseError, match="equal or smaller"):
        client.xadd("stream", {"n": 0}, id=f"{size}-1")


def test_each_database_keeps_its_number_unless_one_is_shared(old, port, cluster, run):
    for number in (0, 3):
        with connect(old.port, db=number) as database:
            database.mset({"name": f"database {number}", "n": number})
    url = f"redis://127.0.0.1:{old.port}"
    assert run(url + "?decode_responses=True&protocol=3")[0] == 0
    for number in (0, 3):
        with connect(port, db=number) as database:
            assert database.get("name") == b"database %d" % number
    status, result, _ = run(url, "--share-keys")
    assert status == 2
    assert "databases 0, 3" in result["message"]
    assert run(url + "/3", "--share-keys")[0] == 0
    with cluster.connect() as db:
        assert (db.pop("name"), db.pop("n")) == (b"database 3", 3)


def test_shared_keys_are_those_of_python_clients(client, cluster, run, tmp_path):
    with redis_server(options=f"--unixsocket {tmp_path}/redis") as port, connect(port) as old, cluster.connect() as db:
        fill(old, 3)
        assert run(f"unix://{tmp_path}/redis", "--share-keys")[0] == 0
        assert db.get_many(["counter", "padded"]) == {"counter": 41, "padded": b"007"}
        assert db.lrange("list", 0, -1) == [0, 1, 2, b"a", b"a"]
        assert (db.hget("hash", "f2"), db.sismember("set", "1"), db.zscore("zset", "m0")) == (2, True, 0)
        assert db.ttl("hash") > 0 > db.ttl("set")


def test_what_does_not_fit_is_named_and_the_rest_is_copied(old, client, run):
    huge = bytes(9 * 2**20)
    old.mset({"": 1, "k" * 2_000: 1, "huge": huge, "fine": 1})
    old.rpush("list", *range(5_000), huge)
    status, result, errors = run(f"127.0.0.1:{old.port}")
    (figures,) = result["databases"]
    assert (status, figures["left_out"], figures["different"]) == (1, 4, 0)
    assert "left out key 'huge'" in errors
    assert "left out key 'list'" in errors
    assert client.keys() == [b"fine"]


@pytest.mark.parametrize(
    "change",
    [
        "set counter 42",
        "hset hash f1 x",
        "zincrby zset 1 m1",
        "lset list 0 b",
        "srem set 1",
        "persist text",
        "set new 1",
    ],
)
def test_the_comparison_names_a_key_that_has_changed_meanwhile(old, run, monkeypatch, change):
    before_the_comparison(monkeypatch, lambda: old.execute_command(change))
    fill(old, 5)
    status, result, errors = run(f"127.0.0.1:{old.port}")
    assert (status, result["databases"][0]["different"]) == (1, 1)
    assert f"key '{change.split()[1]}' of database 0 differs" in errors


def test_a_second_run_names_the_keys_that_redis_has_deleted_since(old, client, run):
    old.mset({f"key {n}": n for n in range(2_500)})
    assert run(f"127.0.0.1:{old.port}")[0] == 0
    old.delete("key 1", "key 999")
    client.set("expires in Redis a moment earlier", 1, ex=9)
    status, result, errors = run(f"127.0.0.1:{old.port}")
    assert (status, result["databases"][0]["only_in_gimmal"], client.exists("key 1", "key 999")) == (1, 2, 2)
    assert "key 'key 999' of database 0 is only in gimmal" in errors


def test_a_key_that_vanishes_or_changes_its_type_between_two_reads_ends_nothing(old, client, run, monkeypatch):
    read = source.Server._with_contents

    def after_changes(server, keys):
        old.delete("text", "stream", "set")
        old.set("hash", "a string now")
        return read(server, keys)

    fill(old, 5)
    monkeypatch.setattr(source.Server, "_with_contents", after_changes)
    status, _, errors = run(f"127.0.0.1:{old.port}")
    assert (status, client.exists("text", "stream", "set", "hash"), client.get("empty")) == (1, 0, b"")
    assert "key 'hash' of database 0 differs" in errors


def test_a_command_that_redis_refuses_is_named(old, run):
    fill(old, 5)
    old.execute_command("ACL SETUSER default -hgetall")
    status, result, _ = run(f"127.0.0.1:{old.port}")
    assert status == 1
    assert "hgetall" in result["message"]


def test_a_run_after_an_interruption_leaves_no_item_twice(old, client, run, cluster, monkeypatch):
    async def interrupted(loader, commands):
        raise KeyboardInterrupt

    old.rpush("list", *[b"%0100d" % n for n in range(5_000)])
    with monkeypatch.context() as patch:
        patch.setattr(Loader, "_write_in_order", interrupted)
        assert cli.main(["import", f"--seeds={cluster.seeds}", f"--from-redis=127.0.0.1:{old.port}"]) == 130
    assert 0 < client.llen("list") < 5_000
    assert run(f"127.0.0.1:{old.port}")[0] == 0
    assert contents(client) == contents(old)


def test_a_password_comes_from_the_url_or_the_environment_and_is_never_shown(old, run, monkeypatch):
    old.config_set("requirepass", "s3cret")
    address = f"127.0.0.1:{old.port}"
    for url in (address, f"redis://:s3cret2@{address}", f"redis://:s3cret/2@{address}", f"http://:s3cret@{address}"):
        status, result, errors = run(url)
        assert status == 2
        assert "s3cret" not in result["message"] + errors
    assert run(f"redis://:s3cret@{address}")[0] == 0
    monkeypatch.setenv("REDISCLI_AUTH", "s3cret")
    assert run(address)[0] == 0


def test_an_address_without_redis_is_named(run):
    (port,) = free_ports(1)
    status, result, _ = run(f"127.0.0.1:{port}")
    assert status == 1
    assert str(port) in result["message"]


@contextlib.contextmanager
def redis_cluster(folder, program="redis-server", options=""):
    """Yield a connection to each of two primaries."""
    with contextlib.ExitStack() as stack:
        nodes, buses = [], free_ports(2)
        for bus, slots in zip(buses, [(0, 8_000), (8_001, 16_383)], strict=True):
            own = f"--cluster-enabled yes --cluster-port {bus} --cluster-config-file {folder}/{bus}.conf {options}"
            port = stack.enter_context(redis_server(program=program, options=own))
            nodes.append(node := stack.enter_context(connect(port)))
            node.port = port
            node.execute_command("CLUSTER", "ADDSLOTSRANGE", *slots)
        nodes[0].execute_command("CLUSTER", "MEET", "127.0.0.1", nodes[1].port, buses[1])
        wait_until(lambda: all(node.cluster("INFO")["cluster_state"] == "ok" for node in nodes), "the cluster is up")
        yield nodes


def before_the_comparison(monkeypatch, act):
    compare = copying.compare
    monkeypatch.setattr(copying, "compare", lambda *arguments: (act(), compare(*arguments))[1])


def test_each_primary_of_a_cluster_is_read_unless_a_slot_moves_or_lacks(client, run, tmp_path):
    with redis_cluster(tmp_path) as nodes, redis.RedisCluster("127.0.0.1", nodes[0].port) as old:
        for number in range(20):
            old.set(f"key {number}", number)
        assert all(node.dbsize() for node in nodes)
        urls = [f"127.0.0.1:{node.port}" for node in nodes]
        assert [run(url)[0] for url in urls] == [0, 0]  # the second asks each primary for all keys
        nodes[1].execute_command("CLUSTER", "SETSLOT", 0, "IMPORTING", nodes[0].execute_command("CLUSTER", "MYID"))
        assert "is moving a slot" in run(urls[0])[1]["message"]
        nodes[0].execute_command("CLUSTER", "DELSLOTS", 1, 2)
        assert "no primary for 2 of its slots" in run(urls[0])[1]["message"]
    assert client.mget([f"key {number}" for number in range(20)]) == [b"%d" % number for number in range(20)]


@NEEDS_VALKEY
def test_each_database_of_a_cluster_is_read(client, port, run, tmp_path):
    with redis_cluster(tmp_path, "valkey-server", "--cluster-databases 16") as nodes:
        for node, number, name in ((nodes[0], 0, "b"), (nodes[1], 1, "a")):
            with connect(node.port, db=number) as database:
                database.set(name, 7)
        for path, numbers in (("/1", [1]), ("", [0, 1])):
            status, result, _ = run(f"redis://127.0.0.1:{nodes[0].port}{path}")
            assert (status, [one["database"] for one in result["databases"]]) == (0, numbers)
    with connect(port, db=1) as second:
        assert (client.get("b"), second.get("a")) == (b"7", b"7")


def test_a_sentinel_is_refused_with_the_address_of_its_primary(old, run, tmp_path):
    file, (port,) = tmp_path / "sentinel.conf", free_ports(1)
    file.write_text(f"bind 127.0.0.1\nport {port}\nsentinel monitor shop 127.0.0.1 {old.port} 1\n")
    with subprocess.Popen(["redis-server", file, "--sentinel"], stdout=subprocess.DEVNULL) as sentinel:
        try:
            wait_until(lambda: is_listening(port), "the Sentinel listens")
            status, result, _ = run(f"redis://127.0.0.1:{port}/2")
        finally:
            sentinel.kill()
    assert (status, f"127.0.0.1:{old.port} for shop" in result["message"]) == (2, True)


def test_a_replica_needs_its_link_from_the_beginning_to_the_end(old, client, run, tmp_path, monkeypatch):
    def cut_link():
        old.execute_command("ACL SETUSER default -psync -sync")
        old.client_kill_filter(_type="slave")
        old.set("balance", 7)
        wait_until(lambda: replica.info()["master_link_status"] == "down", "the replica has noticed")

    def is_refused():
        status, result, _ = run(f"127.0.0.1:{port}")
        return status == 1 and f"Give the address 127.0.0.1:{old.port}" in result["message"]

    old.config_set("repl-diskless-sync-delay", 0)
    old.set("balance", 100)
    with redis_server(options=f"--replicaof 127.0.0.1 {old.port} --dir {tmp_path}") as port, connect(port) as replica:
        wait_until(lambda: replica.info()["master_link_status"] == "up", "the replica has the data")
        status, _, errors = run(f"127.0.0.1:{port}")
        assert (status, client.get("balance"), "Run --check on the primary" in errors) == (0, b"100", True)
        with monkeypatch.context() as patch:
            patch.setattr(servers, "_SILENCE_S_MAX", -1)
            assert is_refused()
        before_the_comparison(monkeypatch, cut_link)
        assert is_refused()
        client.delete("balance")
        assert is_refused()
        assert not client.exists("balance")


def test_a_server_that_loads_is_refused(run, tmp_path):
    with redis_server(options=f"--dir {tmp_path}") as port, connect(port) as old:
        old.mset(dict.fromkeys(range(5_000), 1))
        old.save()
    slowly = "--key-load-delay 10000 --loading-process-events-interval-bytes 1024"
    with redis_server(options=f"--dir {tmp_path} {slowly}") as port:
        status, result, _ = run(f"127.0.0.1:{port}")
    assert (status, "still loading" in result["message"]) == (1, True)


def test_a_server_that_restarts_empty_is_noticed(client, run, monkeypatch):
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(redis_server())
        stack.enter_context(connect(port)).set("a", 1)
        with contextlib.ExitStack() as second:
            before_the_comparison(monkeypatch, lambda: (stack.close(), second.enter_context(redis_server(port))))
            status, result, _ = run(f"127.0.0.1:{port}")
    assert (status, "was restarted" in result["message"]) == (1, True)


def test_a_database_that_begins_meanwhile_is_named(old, run, monkeypatch):
    old.set("a", 1)
    before_the_comparison(monkeypatch, lambda: old.copy("a", "a", destination_db=4))
    status, result, _ = run(f"127.0.0.1:{old.port}")
    assert (status, "database 4" in result["message"]) == (1, True)


def test_redis_may_close_idle_connections(old, client, port, run, monkeypatch):
    with connect(old.port, db=2) as database:
        database.set("a", 1)
    before_the_comparison(monkeypatch, lambda: old.client_kill_filter(_type="normal", skipme=True))
    status, result, _ = run(f"127.0.0.1:{old.port}")
    assert (status, result["databases"][0]["compared"]) == (0, 1)


@pytest.mark.parametrize("options", [(), ("--check",)])
def test_a_command_that_the_gateway_lacks_fails_unless_it_is_accepted(old, client, run, options):
    url = f"127.0.0.1:{old.port}"
    old.pfadd("visitors", "ada")
    old.eval("redis.call('setbit', 'active', 7, 1)", 0)
    old.object("encoding", "active")
    old.slowlog_get()
    with pytest.raises(redis.ResponseError):
        old.geoadd("active", (13.4, 52.5, "never served"))
    status, result, errors = run(url, *options)
    assert (status, result["commands"]["missing"]) == (1, {"OBJECT ENCODING": 1, "PFADD": 1, "SETBIT": 1})
    assert "SLOWLOG GET" in result["commands"]["of_operators"]
    assert client.dbsize() == (0 if options else 2)
    assert run(url, *options, "--accept-missing=pfadd,object")[1]["commands"]["missing"] == {"SETBIT": 1}
    assert run(url, *options, "--accept-missing", errors.split("'")[-2])[0] == 0


def hide_in_info(monkeypatch, pattern):
    """Imitate a server whose INFO lacks some lines."""
    exchange = connection.Connection._exchange

    def without_lines(self, requests):
        replies = exchange(self, requests)
        return [re.sub(pattern, b"", replies[0])] if requests[0][0] == b"INFO" else replies

    monkeypatch.setattr(connection.Connection, "_exchange", without_lines)


def test_databases_that_info_does_not_list_are_found_or_have_to_be_named(old, client, port, run, monkeypatch):
    url = f"redis://127.0.0.1:{old.port}"
    hide_in_info(monkeypatch, rb"db\d+:.*")
    assert run(url)[1]["databases"] == []
    old.set("a", 1)
    old.copy("a", "b", destination_db=15)
    status, result, errors = run(url)
    assert (status, [one["database"] for one in result["databases"]]) == (0, [0, 15])
    assert "does not tell whether fields of hashes" in errors
    with connect(port, db=15) as last:
        assert (client.get("a"), last.get("b")) == (b"1", b"1")
    with monkeypatch.context() as patch:
        before_the_comparison(patch, lambda: old.copy("a", "a", destination_db=4))
        assert "database 4" in run(url)[1]["message"]
    for denied in ("-select", "+select -dbsize"):
        old.execute_command(f"ACL SETUSER default {denied}")
        status, result, _ = run(url)
        assert (status, "redis://HOST/0" in result["message"]) == (1, True)
        status, result, _ = run(url + "/0")
        assert (status, result["databases"][0]["imported"]) == (0, 1)


def test_a_cluster_that_info_does_not_show_is_read_whole(client, run, tmp_path, monkeypatch):
    with redis_cluster(tmp_path) as nodes:
        nodes[0].set("b", 1)
        nodes[1].set("a", 2)
        hide_in_info(monkeypatch, rb"(db\d+|cluster_enabled):.*")
        assert run(f"127.0.0.1:{nodes[0].port}")[0] == 0
    assert client.mget("b", "a") == [b"1", b"2"]


@pytest.mark.parametrize("size", [5, 2_100])
def test_a_redis_without_memory_and_config_is_imported(client, run, size):
    with redis_server(options="--rename-command MEMORY m --rename-command CONFIG c") as port, connect(port) as old:
        fill(old, size)
        assert run(f"127.0.0.1:{port}", "--check")[0] == 0
        status, _, errors = run(f"127.0.0.1:{port}")
        assert (status, errors) == (0, "")
        assert ("cmdstat_hgetall" in old.info("commandstats")) == (size == 5), "a large key is read in pages"
        assert contents(client) == contents(old)


def test_a_check_names_keyspace_events_that_a_client_may_get(old, run):
    def check(*options):
        status, result, errors = run(f"127.0.0.1:{old.port}", "--check", *options)
        assert ("--accept-missing KEYSPACE-EVENTS" in errors) == bool(status)
        return status, result["settings"]["keyspace_events"]

    old.config_set("notify-keyspace-events", "Ex")
    assert check() == (0, False)
    with old.pubsub() as events:
        events.psubscribe("__keyevent@*__:expired")
        assert events.get_message(timeout=60)
    assert check() == (1, True)
    assert check("--accept-missing=keyspace-events") == (0, True)
    old.config_set("notify-keyspace-events", "")
    assert check() == (0, False)
    old.execute_command("ACL SETUSER default -config")
    assert check() == (1, None)
    assert run(f"127.0.0.1:{old.port}")[0] == 0


@pytest.mark.parametrize(
    ("limit", "policy", "evicts"),
    [("1gb", "volatile-lru", True), ("1gb", "noeviction", False), (0, "allkeys-lru", False)],
)
def test_a_check_names_eviction(old, run, limit, policy, evicts):
    old.config_set("maxmemory", limit, "maxmemory-policy", policy)
    status, result, errors = run(f"127.0.0.1:{old.port}", "--check")
    assert (status, result["settings"]["eviction"], policy in errors) == (0, evicts, evicts)


def test_a_check_measures_the_keys_without_a_cluster(old, capsys, tmp_path):
    old.mset({"text": bytes(100_000), "huge": bytes(9 * 2**20)})
    old.rpush("list", *[bytes(1_000)] * 1_000)
    command = ["import", f"--seeds=gimmal://{tmp_path}/new", "--check", f"--from-redis=127.0.0.1:{old.port}"]
    assert cli.main([*command, "--json"]) == 1
    output, errors = capsys.readouterr()
    (figures,) = json.loads(output)["databases"]
    assert (figures["keys"], figures["left_out"], "would leave out key 'huge'" in errors) == (2, 1, True)
    assert (figures["size_bytes"], figures["largest_bytes"]) == pytest.approx((1_100_000, 1_000_000), rel=0.02)
    old.delete("huge")
    assert cli.main(command) == 0
    assert "would import 2 keys" in capsys.readouterr().out
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("kind", "rule"),
    [*[(kind, "+memory") for kind in ("hashes", "hash", "list", "stream", "unfit")], ("hashes", "-memory")],
)
def test_memory_is_bounded_although_redis_underestimates_the_keys(old, run, kind, rule):
    """Redis samples the first members, or measures them compressed. Each case has 120 MB."""
    old.execute_command(f"ACL SETUSER default {rule}")
    old.config_set("list-compress-depth", 1)
    if kind == "hash":  # in this encoding, the smallest page is the whole key
        old.config_set("hash-max-listpack-value", 2**23)
    for number in range(2_000 if kind in ("list", "stream") else 0):
        old.rpush("uneven", number) if kind == "list" else old.xadd("uneven", {"n": number})
    for number in range(30):
        large = bytes(4_000_000)
        if kind == "hashes":
            old.hset(f"user {number}", mapping=dict.fromkeys(range(200), "x" * 80) | {"photo": large})
        elif kind == "unfit":
            old.append("uneven", large) if number else old.hset("one field", "a", large * 30)
        else:
            write = {"hash": (old.hset, number, large), "list": (old.rpush, large), "stream": (old.xadd, {"a": large})}
            write[kind][0]("uneven", *write[kind][1:])
    tracemalloc.start()
    try:
        _, result, _ = run(f"127.0.0.1:{old.port}", "--check")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    (figures,) = result["databases"]
    assert (figures["size_bytes"] // 10**6, figures["left_out"]) == ((0, 2) if kind == "unfit" else (120, 0))
    assert peak_bytes < 70_000_000


def test_keys_that_are_larger_than_estimated_arrive_whole(old, client, run):
    old.config_set("list-compress-depth", 1)
    old.config_set("hash-max-listpack-value", 2**23)
    large = [bytes([number]) * 3_500_000 for number in range(4)]
    old.rpush("list", *range(3_000), *large, *range(3_000))
    old.hset("hash", mapping=dict(enumerate(large)))
    old.set("text", "small")
    assert run(f"127.0.0.1:{old.port}")[0] == 0
    assert contents(client) == contents(old)


def test_tls_checks_the_certificate(client, run, tmp_path):
    key, certificate, (port,) = tmp_path / "key.pem", tmp_path / "ca.pem", free_ports(1)
    make = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=old -keyout {key} -out {certificate}"
    subprocess.run([*make.split(), "-addext", "subjectAltName=IP:127.0.0.1"], check=True, capture_output=True)
    options = f"--tls-port {port} --tls-cert-file {certificate} --tls-key-file {key} --tls-auth-clients no"
    with redis_server(options=options) as plain_port, connect(plain_port) as old:
        old.set("a", 1)
        status, result, _ = run(f"rediss://127.0.0.1:{port}")
        assert status == 1
        assert "certificate" in result["message"]
        assert run(f"rediss://127.0.0.1:{port}?ssl_ca_certs={certificate}")[0] == 0
    assert client.get("a") == b"1"
