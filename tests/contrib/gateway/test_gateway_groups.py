"""Consumer groups of streams: what the comparison with random commands cannot show, such as waits and large groups."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import gimmal
from gimmal.client.collections import writes
from gimmal.client.low_level import LowLevelClient
from gimmal.gateway.context import CommandContext
from gimmal.gateway.handlers import stream_groups
from gimmal.store.collection import STREAM
from tests.contrib.gateway.gateway_process import gateway
from tests.contrib.gateway.talking import assert_replies, connect
from tests.contrib.gateway.test_gateway_pipelines import in_process, replies_to
from tests.integration.waiting import wait_until

pytestmark = pytest.mark.slow


def add(client, count, value=b"v"):
    pipeline = client.pipeline(transaction=False)
    for _ in range(count):
        pipeline.xadd("events", {"field": value})
    return pipeline.execute()


def read_new(client, consumer, **options):
    streams = client.xreadgroup("workers", consumer, {"events": ">"}, **options)
    return [entry_id for _, entries in streams for entry_id, _ in entries]


def wait_until_blocked(client, count):
    wait_until(lambda: client.info()["blocked_clients"] == count, f"{count} clients wait")


@pytest.fixture(autouse=True)
def group(client):
    client.xgroup_create("events", "workers", mkstream=True)


def test_waiting_consumers_get_one_entry_each_in_their_order(client):
    with ThreadPoolExecutor(3) as pool:
        waiting = []
        for name in "abc":
            waiting.append(pool.submit(read_new, client, name, count=1, block=0))
            wait_until_blocked(client, len(waiting))
        assert read_new(client, "hasty", block=20) == []
        for consumer in waiting:
            ids = add(client, 1)
            assert consumer.result(60) == ids
    assert [one["pending"] for one in client.xinfo_consumers("events", "workers")] == [1, 1, 1, 0]


def test_a_consumer_that_has_left_gets_nothing_and_makes_way(port, client):
    with ThreadPoolExecutor(1) as pool, connect(port, single_connection_client=True) as leaving:
        leaving.connection.send_command("XREADGROUP", "GROUP", "workers", "gone", "BLOCK", 0, "STREAMS", "events", ">")
        wait_until_blocked(client, 1)
        staying = pool.submit(read_new, client, "staying", block=0)
        wait_until_blocked(client, 2)
        leaving.connection.disconnect()
        wait_until_blocked(client, 1)
        ids = add(client, 1)
        assert staying.result(60) == ids


@pytest.mark.parametrize("command", ["DEL events", "XGROUP DESTROY events workers", "SET events text"])
def test_a_wait_ends_with_its_group(client, command):
    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(read_new, client, name, block=0) for name in "ab"]
        wait_until_blocked(client, 2)
        client.execute_command(*command.split())
        for consumer in waiting:
            with pytest.raises(redis.ResponseError, match="WRONGTYPE" if "SET" in command else "NOGROUP"):
                consumer.result(60)


def test_another_gateway_continues_a_group(cluster, client):
    first, second = add(client, 2)
    assert read_new(client, "a", count=1) == [first]
    with gateway(cluster.seeds) as other_port, connect(other_port) as other:
        assert (read_new(other, "b"), other.xack("events", "workers", first, second)) == ([second], 2)


def test_many_pending_entries_are_listed_claimed_and_destroyed(client):
    ids = add(client, 2_500)
    assert read_new(client, "a", count=2_400) + read_new(client, "b") == ids
    assert client.xpending("events", "workers")["pending"] == 2_500
    assert [entry_id for entry_id, _ in client.xreadgroup("workers", "b", {"events": 0})[0][1]] == ids[2_400:]
    assert client.xautoclaim("events", "workers", "c", 0, count=1_200, justid=True) == ids[:1_200]
    assert client.xgroup_delconsumer("events", "workers", "a") == 1_200
    assert client.xgroup_destroy("events", "workers")
    client.xgroup_create("events", "workers")
    assert (client.xpending("events", "workers")["pending"], client.xlen("events")) == (0, 2_500)


def test_entries_that_exceed_a_reply_are_delivered_in_parts(client):
    ids = [add(client, 1, bytes(3_000_000))[0] for _ in range(3)]
    assert [read_new(client, "a"), read_new(client, "a")] == [ids[:2], ids[2:]]


def test_a_delivery_reads_little_more_of_a_backlog_than_fits_into_it(cluster, client, monkeypatch):
    async def read_items(*arguments):
        members, stored = await really_read(*arguments)
        counts.append(len(members))
        return members, stored

    async def use(connection):
        await replies_to(connection, "xreadgroup group workers a streams events >")

    ids, counts, really_read = add(client, 1_000, b"v" * 1_000), [], CommandContext.read_items
    monkeypatch.setattr(stream_groups, "_DELIVERED_BYTES_MAX", 300_000)
    monkeypatch.setattr(CommandContext, "read_items", read_items)
    in_process(cluster, use)
    delivered_count = client.xpending("events", "workers")["pending"]
    assert 280 < delivered_count < 300
    assert sum(counts) < 500
    assert read_new(client, "a") == ids[delivered_count:]


def test_a_stream_of_release_0_8_gets_groups(cluster, client):
    """That release stores entries and the last id, and counts nothing."""

    def add_as_then(number):
        member = number.to_bytes(8) + bytes(8)
        pairs = [(b"", low_level.values.encode(member)), (member, low_level.values.encode([b"n", b"%d" % number]))]
        low_level.run(low_level.commands.one(writes.put(b"old", STREAM, pairs, None)), None)

    with gimmal.connect(cluster.seeds) as db:
        low_level = LowLevelClient(db)
        add_as_then(1)
        assert client.xadd("old", {"n": 2}, id=2) == b"2-0"
        add_as_then(3)
    client.xgroup_create("old", "workers", 0)
    assert client.xreadgroup("workers", "a", {"old": ">"}, count=1) == [[b"old", [(b"1-0", {b"n": b"1"})]]]
    assert (client.xinfo_groups("old")[0]["lag"], client.xlen("old")) == (2, 3)


def test_a_group_survives_an_export_and_a_rename(cluster, client):
    add(client, 3)
    read_new(client, "a", count=2)
    before = client.xinfo_stream("events", full=True)
    command = [sys.executable, "-m", "gimmal"]
    lines = subprocess.check_output([*command, "export", "events", f"--seeds={cluster.seeds}"], timeout=60)
    client.delete("events")
    subprocess.run([*command, "import", f"--seeds={cluster.seeds}"], input=lines, check=True, timeout=60)
    client.rename("events", "renamed")
    assert client.xinfo_stream("renamed", full=True) == before


def test_descriptions_have_their_fields_in_the_order_of_redis(port):
    assert_replies(
        port,
        "XINFO GROUPS events",
        "*1|*12|$4|name|$7|workers|$9|consumers|:0|$7|pending|:0|$17|last-delivered-id|$3|0-0|"
        "$12|entries-read|$-1|$3|lag|:0",
    )


def test_a_client_of_redis_cluster_routes_the_commands_of_groups(port):
    with redis.RedisCluster("127.0.0.1", port) as client:
        ids = [client.xadd("events", {"field": "v"})]
        assert client.xgroup_createconsumer("events", "workers", "streams")
        assert read_new(client, "streams") == ids
        assert client.xinfo_groups("events")[0]["pending"] == 1
