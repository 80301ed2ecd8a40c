"""Assigns replicas to members: balanced, spread over zones, and with the fewest replicas moved.

Each member holds its quota, rounded down or up. Replicas of a partition are on different members, and spread
over the zones as evenly as the zone sizes allow.

**Quotas.** Quotas proportional to weight are not always possible: a member holds at most one replica of each partition,
and zones hold equal numbers as far as their sizes allow. Quotas are exact fractions, as near to proportional as these
limits permit: weighted max-min fairness, computed by water-filling. All members are filled to a common level times
their weight. Full members and full zones stop earlier, and zones with a lower bound start from there.

**Placement** is one minimum-cost flow from partitions, through zones, to members, that starts from the present
assignment. A new replica has a cost, an existing one has none. Among solutions with equally many moves, the one that
removes the fewest leaders wins, then the ring's order of preference.

It solves consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam, SODA 2018) for all members at once.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from math import ceil, floor
from typing import NamedTuple

from gimmal.hashing.flow import Network
from gimmal.hashing.ring import Member, NamesByPartition
from gimmal.hashing.steps import WORK_PER_STEP, Steps


class ZoneBounds(NamedTuple):
    """The minimum and maximum number of replicas of one partition in a zone. They differ by at most one."""

    min_replicas: int
    max_replicas: int


def zone_bounds(members: Sequence[Member], replication_factor: int) -> dict[str, ZoneBounds]:
    """Return the bounds of each zone for one partition: at most one replica per member, spread evenly."""
    assert 1 <= replication_factor <= len(members)
    sizes = Counter(member.zone for member in members)
    per_zone = 1  # the lowest limit for a zone under which all replicas have a place
    while sum(min(size, per_zone) for size in sizes.values()) < replication_factor:
        per_zone += 1
    return {zone: ZoneBounds(min(size, per_zone - 1), min(size, per_zone)) for zone, size in sizes.items()}


def replica_quotas(members: Sequence[Member], partitions: int, replication_factor: int) -> dict[str, Fraction]:
    """Return the quota of each member by name. `replication_factor` is at most the number of members.

    The quotas sum to `partitions` * `replication_factor`. Each is 0 to `partitions`, and the sum of each zone is within
    its bounds.

    Every rounding that respects the bounds of the zones has a valid assignment, on which `place_replicas` relies.
    Proof: list the replicas by zone and member, and assign replica k to partition k mod `partitions`. Then no partition
    gets two replicas of one member, or more of a zone than its bound.
    """
    bounds = zone_bounds(members, replication_factor)
    zones = {
        zone: _Zone(
            [member.weight for member in members if member.zone == zone],
            partitions,
            bound.min_replicas * partitions,
            bound.max_replicas * partitions,
        )
        for zone, bound in bounds.items()
    }
    level = _common_level(list(zones.values()), partitions * replication_factor)
    quotas = {}
    for member in members:
        zone_level = zones[member.zone].level_at(level)
        quotas[member.name] = min(Fraction(partitions), zone_level * member.weight)
    return quotas


@dataclass(slots=True)
class _Zone:
    """The weights of the members of a zone, and its limits for the replicas of all partitions together."""

    weights: list[int]
    max_per_member: int
    min_replicas: int
    max_replicas: int

    def level_at(self, level: Fraction) -> Fraction:
        """Return the level of this zone for a common level: limited by the zone's bounds."""
        return max(self._level_holding(self.min_replicas), min(self._level_holding(self.max_replicas), level))

    def held_at(self, level: Fraction) -> Fraction:
        inside = self.level_at(level)
        return sum((min(Fraction(self.max_per_member), inside * weight) for weight in self.weights), Fraction(0))

    def bends(self) -> list[Fraction]:
        """Return the levels at which the slope of `held_at` changes."""
        full = [Fraction(self.max_per_member, weight) for weight in self.weights]
        return [*full, self._level_holding(self.min_replicas), self._level_holding(self.max_replicas)]

    def _level_holding(self, total: int) -> Fraction:
        """Return the lowest level at which the members, limited to `max_per_member` each, hold `total` replicas."""
        free_weight = sum(self.weights)
        rest = total
        level = Fraction(0)
        for weight in sorted(self.weights, reverse=True):
            level = Fraction(rest, free_weight)
            if level * weight <= self.max_per_member:
                return level
            rest -= self.max_per_member
            free_weight -= weight
        return level


def _common_level(zones: Sequence[_Zone], total: int) -> Fraction:
    """Return the level at which the zones hold `total` replicas. `held` is linear between the bends."""
    bends = sorted([Fraction(0), *(bend for zone in zones for bend in zone.bends())])

    def held(level: Fraction) -> Fraction:
        return sum((zone.held_at(level) for zone in zones), Fraction(0))

    index = bisect_left(bends, Fraction(total), key=held)
    high = bends[index]
    if index == 0 or held(high) == total:
        return high
    low = bends[index - 1]
    return low + (total - held(low)) * (high - low) / (held(high) - held(low))


def place_replicas(
    members: Sequence[Member],
    preferences: NamesByPartition,
    held: NamesByPartition,
    replication_factor: int,
) -> Steps[list[list[str]]]:
    """Compute the names of the replicas of each partition: first the existing ones, then the new ones.

    Args:
        members: the nodes that can hold replicas.
        preferences: for each partition, the names of all members, the most preferred first.
        held: for each partition, the names of the present replicas, the leader first; former members are ignored.
        replication_factor: the number of replicas of each partition, at most one per member.
    """
    flow = _ReplicaFlow(members, len(preferences), replication_factor)
    arcs = []
    partitions_per_step = max(1, WORK_PER_STEP // len(members))
    for index, assigned in enumerate(held):
        arcs.append(flow.add_partition(index, preferences[index], assigned))
        if (index + 1) % partitions_per_step == 0:
            yield
    flow.close()
    yield from flow.network.settle()  # there is always a solution: see `replica_quotas`
    placed = []
    for index, (assigned, arc_of) in enumerate(zip(held, arcs, strict=True)):
        if (index + 1) % partitions_per_step == 0:
            yield
        chosen = [name for name, arc in arc_of.items() if flow.network.carried(arc)]
        stay = [name for name in assigned if name in chosen]
        placed.append(stay + [name for name in chosen if name not in stay])
    return placed


class _ReplicaFlow:
    """The flow network. Its vertices: members, partitions, zones, a sink, and the zones of each partition."""

    __slots__ = ("_binding", "_load", "_members", "_number", "_partitions", "_replication_factor", "_zones", "network")

    def __init__(self, members: Sequence[Member], partitions: int, replication_factor: int) -> None:
        self._members = members
        self._partitions = partitions
        self._replication_factor = replication_factor
        self._number = {member.name: number for number, member in enumerate(members)}
        self._load = [0] * len(members)
        # Only zones whose bounds exclude a choice get a vertex in each partition.
        self._binding: dict[str, ZoneBounds] = {}
        self._zones = zone_bounds(members, replication_factor)
        for zone, bounds in self._zones.items():
            size = sum(member.zone == zone for member in members)
            if len(self._zones) > 1 and bounds != ZoneBounds(0, size):
                self._binding[zone] = bounds
        self.network = Network(len(members) + partitions + len(self._zones) + 1 + partitions * len(self._binding))

    def add_partition(self, partition: int, preference: Sequence[str], assigned: Sequence[str]) -> dict[str, int]:
        """Add the arcs of a partition in the order of preference. Return the arc to each member, by name."""
        vertex = len(self._members) + partition
        self.network.excess[vertex] += self._replication_factor
        cell = len(self._members) + self._partitions + len(self._zones) + 1 + partition * len(self._binding)
        tails: dict[str, int] = {}
        present = [self._members[self._number[name]] for name in assigned if name in self._number]
        for zone, bounds in self._binding.items():
            here = sum(member.zone == zone for member in present)
            self.network.add(vertex, cell, bounds, here, 0)
            tails[zone] = cell
            cell += 1
        moved_cost = self._partitions + 1  # one move costs more than all possible changes of leader
        arcs = {}
        for name in preference:
            number = self._number[name]
            holds = name in assigned
            cost = moved_cost if not holds else -1 if name == assigned[0] else 0
            tail = tails.get(self._members[number].zone, vertex)
            arcs[name] = self.network.add(tail, number, (0, 1), int(holds), cost)
            self._load[number] += holds
        return arcs

    def close(self) -> None:
        """Add the arcs that limit the load of each member, and of each zone, so that rounding errors do not add up."""
        first_zone = len(self._members) + self._partitions
        placed = first_zone + len(self._zones)
        self.network.excess[placed] -= self._partitions * self._replication_factor
        quotas = replica_quotas(self._members, self._partitions, self._replication_factor)
        for vertex, zone in enumerate(self._zones, start=first_zone):
            numbers = [number for number, member in enumerate(self._members) if member.zone == zone]
            for number in numbers:
                quota = quotas[self._members[number].name]
                self.network.add(number, vertex, (floor(quota), ceil(quota)), self._load[number], 0)
            quota = sum((quotas[self._members[number].name] for number in numbers), Fraction(0))
            load = sum(self._load[number] for number in numbers)
            self.network.add(vertex, placed, (floor(quota), ceil(quota)), load, 0)
