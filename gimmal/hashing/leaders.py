"""Chooses the leader of each partition among its replicas: balanced by weight, with the fewest changes.

Each member leads its share of the partitions by weight, rounded down or up. If the replicas do not allow this, the
members deviate from their shares by as few partitions as possible. If the present leaders are balanced, they stay.

This is a minimum-cost flow from partitions to members. Costs, highest first: a partition outside the shares, a change
of leader, a leader that must receive the data first.

Source: Harvey et al., "Semi-matchings for bipartite graphs and load balancing" (2006).
"""

from collections import Counter
from collections.abc import Collection, Mapping
from fractions import Fraction
from itertools import chain
from math import ceil, floor
from typing import Final

from gimmal.hashing.flow import Network
from gimmal.hashing.ring import NamesByPartition
from gimmal.hashing.steps import WORK_PER_STEP, Steps

_PARTITIONS_PER_STEP: Final = WORK_PER_STEP // 4  # each has several arcs


def balance_leaders(
    weights: Mapping[str, int],
    full: Collection[str],
    assigned: NamesByPartition,
    before: NamesByPartition,
) -> Steps[list[str]]:
    """Compute `choose_leaders` for shares by weight.

    A member in `full` leads only what no other member can lead, even if those exceed their shares for it. That does not
    apply if all members are full.
    """
    able = weights.keys() - full or weights.keys()
    may_lead = [[name for name in names if name in able] or names for names in assigned]
    shares = leader_shares({name: weight * (name in able) for name, weight in weights.items()}, may_lead)
    return choose_leaders(shares, may_lead, before)


def leader_shares(weights: Mapping[str, int], assigned: NamesByPartition) -> dict[str, Fraction]:
    """Return how many partitions each member should lead: by weight, but at most as many as it has replicas.

    Args:
        weights: the weight of each member, by name; all members in `assigned` have one, and it may be 0.
        assigned: for each partition, the names of the replicas that can lead it.
    """
    held = Counter(chain.from_iterable(assigned))
    shares: dict[str, Fraction] = {}
    free, rest = dict(weights), len(assigned)
    while True:
        total = sum(free.values())
        full = [name for name, weight in free.items() if held[name] * total <= rest * weight]
        if not full or total == 0:
            return shares | {name: Fraction(rest * weight, total or 1) for name, weight in free.items()}
        for name in full:
            del free[name]
            shares[name] = Fraction(held[name])
            rest -= held[name]


def choose_leaders(
    shares: Mapping[str, Fraction], assigned: NamesByPartition, before: NamesByPartition
) -> Steps[list[str]]:
    """Compute the name of the leader of each partition.

    Args:
        shares: the number of partitions that each member should lead, by name. The sum is the number of partitions.
        assigned: for each partition, the names of its replicas, at least one.
        before: for each partition, the names of its replicas before, the leader first; may have former members.

    The replicas that `place_replicas` chooses allow balanced leaders, except for rounding when members have one or two
    replicas each. Proof: group the members by the limit on their quota: a full member, a zone at one of its bounds, or
    none. Each partition has the same number of replicas in each group, and within a group replicas are proportional to
    weight. If a set of members holds all replicas of some partitions, its part of each group's weight is at least the
    part of these partitions, and so is its part of the total weight. So its share covers these partitions.
    """
    partitions = len(assigned)
    # Each cost is higher than the sum of all lower ones.
    change_cost = partitions + 1
    outside_cost = partitions * (change_cost + 1) + 1

    # Vertices: members, partitions, and a sink.
    number_of = {name: number for number, name in enumerate(shares)}
    counted = len(shares) + partitions
    network = Network(counted + 1)
    load = [0] * len(shares)
    arcs: list[dict[str, int]] = []
    for vertex, (names, old) in enumerate(zip(assigned, before, strict=True), start=len(shares)):
        network.excess[vertex] += 1
        arcs.append({})
        for name in names:
            leads = name == old[0]
            cost = 0 if leads else change_cost if name in old else change_cost + 1
            arcs[-1][name] = network.add(vertex, number_of[name], (0, 1), int(leads), cost)
            load[number_of[name]] += leads
        if (vertex + 1) % _PARTITIONS_PER_STEP == 0:
            yield
    network.excess[counted] -= partitions
    for name, number in number_of.items():
        min_led, max_led = floor(shares[name]), ceil(shares[name])
        network.add(number, counted, (min_led, max_led), load[number], 0)
        # Two expensive arcs let a member lead more or fewer than its share, so the flow always has a solution.
        network.add(number, counted, (0, partitions), 0, outside_cost)
        network.add(counted, number, (0, min_led), 0, outside_cost)
    yield from network.settle()
    leaders = []
    for partition, arc_of in enumerate(arcs):
        leaders.append(next(name for name, arc in arc_of.items() if network.carried(arc)))
        if (partition + 1) % WORK_PER_STEP == 0:
            yield
    return leaders
