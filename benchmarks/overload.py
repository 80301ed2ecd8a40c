"""Measures transactions under overload, on three local nodes: `python -m benchmarks.overload`.

It exits with 1 if a target is missed. Run it on an idle machine; it takes about two minutes.
"""

import argparse
import asyncio
import contextlib
import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import count, permutations
from statistics import median
from typing import NamedTuple

import gimmal
from benchmarks.harness.report import table, verdict
from gimmal.hashing import key_slot, partition_of
from gimmal.testing import LocalCluster

_PARTITIONS = 16
_LINK_S = 0.005
_TIMEOUT_S = 5.0
_SHARD_ROUNDS, _SHARD_TASKS, _SHARD_WARM_UP_S = 10, 20, 0.5
_LARGE_COMMITS, _LARGE_STEPS, _LARGE_TIMEOUT_S = 300, 1_000, 30.0

Steps = Callable[[gimmal.AsyncTransaction, int], None]
"""Adds the steps of a task with this number."""


class Result(NamedTuple):
    """One line of the report."""

    title: str
    measured: str
    target: str
    is_met: bool


def _tag_in(partition: int) -> str:
    tags = (f"{{{number}}}" for number in count())
    return next(tag for tag in tags if partition_of(key_slot(tag.encode()), _PARTITIONS) == partition)


_LOW, _HIGH = _tag_in(0), _tag_in(_PARTITIONS - 1)


def _on_hot_key(tx: gimmal.AsyncTransaction, task: int) -> None:
    tx.incr(f"{_LOW}hot")
    tx.incr(f"{_HIGH}{task}")


def _to_one_shard(tx: gimmal.AsyncTransaction, task: int) -> None:
    tx.incr(f"{_HIGH}{task}")
    tx.produce(f"{_LOW}shared", task)


def _to_own_shard(tx: gimmal.AsyncTransaction, task: int) -> None:
    tx.incr(f"{_HIGH}{task}")
    tx.produce(f"{_LOW}own{task}", task)


async def _rate(cluster: LocalCluster, steps: Steps, tasks: int, seconds: float, warm_up_s: float) -> float:
    """Return the commits per second of tasks that repeat a transaction. They start early in the warm-up, one by one."""
    begins_at = time.monotonic() + warm_up_s

    async def repeat(db: gimmal.AsyncClient, task: int) -> int:
        commits = 0
        await asyncio.sleep(task / tasks * min(1.0, warm_up_s / 2))
        while time.monotonic() < begins_at + seconds:
            with contextlib.suppress(gimmal.OperationTimeout):
                async with db.transaction(timeout=_TIMEOUT_S) as tx:
                    steps(tx, task)
                commits += begins_at <= time.monotonic() < begins_at + seconds
        return commits

    async with cluster.connect_async() as db:
        return sum(await asyncio.gather(*(repeat(db, task) for task in range(tasks)))) / seconds


def _hot_key(cluster: LocalCluster, seconds: float) -> Result:
    """Compare many tasks with few, from the time when the first transaction can time out."""
    few, many = (asyncio.run(_rate(cluster, _on_hot_key, tasks, seconds, _TIMEOUT_S + 1)) for tasks in (10, 400))
    measured = f"{few:.1f}, then {many:.1f} commits/s"
    return Result("one key: 10 tasks, then 400", measured, ">= 70%", many >= 0.7 * few > 0)


def _one_shard(cluster: LocalCluster, seconds: float) -> Result:
    """Compare one shard with many in short alternating rounds, so that a change of the machine's speed hits both."""
    own: list[float] = []
    shared: list[float] = []
    turns = [(_to_own_shard, own), (_to_one_shard, shared)]
    for _ in range(_SHARD_ROUNDS):
        for steps, found in turns:
            found.append(asyncio.run(_rate(cluster, steps, _SHARD_TASKS, seconds / _SHARD_ROUNDS, _SHARD_WARM_UP_S)))
        turns.reverse()
    ratio = median(one / many if many else 0.0 for one, many in zip(shared, own, strict=True))
    measured = f"{median(own):.1f}, then {median(shared):.1f} commits/s; median of {_SHARD_ROUNDS} ratios: {ratio:.0%}"
    return Result(f"{_SHARD_TASKS} tasks: a shard for each, then one for all", measured, ">= 80%", ratio >= 0.8)


def rates(seconds: float) -> Iterator[Result]:
    """Measure the rates of transactions that meet at a key or a shard, with slow links between the nodes."""
    with LocalCluster(3, partitions=_PARTITIONS) as cluster:
        for sender, receiver in permutations(cluster.names, 2):
            cluster.slow(sender, receiver, _LINK_S)
        yield _hot_key(cluster, seconds)
        yield _one_shard(cluster, seconds)


def commit_large(seeds: str) -> int:
    """Start all large transactions at once, and return how many have committed."""

    async def commit(db: gimmal.AsyncClient, number: int) -> bool:
        with contextlib.suppress(gimmal.GimmalError):
            async with db.transaction() as tx:
                for step in range(_LARGE_STEPS):
                    tx.set(f"{{{number}.{step % 2}}}{step}", step)
            return True
        return False

    async def commit_all() -> int:
        async with gimmal.connect_async(seeds, timeout=_LARGE_TIMEOUT_S) as db:
            return sum(await asyncio.gather(*(commit(db, number) for number in range(_LARGE_COMMITS))))

    return asyncio.run(commit_all())


def large_commits() -> Iterator[Result]:
    """Measure many large commits of one process, while another one reads a key of each node."""
    with (
        LocalCluster(3, partitions=_PARTITIONS, network_faults=False) as cluster,
        cluster.connect() as db,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        cluster.wait_healthy()
        cluster.wait_balanced()
        keys = list({cluster.leader_of(key): key for key in map(_tag_in, range(_PARTITIONS))}.values())
        version, longest_s, started_at = db.cluster().table_version, 0.0, time.monotonic()
        load = pool.submit(commit_large, cluster.seeds)
        while not load.done():
            asked_at = time.monotonic()
            db.get_many(keys, timeout=_LARGE_TIMEOUT_S)
            longest_s = max(longest_s, time.monotonic() - asked_at)
            time.sleep(0.01)
        measured = f"{load.result()} in {time.monotonic() - started_at:.1f} s"
        changes = db.cluster().table_version - version
    yield Result(
        f"{_LARGE_COMMITS} commits of {_LARGE_STEPS:,} steps", measured, "all", load.result() == _LARGE_COMMITS
    )
    yield Result("meanwhile: the longest read of another client", f"{longest_s:.2f} s", "< 1 s", longest_s < 1)
    yield Result("meanwhile: changes of the cluster table, such as fences", str(changes), "0", not changes)


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description="Measure transactions under overload.")
    parser.add_argument("--only", choices=("rates", "large"), help="measure only this part")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of each rate's measurement (%(default)s)")
    options = parser.parse_args()
    results = [] if options.only == "large" else list(rates(options.seconds))
    results += [] if options.only == "rates" else large_commits()
    lines = [[title, measured, target, verdict(is_met=is_met)] for title, measured, target, is_met in results]
    print(table(("load", "measured", "target", "met?"), lines))
    raise SystemExit(0 if all(result.is_met for result in results) else 1)


if __name__ == "__main__":
    main()
