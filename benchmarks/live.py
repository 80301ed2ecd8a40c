"""Measures what live applications cost three nodes: locks, ephemeral keys, and the search for the largest keys.

`lock` runs on any release: give it the directory of an earlier build to compare with, in alternating rounds.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import gimmal
from benchmarks.builds import environment_for
from benchmarks.processes import cpu_seconds, python_call
from gimmal.testing import LocalCluster

TIMEOUT_S = 60.0
_BATCH = 5_000
_LOCK_ROUNDS, _LOCKS_PER_ROUND = 15, 200


def _nodes_cpu_s(cluster: LocalCluster) -> float:
    return sum(map(cpu_seconds, cluster.pids.values()))


def _fill(db: gimmal.Client, keys: int) -> None:
    for first in range(0, keys, _BATCH):
        db.set_many({f"key:{number:012d}": number for number in range(first, min(keys, first + _BATCH))})


def serve_locks() -> None:
    """For each line of the input, print the seconds and the CPU time of all processes for an uncontended lock."""
    with LocalCluster(network_faults=False) as cluster, cluster.connect(timeout=TIMEOUT_S) as db:
        for _ in sys.stdin:
            began_at, cpu_s = time.perf_counter(), time.process_time() + _nodes_cpu_s(cluster)
            for _ in range(_LOCKS_PER_ROUND):
                with db.lock("report"):
                    pass
            totals = time.perf_counter() - began_at, time.process_time() + _nodes_cpu_s(cluster) - cpu_s
            print(json.dumps([total / _LOCKS_PER_ROUND for total in totals]), flush=True)


def lock(earlier: Path | None) -> None:
    """Print the cost of a lock, and its ratio to that of an earlier build."""
    with ExitStack() as stack:
        command, pipe = python_call("benchmarks.live", "serve_locks"), subprocess.PIPE
        builds = [Path(gimmal.__file__).parents[1], *([earlier] if earlier else [])]
        children = [
            stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment_for(stack, build)))
            for build in builds
        ]
        rounds = [[_lock_round(child) for child in children] for _ in range(1 + _LOCK_ROUNDS)][1:]
    for index, figure in enumerate(("time", "CPU time of client and nodes")):
        text = f"lock, {figure}: {1e6 * statistics.median(one[0][index] for one in rounds):,.0f} us"
        ratio = statistics.median(one[0][index] / one[-1][index] for one in rounds)
        print(text + (f", {ratio:.2f} times that of {earlier} (target: 1.15)" if earlier else ""))


def _lock_round(child: subprocess.Popen[bytes]) -> list[float]:
    assert child.stdin is not None
    assert child.stdout is not None
    child.stdin.write(b"\n")
    child.stdin.flush()
    return list(json.loads(child.stdout.readline()))


async def ephemeral(cluster: LocalCluster, count: int, seconds: float) -> None:
    """Print the share of a core that all nodes together use, without and with the keys of one client."""

    async def share() -> float:
        began_at, cpu_s = time.perf_counter(), _nodes_cpu_s(cluster)
        await asyncio.sleep(seconds)
        return (_nodes_cpu_s(cluster) - cpu_s) / (time.perf_counter() - began_at)

    async with cluster.connect_async(timeout=TIMEOUT_S) as db, AsyncExitStack() as stack:
        idle = await share()
        blocks = [db.ephemeral(f"room:{number % 100}:{number}", number) for number in range(count)]
        for first in range(0, count, 100):
            await asyncio.gather(*(block.__aenter__() for block in blocks[first : first + 100]))
        stack.push_async_callback(lambda: asyncio.gather(*(block.__aexit__(None, None, None) for block in blocks)))
        busy = await share()
        assert len(await db.ephemerals("room:")) == count, "all keys were renewed"
    print(f"{count:,} ephemeral keys: the nodes use {busy:.1%} of a core (target: 15%), and {idle:.1%} without them")


def _times(call: Callable[[], object], goes_on: Callable[[], bool]) -> list[float]:
    """Return the sorted durations of calls, of which one begins each 2 ms."""
    times = []
    while goes_on():
        began_at = time.perf_counter()
        call()
        times.append(time.perf_counter() - began_at)
        time.sleep(max(0.0, 0.002 - times[-1]))
    return sorted(times)


def _for_a_second() -> Callable[[], bool]:
    until = time.monotonic() + 1.0
    return lambda: time.monotonic() < until


def largest(cluster: LocalCluster, keys: int) -> None:
    """Print how the search delays other calls, and what a listing of ephemeral keys costs among all those keys."""
    with cluster.connect(timeout=TIMEOUT_S) as db:
        for count in (0, keys):
            _fill(db, count)
            with db.ephemeral("room:7:ada"):
                listing_s = statistics.median(_times(lambda: db.ephemerals("room:7:"), _for_a_second()))
            print(f"listing a room among {count:,} other keys: {1e6 * listing_s:,.0f} us")
        db.set("needle", bytes(100_000))
        calls = {"get": lambda: db.get("key:000000000007"), "set": lambda: db.set("key:000000000007", 7)}
        for name, call in calls.items():
            usual_s, began_at = statistics.median(_times(call, _for_a_second())), time.monotonic()
            command = [sys.executable, "-m", "gimmal", "largest", "--json", "--seeds", cluster.seeds]
            with subprocess.Popen(command, stdout=subprocess.PIPE) as search:
                times = _times(call, lambda: search.poll() is None)
                assert json.loads(search.communicate()[0])["keys"][0]["name"] == "needle"
            took_s, p99_s = time.monotonic() - began_at, times[len(times) * 99 // 100]
            print(
                f"largest of {keys:,} keys in {took_s:.1f} s: p99 of {name} {1e6 * p99_s:,.0f} us, "
                f"which is {p99_s / usual_s:.1f} usual calls (target: 20)"
            )


def main() -> None:
    """Run the measurement of the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("lock", "ephemeral", "largest"))
    parser.add_argument("--earlier", type=Path, metavar="DIRECTORY", help="contains the package gimmal, for lock")
    parser.add_argument("--keys", type=int, help="10,000 ephemeral keys, or a million for largest")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of a sample of ephemeral (%(default)s)")
    options = parser.parse_args()
    if options.what == "lock":
        lock(options.earlier)
        return
    with LocalCluster(network_faults=False) as cluster:
        if options.what == "ephemeral":
            asyncio.run(ephemeral(cluster, options.keys or 10_000, options.seconds))
        else:
            largest(cluster, options.keys or 1_000_000)


if __name__ == "__main__":
    main()
