"""A phase in which some links stay broken, while all nodes reach the leader of the meta group.

No node is fenced then, so the replicas have to manage: each partition that has enough replicas in reach of each other
accepts writes, and the cluster table comes to rest.
"""

from collections.abc import Callable, Iterable
from itertools import combinations
from math import ceil
from random import Random
from typing import TYPE_CHECKING, Final

from gimmal.cluster.meta.rows import min_in_sync
from gimmal.cluster.table import PartitionRow, Table
from tests.sim.cluster.checks.history import DONE, Operation
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.faults import both_ways
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.node_subject import PARTITIONS
from tests.sim.cluster.workload import partition_of
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.cluster.faults import Faults
    from tests.sim.cluster.workload import Workload
    from tests.sim.cluster.world import World

_PROBE_S: Final = 5.5
_SETTLING_PROBES: Final = 2
_TABLE_CHANGES_MAX: Final = 3
_CHANGES_PER_STALLED: Final = 4
"""A partition that no replica can lead goes from one to the next, with growing pauses.

See docs/explanation/replication.md.
"""


def check_broken_links(
    world: "World", faults: "Faults", workload: "Workload", rng: Random, slow_wait_s: Callable[[], float]
) -> None:
    """Break links of a healthy cluster, and check it when it has had time to react.

    `slow_wait_s` returns how long the nodes that count as slow stay out of the in-sync sets.
    """
    hosts = [host for host in members(world) if host.raft is None or not host.raft.is_leader]
    if len(hosts) < 2:
        return
    broken = _draw_links(hosts, rng)
    world.counts["broken_link_phases"] += 1
    world.note(f"links stay broken: {[(one.name, other.name) for one, other in broken]}")
    names = {frozenset((one.name, other.name)) for one, other in broken}
    busy = rng.sample(range(PARTITIONS), PARTITIONS // 2)  # in the others, each follower still has all entries
    idle_ends = {number: _log_end(world, number) for number in range(PARTITIONS) if number not in busy}

    def woken() -> list[int]:
        return [number for number, end in idle_ends.items() if _log_end(world, number) != end]

    def settle(probes: int) -> float:
        """Keep the links broken for these probes and three more. Return the longest wait of a slow node."""
        faults.cut(both_ways(broken), (probes + 3) * _PROBE_S)
        wait_s = 0.0
        for _ in range(probes):
            for number in woken():
                del idle_ends[number]
            _probe(world, workload, busy)
            wait_s = max(wait_s, slow_wait_s())
        return wait_s

    while True:
        if wait_s := settle(_SETTLING_PROBES):
            # One more dropout can make a node count as slow. The cluster reacts again when it returns, but only once.
            settle(ceil(wait_s / _PROBE_S) + _SETTLING_PROBES)
        before = _table(world)
        _probe(world, workload, busy)
        after = _table(world)
        stalled = sum(not _can_commit(row, names) for row in after.partitions)
        changes, allowed = after.version - before.version, _TABLE_CHANGES_MAX + stalled * _CHANGES_PER_STALLED
        if changes <= allowed:
            break
        # An idle partition reacts only at its first entry, for example when a key expires. Then this measures again.
        reactions = sum(after.partitions[number].version - before.partitions[number].version for number in woken())
        if changes - reactions > allowed:
            raise Violation("the table comes to rest", f"{changes} changes in {_PROBE_S} s")
    _probe(world, workload, range(PARTITIONS))  # a leader notices a broken link when it has entries to send
    operations, table = _probe(world, workload, range(PARTITIONS)), _table(world)
    for operation in operations:
        row = table.partitions[partition_of(operation.key)]
        if operation.outcome != DONE and _can_commit(row, names):
            raise Violation("partitions survive broken links", f"{operation}: {row}")


def _log_end(world: "World", partition: int) -> int:
    return max((host.replicas[partition].last for host in members(world) if partition in host.replicas), default=0)


def _probe(world: "World", workload: "Workload", partitions: Iterable[int]) -> list[Operation]:
    """Write and read some partitions, and return the operations when they have ended."""
    operations = workload.probe(partitions)
    world.run(world.now + _PROBE_S)
    return operations


def _table(world: "World") -> Table:
    table = world.checks.tables.newest(HOME)
    assert table is not None
    return table


def _draw_links(hosts: list[Host], rng: Random) -> list[tuple[Host, Host]]:
    """Draw one link, all links of one machine, or any links."""
    pairs, isolated = list(combinations(hosts, 2)), rng.choice(hosts)
    shapes = [rng.sample(pairs, 1), [pair for pair in pairs if isolated in pair]]
    return rng.choice([*shapes, rng.sample(pairs, rng.randint(1, len(pairs)))])


def _can_commit(row: PartitionRow, broken: set[frozenset[str]]) -> bool:
    """Return whether an in-sync replica reaches enough replicas to lead the partition."""
    reached = [sum({member.name, name} not in broken for name in row.replicas) for member in row.in_sync]
    return max(reached, default=0) >= min_in_sync(row)
