"""Collections on real nodes: failures, memory limits, backups and maps."""

import asyncio
import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import gimmal
from gimmal import Client
from gimmal.admin.requests import ask_status
from gimmal.backup.restore import restore_backup
from gimmal.backup.writing import back_up
from gimmal.cli import main
from gimmal.testing import LocalCluster
from tests.integration.keys.contents import contents_of
from tests.integration.waiting import PATIENCE_S, wait_until

MIB = 2**20


def fill(db: Client, key: str, count: int) -> None:
    for first in range(0, count, 1_000):
        db.zadd(key, {f"member:{n}": n * 7_919 % 100_003 for n in range(first, min(count, first + 1_000))})


def status_of(cluster: LocalCluster, name: str) -> Any:
    return ask_status(cluster.addresses[name], PATIENCE_S)


def resident_bytes(cluster: LocalCluster, name: str) -> int:
    status = Path(f"/proc/{cluster.pids[name]}/status").read_text(encoding="utf-8")
    return int(re.findall(r"VmRSS:\s+(\d+) kB", status)[0]) * 1024


def fences(cluster: LocalCluster) -> set[str]:
    """Return the nodes that any node has seen fenced."""
    return {
        found for name in cluster.names for found in re.findall(r"node (\S+) \(.*\) was fenced", cluster.logs(name))
    }


def test_a_read_does_not_see_an_expired_collection(gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect() as db:
        db.zadd(key, {"a": 1}, ttl=0.05)
        wait_until(lambda: not db.zrange(key, 0, -1), "the key has expired")
        assert db.type(key) == "none"


def test_pop_leaves_a_collection_alone(gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect() as db:
        db.sadd(key, "a")
        with pytest.raises(gimmal.WrongType):
            db.pop(key)
        assert db.smembers(key) == {"a"}


def test_a_cancelled_pop_loses_no_item(gimmal_cluster: LocalCluster, key: str) -> None:
    async def use() -> None:
        async with gimmal_cluster.connect_async(timeout=PATIENCE_S) as db:
            await db.rpush(key, *range(40))
            popped = []
            for turns in range(40):
                task = asyncio.ensure_future(db.blpop(key))
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                (outcome,) = await asyncio.gather(task, return_exceptions=True)
                popped += [outcome[1]] if isinstance(outcome, tuple) else []
            assert popped + await db.lrange(key, 0, -1) == list(range(40))

    asyncio.run(use())


def test_a_pop_that_a_signal_interrupts_loses_no_item(gimmal_cluster: LocalCluster, key: str) -> None:
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
        db.rpush(key, "a", "b")
        waits = mock.Mock(side_effect=chain([KeyboardInterrupt], repeat(None)))
        with mock.patch.object(db._current_network_client(), "_wait_briefly", waits), pytest.raises(KeyboardInterrupt):
            db.blpop(key)
        assert db.lrange(key, 0, -1) == ["a", "b"]


@pytest.mark.slow
def test_a_hash_larger_than_a_message_is_read_in_pages(gimmal_cluster: LocalCluster, key: str) -> None:
    fields = {name: name.encode() * 6 * MIB for name in "abc"}
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
        for name, value in fields.items():
            db.hset(key, name, value)
        assert db.hgetall(key) == fields
        assert db.hmget(key, "c", "none", "a", "b") == [fields["c"], None, fields["a"], fields["b"]]
        db.delete(key)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_large_sorted_set_outlives_its_leader_and_moves(full: bool, report: Callable[[str], None]) -> None:
    count, has_ended = 1_000_000 if full else 20_000, threading.Event()

    def write() -> int:
        written = 0
        while not has_ended.wait(0.002):
            written += 1
            assert db.zincrby("board", 1, "counter") == written
            assert db.zadd("board", {f"new:{written}": -written}) == 1
        return written

    with LocalCluster(3, partitions=16) as cluster, cluster.connect(timeout=60) as db, ThreadPoolExecutor() as pool:
        idle_bytes = resident_bytes(cluster, "n1")
        fill(db, "board", count)
        writer, killed = pool.submit(write), cluster.leader_of("board")
        try:
            wait_until(lambda: db.zcard("board") > count + 10, "the first writes")
            cluster.kill(killed)
            wait_until(lambda: killed in fences(cluster), f"{killed} is fenced")
            cluster.start(killed)
            cluster.wait_healthy(300)
            new = cluster.add_node()
            cluster.drain(cluster.leader_of("board") if cluster.leader_of("board") != new else killed, 300)
        finally:
            has_ended.set()
        written = writer.result()
        assert (db.zcard("board"), db.zscore("board", "counter")) == (count + 1 + written, written)
        assert cluster.compare_replicas(60).is_good
        counted, real = status_of(cluster, new)["memory_bytes"], resident_bytes(cluster, new) - idle_bytes
        snapshots = sum(status_of(cluster, name)["snapshots_sent"] for name in cluster.names)
        report(
            f"{count:,} members, {2 * written:,} writes, {snapshots} snapshots, equal replicas; killed {killed}, "
            f"fenced {sorted(fences(cluster))}; {new} counts {counted / MIB:.0f} MiB and grew by {real / MIB:.0f} MiB"
        )
        assert counted > 150 * count, "the new node has the sorted set"
        if full:
            assert fences(cluster) == {killed}
            assert snapshots >= 2
            assert 0.75 < counted / real < 1.25


@pytest.mark.slow
def test_lru_evicts_an_old_collection_whole_and_no_other_key() -> None:
    others = dict.fromkeys(map(str, range(100)), 1)
    with LocalCluster(1, partitions=16, max_memory=4 * MIB, policy="lru") as cluster, cluster.connect() as db:
        fill(db, "old", 14_000)
        db.set_many(others)
        assert db.count() == 101
        fill(db, "new", 14_000)
        wait_until(lambda: not db.exists("old"), "the old collection is evicted")
        assert (db.zcard("new"), db.get_many(others), status_of(cluster, "n1")["evicted"]) == (14_000, others, 1)


@pytest.mark.slow
def test_a_full_node_refuses_new_members_and_accepts_other_writes() -> None:
    with LocalCluster(1, partitions=16, max_memory=MIB) as cluster, cluster.connect() as db:
        with pytest.raises(gimmal.OutOfMemory):
            fill(db, "board", 20_000)
        assert db.zcard("board") == 5_000
        assert status_of(cluster, "n1")["memory_bytes"] <= MIB
        assert db.zadd("board", {f"member:{number}": -1 for number in range(1_000)}, ch=True) == 1_000
        assert db.zremrangebyrank("board", 0, 2_499) == 2_500
        assert db.zadd("board", {f"new:{number}": 0 for number in range(1_000)}) == 1_000


@pytest.mark.slow
def test_backups_keep_members_and_ttl_with_another_number_of_partitions(tmp_path: Path) -> None:
    live, stopped = tmp_path / "live", tmp_path / "stopped"
    with LocalCluster(1, partitions=16, data_dir=tmp_path / "data") as cluster:
        with cluster.connect(timeout=PATIENCE_S) as db:
            fill(db, "board", 4_500)
            db.expire("board", 3_600)
            db.hset(b"files", mapping={b"a": bytes(2 * MIB), b"b": bytes(2 * MIB), b"\xff": None}, ttl=7_200)
            for number in range(50):
                db.sadd(f"tags:{number}", "red", str(number))
            db.set("plain", 1)
            expected = contents_of(db)
            back_up(db, live, PATIENCE_S)
        cluster.kill("n1")
        assert main(["backup", str(stopped), "--from-data-dir", str(tmp_path / "data" / "n1")]) == 0
    with LocalCluster(1, partitions=64) as cluster, cluster.connect(timeout=PATIENCE_S) as db:
        for path in (live, stopped):
            assert restore_backup(db, path, PATIENCE_S, replace=True) == (len(expected), 0, 0)
            assert contents_of(db) == expected
            assert [round(db.ttl(key), -3) for key in ("board", "files", "tags:0")] == [4_000, 7_000, 0]


def test_a_scan_reads_a_large_page_before_a_large_last_name(gimmal_cluster: LocalCluster) -> None:
    with gimmal_cluster.connect(timeout=PATIENCE_S) as db:
        db.hset("large names", "a" * 2 * MIB, bytes(7 * MIB))
        db.hset("large names", "z" * 8 * MIB, 1)
        assert [len(field) for field, _ in db.hscan_iter("large names")] == [2 * MIB, 8 * MIB]
        db.delete("large names")
