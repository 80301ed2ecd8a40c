"""Assigns a leader and followers to each partition: `plan`, a pure function of the members and the previous assignment.

`planning` is the same in steps of a few milliseconds, for event loops.

- The replicas of a partition are on different members, and in different zones if there are enough zones.
- Each member holds its quota of replicas (`replicas`) and leads its share by weight (`leaders`), rounded down or up.
- The fewest replicas move from the previous assignment, then the fewest leaders change.
- The result of `plan` as the previous assignment gives the same result.

Partition sizes, traffic and health are ignored. The caller decides when replicas move.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain

from gimmal.hashing.leaders import choose_leaders
from gimmal.hashing.replicas import place_replicas
from gimmal.hashing.ring import Member, Ring
from gimmal.hashing.slots import check_partitions
from gimmal.hashing.steps import WORK_PER_STEP, Steps, run


@dataclass(frozen=True, slots=True)
class Change:
    """The difference between two assignments of one partition."""

    partition: int
    added: tuple[str, ...]
    """Names of the new replicas."""
    dropped: tuple[str, ...]
    """Names of the removed replicas."""
    leader_before: str
    leader: str


@dataclass(frozen=True, slots=True)
class Assignment:
    """The replicas of all partitions. Immutable."""

    replicas: tuple[tuple[str, ...], ...]
    """For each partition the names of its replicas, leader first; never empty, no name twice."""

    def __post_init__(self) -> None:
        for partition, names in enumerate(self.replicas):
            if not names or len(dict.fromkeys(names)) != len(names):
                raise ValueError(f"partition {partition} needs one or more different holders, not {names!r}")

    @property
    def partitions(self) -> int:
        """The number of partitions."""
        return len(self.replicas)

    def leader(self, partition: int) -> str:
        """Return the name of the member that leads a partition."""
        return self.replicas[partition][0]

    def replicas_held(self) -> dict[str, int]:
        """Return the number of replicas of each member, sorted by name, without members that have none."""
        return _count(chain.from_iterable(self.replicas))

    def partitions_led(self) -> dict[str, int]:
        """Return the number of partitions that each member leads, sorted by name, without members that lead none."""
        return _count(names[0] for names in self.replicas)

    def changes_from(self, before: "Assignment") -> tuple[Change, ...]:
        """Return the partitions whose replicas or leader differ from another assignment. The order does not matter.

        Raises:
            ValueError: the numbers of partitions differ.
        """
        if before.partitions != self.partitions:
            raise ValueError(f"cannot compare {self.partitions} partitions with {before.partitions}")
        changes = []
        for partition, (old, new) in enumerate(zip(before.replicas, self.replicas, strict=True)):
            added = tuple(name for name in new if name not in old)
            dropped = tuple(name for name in old if name not in new)
            if added or dropped or old[0] != new[0]:
                changes.append(Change(partition, added, dropped, old[0], new[0]))
        return tuple(changes)

    def replicas_moved_from(self, before: "Assignment") -> int:
        """Return the number of replicas that must be transferred to get here from another assignment."""
        return sum(len(change.added) for change in self.changes_from(before))


def plan(
    members: Iterable[Member], partitions: int, replication_factor: int, previous: Assignment | None = None
) -> Assignment:
    """Return a balanced assignment of the partitions to the members.

    Args:
        members: the nodes that can hold replicas, in any order.
        partitions: the number of partitions, a power of two from 1 to 16384.
        replication_factor: the number of replicas of each partition, at least 1; at most one per member is used.
        previous: the present assignment, which may name former members; None for a new cluster.

    Raises:
        ValueError: an argument is out of range, two members share a name, or `previous` does not fit.
    """
    return run(planning(members, partitions, replication_factor, previous))


def planning(
    members: Iterable[Member], partitions: int, replication_factor: int, previous: Assignment | None = None
) -> Steps[Assignment]:
    """Compute `plan` in steps: each `next` works for a few milliseconds. The last one returns the assignment.

    Raises:
        ValueError: as `plan`, with the first step.
    """
    check_partitions(partitions)
    if replication_factor < 1:
        raise ValueError(f"a partition needs at least one replica, not {replication_factor}")
    if previous is not None and previous.partitions != partitions:
        raise ValueError(f"cannot plan {partitions} partitions from an assignment of {previous.partitions}")
    ring = yield from Ring.building(members)
    replication_factor = min(replication_factor, len(ring.members))
    preferences = []
    for partition in range(partitions):
        preferences.append(ring.preference(partition))
        if (partition + 1) % max(1, WORK_PER_STEP // len(ring.members)) == 0:
            yield
    before = previous.replicas if previous is not None else tuple(names[:replication_factor] for names in preferences)
    assigned = yield from place_replicas(ring.members, preferences, before, replication_factor)
    total = sum(member.weight for member in ring.members)
    shares = {member.name: Fraction(partitions * member.weight, total) for member in ring.members}
    leaders = yield from choose_leaders(shares, assigned, before)
    replicas = []
    for partition, (leader, names) in enumerate(zip(leaders, assigned, strict=True)):
        replicas.append((leader, *(name for name in names if name != leader)))
        if (partition + 1) % WORK_PER_STEP == 0:
            yield
    return Assignment(tuple(replicas))


def _count(names: Iterable[str]) -> dict[str, int]:
    counts: dict[str, int] = {}
    for name in names:
        counts[name] = counts.get(name, 0) + 1
    return dict(sorted(counts.items()))
