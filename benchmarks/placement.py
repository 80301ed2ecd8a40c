"""Measures balance and data movement of the placement. Only the seconds depend on the machine."""

import platform
from collections.abc import Mapping, Sequence
from fractions import Fraction
from math import ceil, floor
from time import perf_counter

from benchmarks.harness.report import table, table_of
from gimmal.hashing import Assignment, Member, Plans, Ring, plan, planning
from gimmal.hashing.replicas import replica_quotas
from gimmal.hashing.steps import run

PARTITIONS = 256
REPLICAS = 3
SIZES = (3, 6, 12, 30, 100)
GROWS_TO = 30
SCENARIOS = {
    "no zones": ("", (1,)),
    "3 equal zones": ("abc", (1,)),
    "3 zones, 3:2:1": ("aaabbc", (1,)),
    "5 zones, 4:2:1:1:1": ("aaaabbcde", (1,)),
    "weights 1, 2, 4": ("", (1, 2, 4)),
    "5 zones and weights": ("aaaabbcde", (1, 4, 2, 1)),
}
"""The zones and the weights that members get in turn."""

LEGEND = """\
All clusters have three replicas and 256 partitions, except that those with 100 nodes have 1,024. A ratio such as 3:2:1
gives the relative sizes of the zones. The first table compares the plan for a new cluster with a plain ring. The second
shows what moves when one node joins or leaves. A ratio of 1 there can mean that the move into copysets was left to a
later plan, so the third table adds up all plans of a cluster that grows one node at a time.

| column | meaning |
| --- | --- |
| allowed | the range that the quotas allow |
| off quota | how many nodes hold or lead more or less than their rounded quota |
| busiest leader | how many partitions the busiest node leads, relative to its fair share |
| followers | how many different followers a leader has across all its partitions, on average |
| minimum | how many replicas the nearest balanced assignment would move |
| seconds | the time needed to compute the plan |"""


def partitions_for(size: int) -> int:
    """Return the number of partitions for a cluster. Those of up to 30 nodes have the same, to be comparable."""
    return PARTITIONS if size <= 30 else 1024


def timed_plans(members: Sequence[Member], partitions: int, previous: Assignment | None = None) -> tuple[Plans, str]:
    """Return the plans, and the seconds that they took."""
    started = perf_counter()
    return run(planning(members, partitions, REPLICAS, previous)), f"{perf_counter() - started:.2f}"


def balance(members: Sequence[Member]) -> dict[str, object]:
    """Return the cells about the first plan for these members."""
    partitions = partitions_for(len(members))
    plans, seconds = timed_plans(members, partitions)
    assignment = plans.preferred
    held, led = assignment.replicas_held(), assignment.partitions_led()
    quotas = replica_quotas(members, partitions, REPLICAS)
    shares = {one.name: Fraction(partitions * one.weight, sum(each.weight for each in members)) for one in members}
    ring = run(Ring.building(members))
    ring_only = Assignment(tuple(ring.preference(partition)[:REPLICAS] for partition in range(partitions)))

    def spread(counts: Mapping[str, int], fair: Mapping[str, Fraction]) -> str:
        allowed = f"{floor(min(fair.values()))} to {ceil(max(fair.values()))}"
        return f"{min(counts.values())} to {max(counts.values())} ({allowed})"

    def off_quota(counts: Mapping[str, int], fair: Mapping[str, Fraction]) -> int:
        return sum(not floor(share) <= counts.get(name, 0) <= ceil(share) for name, share in fair.items())

    def busiest(counts: Mapping[str, int]) -> str:
        return f"{float(max(count / shares[name] for name, count in counts.items())):.2f}"

    return {
        "replicas per node (allowed)": spread(held, quotas),
        "partitions led (allowed)": spread(led, shares),
        "off quota": off_quota(held, quotas) + off_quota(led, shares),
        "busiest leader, ring": busiest(ring_only.partitions_led()),
        "busiest leader, plan": busiest(led),
        "followers, ring": followers(ring_only),
        "followers, plan": followers(assignment),
        "seconds": seconds,
    }


def followers(assignment: Assignment) -> str:
    """Return the cell with the followers of a leader."""
    return f"{float(assignment.followers_per_leader()):.1f}"


def cells_of_moves(moved: int, least: int, after: Assignment) -> list[object]:
    """Return the cells that compare moves with their minimum."""
    return [f"{moved} / {least}", f"{moved / least:.2f}" if least else "-", followers(after)]


def movement(before: Assignment, members: Sequence[Member]) -> list[object]:
    """Return the cells about a change to these members."""
    plans, seconds = timed_plans(members, before.partitions, before)
    moved, least = plans.preferred.replicas_moved_from(before), plans.nearest.replicas_moved_from(before)
    return [*cells_of_moves(moved, least, plans.preferred), seconds]


def growth(members: Sequence[Member]) -> list[object]:
    """Return the cells about a cluster that begins with three of these members, and gets the others one by one."""
    assignment, moved, least = plan(members[:REPLICAS], PARTITIONS, REPLICAS), 0, 0
    for size in range(REPLICAS + 1, len(members) + 1):
        plans = run(planning(members[:size], PARTITIONS, REPLICAS, assignment))
        moved += plans.preferred.replicas_moved_from(assignment)
        least += plans.nearest.replicas_moved_from(assignment)
        assignment = plans.preferred
    return cells_of_moves(moved, least, assignment)


def main() -> None:
    """Print the tables."""
    balances, moves, growths = [], [], []
    for scenario, (zones, weights) in SCENARIOS.items():
        everyone = [
            Member(f"node-{number:03}", weights[number % len(weights)], zones[number % len(zones)] if zones else "")
            for number in range(max(SIZES) + 1)
        ]
        for size in SIZES:
            members = everyone[:size]
            balances.append({"scenario": scenario, "nodes": size, **balance(members)})
            before = plan(members, partitions_for(size), REPLICAS)
            remaining = members[: size // 2] + members[size // 2 + 1 :]
            moves.append([scenario, size, *movement(before, everyone[: size + 1]), *movement(before, remaining)])
        growths.append([scenario, *growth(everyone[:GROWS_TO])])
    change = ["ratio", "followers", "seconds"]
    parts = (
        LEGEND,
        table_of(balances),
        table(["scenario", "nodes", "join: moved / minimum", *change, "leave: moved / minimum", *change], moves),
        table(["scenario", f"growing to {GROWS_TO}: moved / minimum", "ratio", "followers at the end"], growths),
        f"CPython {platform.python_version()}, {platform.system()} {platform.machine()}, one core.",
    )
    print(*parts, sep="\n\n")


if __name__ == "__main__":
    main()
