"""Workers commit the transactions of their jobs in batches, and apply each of them once."""

import os
import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

import gimmal
from gimmal.errors import CLUSTER_ERRORS
from gimmal.testing import LocalCluster
from tests.integration.stopping import KILL
from tests.integration.waiting import PATIENCE_S, wait_until
from tests.integration.worker import bank
from tests.integration.worker.workers import Worker

pytestmark = pytest.mark.slow


@contextmanager
def bank_on(cluster: LocalCluster, options: str = "") -> Iterator[str]:
    """Yield the URL for workers, which have the default timeout."""
    bank.app.url = f"gimmal://{cluster.seeds}?timeout=30{options}"
    with bank.app.db:
        yield f"gimmal://{cluster.seeds}"


def ended(job: gimmal.Job[..., Any]) -> int:
    counts = job.queue.stats()
    return int(counts["completed"] + counts["dead_letter"])


def test_plain_async_and_periodic_jobs_commit_on_a_local_store(gimmal_store: str, tmp_path: Path) -> None:
    db = bank.app.db
    db.set(bank.FROZEN, "text")
    keys = [bank.FROZEN if number % 100 == 50 else "bank.orders" for number in range(300)]
    ids = bank.order.queue.produce_many([{"key": key} for key in keys])
    small, large = bank.statement.enqueue(10_000), bank.statement.enqueue(9_000_000)
    with Worker(tmp_path, gimmal_store, bank.__name__) as worker:
        worker.wait_for(r"job add \S+ completed", 297)
        worker.wait_for(r"job interest \S+ completed", 2)
        assert bank.statement.result(small, PATIENCE_S) == bytes(10_000)
        with pytest.raises(gimmal.JobFailed, match="the result cannot be stored") as raised:
            bank.statement.result(large, PATIENCE_S)
        assert worker.stop() == 0
    assert raised.value.status.attempts == 1
    assert (
        db.get("bank.orders")
        == db.get("bank.receipts")
        == len(re.findall(r"job order \S+ completed", worker.log))
        == 297
    )
    assert db.get("bank.interest") == ended(bank.interest)
    assert {letter.id for letter in bank.order.queue.dead_letters()} == set(ids[50::100])
    assert bank.order.queue.stats()["redelivered"] == 0


def test_the_jobs_of_a_batch_publish_once_if_they_commit(gimmal_store: str, tmp_path: Path) -> None:
    db = bank.app.db
    db.set(bank.FROZEN, "text")
    bank.announce.enqueue_many({"number": n, "key": bank.FROZEN if n == 20 else "bank.sum"} for n in range(50))
    with db.subscribe("bank.news") as news, Worker(tmp_path, gimmal_store, bank.__name__) as worker:
        worker.wait_for(r"job announce \S+ completed", 49)
        db.publish("bank.news", None)
        assert sorted(iter(lambda: news.get(PATIENCE_S).payload, None)) == [n for n in range(50) if n != 20]


def test_one_permission_covers_an_app_and_a_missing_one_stops_the_start(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, partitions=8, auth=True) as cluster:
        own = ["bank.*"]
        complete = cluster.new_key_file("complete", read=own, write=own, produce=own, consume=own)
        partial = cluster.new_key_file("partial", read=own, produce=own, consume=own)
        with bank_on(cluster, f"&key_file={complete}") as url:
            job_id = bank.statement.enqueue(3)
            with Worker(tmp_path, url, bank.__name__, "--only=statement", GIMMAL_KEY_FILE=str(partial)) as worker:
                assert worker.process.wait(2 * PATIENCE_S) == 1
                assert "PermissionDenied" in worker.log
            with Worker(tmp_path, url, bank.__name__, GIMMAL_KEY_FILE=str(complete)):
                assert bank.statement.result(job_id, 2 * PATIENCE_S) == bytes(3)


@pytest.mark.alone
def test_a_partition_that_is_down_repeats_no_job_and_stops_no_other_kind(tmp_path: Path) -> None:
    """Each job has a single attempt, and its lease is shorter than the wait for the commit."""
    with LocalCluster(nodes=3, partitions=8, replicas=1, data_dir=True) as cluster, bank_on(cluster) as url:
        keys = {cluster.leader_of(f"bank.{number}"): f"bank.{number}" for number in range(50)}
        sound = keys.pop(cluster.leader_of_queue("bank.add"))
        keys.pop(cluster.leader_of_queue("bank.echo"), None)
        node, unreachable = keys.popitem()
        with Worker(tmp_path, f"{url}?timeout=2.5", bank.__name__, "--only=add", "--only=echo") as worker:
            worker.wait_for("process ready")
            cluster.pause(node)
            ids = bank.add.queue.produce_many([{"key": key} for key in [sound] * 20 + [unreachable] + [sound] * 20])
            worker.wait_for("commit failed, retrying")
            assert bank.echo.result(bank.echo.enqueue("on"), PATIENCE_S) == "on"
            assert f"{ids[20]} completed" not in worker.log
            cluster.resume(node)
            worker.wait_for(r"job add \S+ completed", 41)
            assert [worker.log.count(f"added {job_id}") for job_id in ids] == [1] * 41
        assert bank.app.db.get_many([sound, unreachable]) == {sound: 40, unreachable: 1}


def read_sums(is_over: threading.Event) -> list[int]:
    sums = []
    while not is_over.wait(0.2):
        with suppress(gimmal.Conflict, *CLUSTER_ERRORS):
            sums.append(sum(bank.app.db.transact(lambda tx: tx.get_many(bank.ACCOUNTS)).values()))
    return sums


def fill_until_jobs_are_refused(worker: Worker, seconds: float) -> None:
    numbers, until = count(), time.monotonic() + seconds
    while "OutOfMemory" not in worker.log or time.monotonic() < until:
        for size in (200_000, 5_000, 100):
            with suppress(gimmal.OutOfMemory), gimmal.as_worker():
                while True:
                    bank.app.db.set(f"ballast:{next(numbers)}", bytes(size))
        bank.transfer.queue.resume()
    bank.app.db.delete_prefix("ballast:")


def test_each_transfer_is_applied_once_while_workers_and_nodes_fail(full: bool, tmp_path: Path) -> None:
    total, rounds, rng = 50_000 if full else 1_500, 6 if full else 1, Random(1)
    refused = set(range(7, total, 250))
    payloads = [
        {
            "number": number,
            "source": rng.choice(bank.ACCOUNTS),
            "target": bank.FROZEN if number in refused else rng.choice(bank.ACCOUNTS),
            "reads": number % 100 == 3,
        }
        for number in range(total)
    ]

    def wait_for_share(share: float) -> None:
        wait_until(lambda: ended(bank.transfer) >= share * total, f"{share:.0%} have ended", 6 * PATIENCE_S)

    with (
        LocalCluster(nodes=3, data_dir=True, max_memory=5_000_000 + 1_000 * total) as cluster,
        bank_on(cluster) as url,
        Worker(tmp_path, url, bank.__name__, "--only=transfer", "--processes=2", "--quiet") as worker,
        ThreadPoolExecutor() as threads,
    ):
        db, queue, is_over = bank.app.db, bank.transfer.queue, threading.Event()
        worker.wait_for("process ready", 2)
        db.set(bank.FROZEN, "text")
        queue.pause()
        ids = queue.produce_many(payloads)
        reader = threads.submit(read_sums, is_over)
        try:
            fill_until_jobs_are_refused(worker, 5 if full else 0)
            for turn in range(1, rounds + 1):
                wait_for_share(turn / (rounds + 3))
                os.kill(int(re.findall(r"\[(\d+)\] process ready", worker.log)[-1]), KILL)
                cluster.kill(node := cluster.leader_of_queue(queue.name) if turn % 2 else rng.choice(cluster.names))
                worker.wait_for("process ready", 2 + turn)
                cluster.start(node)
                cluster.wait_healthy()
            wait_for_share(1)
        finally:
            is_over.set()
        applied = db.get_many(f"bank.applied:{number}" for number in range(total))
        assert applied == {f"bank.applied:{number}": 1 for number in range(total) if number not in refused}
        assert {letter.payload["number"] for letter in queue.dead_letters(1_000)} == refused
        assert db.count("bank.result:") == len(applied)
        assert bank.transfer.result(ids[-1], 0) == total - 1
        assert set(reader.result()) == {sum(db.get_many(bank.ACCOUNTS).values())} == {0}
        print(f"{len(applied):,} applied once, {len(reader.result())} equal sums, {queue.stats()}")
