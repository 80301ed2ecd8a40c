"""Workers take the members of a set that is often empty, while nodes are killed: each member is taken exactly once."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import cycle
from threading import Event

import pytest

from gimmal import Client, Conflict, OperationTimeout, Transaction, Unavailable
from gimmal.testing import LocalCluster

TIMEOUT_S = 60.0
WORKERS = 4
ADDED_AT_ONCE = 4


def take_with_reads(db: Client, tx: Transaction) -> int:
    return take(tx, tx.smembers("todo"))


def take_with_check(db: Client, tx: Transaction) -> int:
    tx.check("todo")
    return take(tx, db.smembers("todo"))


def take(tx: Transaction, members: set[str]) -> int:
    for member in members:
        tx.srem("todo", member)
        tx.hincrby("taken", member)
    return len(members)


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_each_member_is_taken_once(full: bool, report: Callable[[str], None]) -> None:
    """All members are taken with the reads of the transaction, and then again with `check` and the client."""
    count, kills = (10_000, 5) if full else (120, 1)
    for_each_way = [(take_with_reads, "reads"), (take_with_check, "checks")]
    with LocalCluster(3, partitions=16) as cluster, cluster.connect(timeout=TIMEOUT_S) as db:
        victims = cycle(["todo", "taken"])

        def work(function: Callable[[Client, Transaction], int], is_done: Event) -> int:
            """Return how often the set was empty."""
            empty_count = 0
            with cluster.connect(timeout=TIMEOUT_S) as own:
                while not is_done.wait(0.002):
                    with suppress(Conflict, OperationTimeout, Unavailable):  # "taken" shows what was applied
                        empty_count += not own.transact(partial(function, own))
            return empty_count

        def add_all() -> None:
            for first in range(0, count, ADDED_AT_ONCE):
                db.sadd("todo", *map(str, range(first, first + ADDED_AT_ONCE)))
                if first % (count // kills) == count // kills // 2:
                    cluster.kill(victim := cluster.leader_of(next(victims)))
                    cluster.start(victim)
                    cluster.wait_healthy(TIMEOUT_S)
                give_up_at = time.monotonic() + TIMEOUT_S
                while db.exists("todo"):
                    assert time.monotonic() < give_up_at, "the workers take the members"

        for function, way in for_each_way:
            with ThreadPoolExecutor(WORKERS) as threads:
                is_done = Event()
                workers = [threads.submit(work, function, is_done) for _ in range(WORKERS)]
                try:
                    add_all()
                finally:
                    is_done.set()
                empty_count = sum(worker.result() for worker in workers)
            assert db.hgetall("taken") == dict.fromkeys(map(str, range(count)), 1)
            report(f"with {way}: {count:,} members taken once, {kills} nodes killed, {empty_count:,} times empty")
            db.delete("taken")
