"""A last phase in which one node of a healthy cluster fails, and a client measures how long it cannot write.

The node hangs, or its links fail in one direction. One limit is for its fencing. A longer one adds the random pauses
of a client that looks for the new table. If the node led the meta group, both begin with the next election.
"""

from math import inf
from random import Random
from typing import TYPE_CHECKING, Final

from gimmal.cluster.meta.rows import min_in_sync
from gimmal.cluster.table import ALIVE, PartitionRow
from tests.sim.cluster.checks.history import DONE, PENDING, SET, Operation
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.workload import partition_of
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.cluster.faults import Faults
    from tests.sim.cluster.workload import Workload
    from tests.sim.cluster.world import World

WRITABLE: Final = "partitions can be written again"
ONLY_SENDS, ONLY_RECEIVES, HANGS = "only_sends", "only_receives", "hangs"

_FENCED_WITHIN_S: Final = 2.75  # the timeout of 2 s, a heartbeat, a check of the leader, and the drift of clocks
_WRITTEN_WITHIN_S: Final = 4.5  # two pauses between table requests, and one between attempts
_WITH_ELECTIONS_S: Final = 10.0  # votes may split
_POLL_EVERY_S: Final = 0.1


def check_outage(world: "World", faults: "Faults", workload: "Workload", rng: Random) -> None:
    """Let one node fail, and check that each partition with enough other replicas accepts a write in time."""
    table = world.checks.tables.newest(HOME)
    assert table is not None
    if len(table.voters) < 3:
        return
    host, kind = rng.choice(members(world)), rng.choice((ONLY_SENDS, ONLY_SENDS, ONLY_RECEIVES, HANGS))
    _fail(world, faults, host, kind)
    raft = world.checks.raft.history(world.checks.tables.cluster_by_group[HOME])
    began_at, term = world.now, raft.term_max
    elected_at = inf if host.raft is not None and host.raft.is_leader else began_at
    world.run(world.now + rng.choice((0.01, 1.2)))  # at first the node takes writes, and later it refuses them
    writes = _write(workload, [number for number, row in enumerate(table.partitions) if _survives(row, host)])
    while writes:
        within_s = _WRITTEN_WITHIN_S if _is_fenced(world, host) else _FENCED_WITHIN_S
        if world.now > min(elected_at + within_s, began_at + _WITH_ELECTIONS_S):
            waited_s = world.now - began_at
            raise Violation(WRITABLE, f"{host.name} {kind}: partitions {sorted(writes)} wait after {waited_s:.1f} s")
        world.run(world.now + _POLL_EVERY_S)
        if raft.term_max != term:
            term, elected_at = raft.term_max, world.now
        writes = {number: write for number, write in writes.items() if write.outcome != DONE}
        writes |= _write(workload, [number for number, write in writes.items() if write.outcome != PENDING])
    world.note(f"all partitions can be written after {world.now - began_at:.1f} s")


def _fail(world: "World", faults: "Faults", host: Host, kind: str) -> None:
    world.counts[f"outages_{kind}"] += 1
    world.note(f"outage: {host.name} {kind}")
    if kind == HANGS:
        world.pause(host, 2 * _WITH_ELECTIONS_S)
    elif kind == ONLY_SENDS:
        faults.cut([([*members(world)], [host])], 2 * _WITH_ELECTIONS_S)
    else:
        faults.cut([([host], [*members(world)])], 2 * _WITH_ELECTIONS_S)


def _is_fenced(world: "World", host: Host) -> bool:
    table = world.checks.tables.newest(HOME)
    row = table.node(host.name) if table is not None else None
    return row is None or row.status != ALIVE


def _survives(row: PartitionRow, failed: Host) -> bool:
    """Return whether the in-sync replicas on the other nodes are enough to commit."""
    return sum(member.name != failed.name for member in row.in_sync) >= min_in_sync(row)


def _write(workload: "Workload", partitions: list[int]) -> dict[int, Operation]:
    """Start a write in each of these partitions, and return the writes by partition."""
    operations = workload.probe(partitions) if partitions else []
    return {partition_of(operation.key): operation for operation in operations if operation.kind == SET}
