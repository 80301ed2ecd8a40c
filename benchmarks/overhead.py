"""Compares the rate of `gimmal bench` with that of a plain loop, which makes the same calls and checks nothing.

Both run in alternating rounds on one cluster, with the same concurrency. The exit status is 1 below the target.
"""

import argparse
import asyncio
import sys
import time
from statistics import median

import gimmal
from benchmarks.harness.report import table, verdict
from gimmal.bench.load import prepared
from gimmal.bench.plan import Plan
from gimmal.bench.workloads import CALLERS
from gimmal.testing import LocalCluster

TARGET = 0.8


async def plain_loop(db: gimmal.AsyncClient, plan: Plan, number: int, until: float) -> int:
    """Make the calls of one caller, and return their number."""
    name, value, batch, calls = f"plain:{number}", bytes(plan.value_bytes), plan.depth // 2, 0
    if plan.workload == "keys":
        while time.monotonic() < until:
            key = f"{name}:{calls // 2 % plan.depth}"
            await (db.get(key) if calls % 2 else db.incr(key))
            calls += 1
    elif plan.workload == "queue":
        queue = db.queue(name)
        while time.monotonic() < until:
            await queue.produce(value)
            calls += 1
            if not (calls + number) % batch:  # in turns, or a short round would end before its last batches
                await queue.ack_many(await queue.consume_many(batch))
    else:
        async with await db.subscribe(name, lambda _: None):
            while time.monotonic() < until:
                await db.publish(name, value)
                calls += 1
    return calls


async def measure(plan: Plan, rounds: int, seconds: float) -> list[tuple[float, float]]:
    """Return the rates of the plain loop and of the bench in each round, without a first one that warms up."""
    rates = []
    with prepared(plan) as load:
        async with gimmal.connect_async(plan.url) as db:
            for _ in range(1 + rounds):
                started = time.monotonic()
                loops = (plain_loop(db, plan, number, started + seconds) for number in range(plan.concurrency))
                plain = sum(await asyncio.gather(*loops)) / (time.monotonic() - started)
                started = time.monotonic()
                load.start()
                await asyncio.sleep(seconds)
                rates.append((plain, load.stop().served.total() / (time.monotonic() - started)))
    return rates[1:]


def main() -> None:
    """Measure all workloads, and print the medians."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overhead", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds of each workload (%(default)s)")
    parser.add_argument("--seconds", type=float, default=2.0, help="length of a round (%(default)s)")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    rows, ratios = [], []
    with LocalCluster(3, network_faults=False) as cluster:
        for workload in CALLERS:
            rates = asyncio.run(measure(Plan(cluster.seeds, workload), options.rounds, options.seconds))
            ratios.append(median(bench / plain for plain, bench in rates))
            rows.append(
                [workload, *(f"{median(each):,.0f}/s" for each in zip(*rates, strict=True)), f"{ratios[-1]:.2f}"]
            )
    print(table(("workload", "plain loop", "gimmal bench", "ratio"), rows))
    print(f"\nTarget: a ratio of {TARGET:g} is {verdict(is_met=min(ratios) >= TARGET)}.")
    sys.exit(min(ratios) < TARGET)


if __name__ == "__main__":
    main()
