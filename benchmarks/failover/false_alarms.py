"""Counts how often a healthy node is taken for slow on an overloaded machine. The exit status is 1 if any is.

A client writes at a fixed rate. Each of the `PHASES` takes an equal part of the time.
"""

import argparse
import asyncio
import signal
import sys
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from benchmarks.failover.steady_load import KEYS, RATE, median_ms, write_steadily
from benchmarks.processes import spawn
from gimmal.testing import LocalCluster


class Phase(NamedTuple):
    """What the cluster goes through. `tag` is the prefix of the keys."""

    title: str
    sync_delay_s: float = 0.0
    tag: str = ""
    restarts: bool = False


PHASES = (
    Phase("all partitions"),
    Phase("all disks 50 ms", sync_delay_s=0.05),
    Phase("one partition", tag="{hot}"),
    Phase("all disks 200 ms", sync_delay_s=0.2),
    Phase("one partition, all disks 100 ms", sync_delay_s=0.1, tag="{hot}"),
    Phase("a node restarts", restarts=True),
)


def alarms(cluster: LocalCluster) -> list[str]:
    """Return the log lines in which a node has called itself slow."""
    return [line for name in cluster.names for line in cluster.logs(name).splitlines() if f"{name} is slow" in line]


async def run_phases(cluster: LocalCluster, seconds: float, rate: float) -> None:
    """Run each phase for `seconds`, and print a line about it."""
    async with cluster.connect_async() as client:

        async def write(tag: str, number: int) -> None:
            await client.set(f"{tag}key:{number % KEYS}", number)

        for phase in PHASES:
            for name in cluster.names:
                cluster.slow_disk(name, phase.sync_delay_s)
            if phase.restarts:
                cluster.restart(cluster.names[-1])
            writes = await write_steadily(partial(write, phase.tag), seconds, rate)
            print(f"{phase.title}: median {median_ms(writes):.0f} ms, {len(alarms(cluster))} alarms so far", flush=True)


def main() -> int:
    """Run the trial of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover.false_alarms", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0, help="duration (%(default)s)")
    parser.add_argument("--busy-loops", type=int, default=4, help="processes that only use the CPU (%(default)s)")
    parser.add_argument("--rate", type=float, default=RATE, help="writes per second (%(default)s)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the processes as after Ctrl-C
    with LocalCluster(data_dir=True) as cluster, ExitStack() as stack:
        for _ in range(options.busy_loops):
            spawn(stack, [sys.executable, "-c", "while True: pass"])
        asyncio.run(run_phases(cluster, 60 * options.minutes / len(PHASES), options.rate))
        found = alarms(cluster)
    print(*found, f"healthy nodes taken for slow: {len(found)}", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
