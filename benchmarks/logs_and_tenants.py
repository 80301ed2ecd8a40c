"""Measures a followed log against a SET, and a queue with many tenants against one without, on three nodes in memory.

    python -m benchmarks.logs_and_tenants

The two sides of each comparison take turns, so that both meet the same machine. CPU time is that of all processes.
"""

import argparse
import asyncio
import os
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

import gimmal
from benchmarks.processes import cpu_seconds
from gimmal.testing import LocalCluster

_VALUE = bytes(100)
_ROUNDS = 10


class Cost(NamedTuple):
    """The seconds of CPU time and of wall time."""

    cpu_s: float
    wall_s: float


async def _costs(cluster: LocalCluster, *loads: Callable[[], Coroutine[Any, Any, None]]) -> list[Cost]:
    """Run the loads in turns, and return the sum for each. The first round only warms up."""

    def now() -> Cost:
        return Cost(sum(map(cpu_seconds, [os.getpid(), *cluster.pids.values()])), time.perf_counter())

    totals = [Cost(0.0, 0.0)] * len(loads)
    for number in range(_ROUNDS + 1):
        for index, load in enumerate(loads):
            before = now()
            await load()
            if number:
                totals[index] = Cost(
                    *(sum(each) for each in zip(totals[index], now(), (-s for s in before), strict=True))
                )
    return totals


async def _log(cluster: LocalCluster, count: int) -> None:
    async with cluster.connect_async() as writer, cluster.connect_async() as reader:
        arrived, calls = asyncio.Queue[bytes](), list[gimmal.FinishedCall]()
        offsets = iter(range(2**31))

        async def follow() -> None:
            async for entry in reader.follow("{k}log"):
                arrived.put_nowait(entry.value)

        async def set_keys() -> None:
            for _ in range(count):
                await writer.set("{k}key", _VALUE)

        async def stream() -> None:
            for _ in range(count):
                await writer.rpush("{k}log", _VALUE, offset=next(offsets), ttl=3600)
                assert await arrived.get() == _VALUE

        follower = asyncio.create_task(follow())
        sets, entries = await _costs(cluster, set_keys, stream)
        gimmal.add_call_hook(calls.append)
        await stream()
        gimmal.remove_call_hook(calls.append)
        follower.cancel()
    each_us = 1e6 / count / _ROUNDS
    print(f"a SET: {sets.cpu_s * each_us:.0f} µs of CPU time")
    print(f"an entry from writer to follower: {entries.cpu_s * each_us:.0f} µs, {entries.cpu_s / sets.cpu_s:.2f} SETs")
    print(f"calls for an entry: {len(calls) / count:.2f}")


async def _tenants(cluster: LocalCluster, tenants: int, messages: int) -> None:
    async with cluster.connect_async(timeout=60) as db:
        plain, fair = db.queue("{q}plain"), db.queue("{q}fair")  # with the same leader
        backlog = [_VALUE] * (messages // tenants)
        for start in range(0, tenants, 100):
            names = [f"tenant-{number}" for number in range(start, min(start + 100, tenants))]
            await asyncio.gather(*(fair.produce_many(backlog, tenant=name) for name in names))
            await plain.produce_many(backlog * len(names))

        await fair.produce("quiet", tenant="quiet")
        before = await _until_quiet(fair)
        print(f"{tenants:,} tenants and {messages:,} messages: {before:,} deliveries before that of a quiet tenant")

        async def consume(queue: gimmal.AsyncQueue[Any], batch: int, calls: int) -> None:
            for _ in range(calls):
                await queue.ack_many(await queue.consume_many(batch))

        for batch, calls in ((1, 100), (100, messages // 10_000)):
            without, with_ = await _costs(cluster, *(partial(consume, queue, batch, calls) for queue in (plain, fair)))
            print(
                f"a consumer that takes {batch} at a time: {_ROUNDS * batch * calls / with_.wall_s:,.0f} messages/s, "
                f"{without.wall_s / with_.wall_s:.0%} of its rate without tenants; "
                f"by CPU time {without.cpu_s / with_.cpu_s:.0%}"
            )


async def _until_quiet(queue: gimmal.AsyncQueue[Any]) -> int:
    count = 0
    while True:
        batch = await queue.consume_many(1_000)
        await queue.ack_many(batch)
        payloads = [message.payload for message in batch]
        if "quiet" in payloads:
            return count + payloads.index("quiet")
        count += len(batch)


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--entries", type=int, default=300, help="of a log in each round; 0: skip the log")
    parser.add_argument("--tenants", type=int, default=10_000, help="0: skip the queues")
    parser.add_argument("--messages", type=int, default=500_000, help="in each of the two queues; at least 10,000")
    options = parser.parse_args()
    with LocalCluster(nodes=3, data_dir=False, network_faults=False) as cluster:
        if options.entries:
            asyncio.run(_log(cluster, options.entries))
        if options.tenants:
            asyncio.run(_tenants(cluster, options.tenants, options.messages))


if __name__ == "__main__":
    main()
