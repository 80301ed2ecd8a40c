"""Liveness conditions after all faults are healed: one leader, and equal tables on all nodes, with all nodes in them.

Safety alone would hold for a cluster that does nothing. So each schedule ends with a healthy network, in which these
conditions must be met within a limit of virtual time.
"""

from collections import Counter
from typing import TYPE_CHECKING

from gimmal.cluster.table import ALIVE, Table
from tests.sim.cluster.host import HOME, Host

if TYPE_CHECKING:
    from tests.sim.cluster.world import World


def voters_wanted(nodes: int, zones: list[str]) -> int:
    """Return the number of voters: 1 below three nodes, 3 from three, and 5 from five.

    It stays at 3 if one of three or more zones would have three of five voters.
    """
    sizes = Counter(zones).values()
    is_lopsided = len(sizes) >= 3 and sum(min(size, 2) for size in sizes) < 5
    return 1 if nodes < 3 else 3 if nodes < 5 or is_lopsided else 5


def members(world: "World") -> list[Host]:
    """Return the machines that must be nodes of the cluster by now."""
    return [host for host in world.hosts if host.group == HOME and host.generation and not host.retired]


def unmet_conditions(world: "World") -> list[str]:
    """Return the conditions that are not met yet."""
    hosts = members(world)
    table = world.checks.tables.newest(HOME)
    if table is None:
        return ["no cluster was bootstrapped"]
    found = [f"{host.name} is down" for host in hosts if not host.is_up]
    leaders = [host.name for host in hosts if host.is_up and host.raft is not None and host.raft.is_leader]
    if len(leaders) != 1:
        found.append(f"leaders of the meta group: {leaders or 'none'}")
    for host in hosts:
        found += _unmet_conditions_of(host, table)
    names = sorted(host.name for host in hosts)
    known = [row.name for row in table.nodes if row.status == ALIVE or row.name in names]
    if known != names:  # the rows of lost nodes are removed later
        found.append(f"the table has nodes {known}, expected {names}")
    found += world.checks.replicas.unmet_conditions(table)
    if not _has_wanted_voters(table):
        found.append(f"the voters are {table.voters}")
    return found


def without_room(world: "World") -> list[str]:
    """Return a condition for each node that tells the meta group that it has no room for replicas."""
    full = [host for host in members(world) if host.core is not None and not host.core.data.replicas_max]
    return [f"{host.name} has no room for replicas" for host in full]


def copy_progress(world: "World") -> list[object]:
    """Return figures that change whenever a node sends a new chunk of a snapshot, or stores one."""
    managers = [host.core.data.serving.replica_manager for host in members(world) if host.core is not None]
    return [
        (one.status()["snapshot_bytes_sent"], one.disk and one.disk._last_replacement_write_number) for one in managers
    ]


def _has_wanted_voters(table: Table) -> bool:
    """Return whether the voters are as many as wanted, and alive.

    If four nodes are left, a failed fifth voter stays until the operator gives it up, or for longer than a schedule.
    """
    candidates = {row.voter for row in table.nodes if row.effective_weight}
    alive = {row.voter for row in table.nodes if row.effective_weight and row.status == ALIVE}
    if len(alive) == 4 and len(table.voters) == 5:
        return alive < set(table.voters) <= candidates
    # A failed node counts for its zone until it has been fenced for long.
    zones = [[row.zone for row in table.nodes if row.voter in counted] for counted in (alive, candidates)]
    return len(table.voters) in [voters_wanted(len(alive), one) for one in zones] and alive.issuperset(table.voters)


def _unmet_conditions_of(host: Host, table: Table) -> list[str]:
    if not host.is_up:
        return []
    row = table.node(host.name)
    if row is None or row.uuid != host.uuid:
        return [f"{host.name} at {host.address} is not registered"]
    if row.status != ALIVE:
        return [f"{host.name} is fenced"]
    if host.identity.incarnation != row.incarnation:
        return [f"{host.name} uses incarnation {host.identity.incarnation}, registered is {row.incarnation}"]
    if host.table is None or host.table.version != table.version:
        version = host.table.version if host.table is not None else 0
        return [f"{host.name} has table version {version}, the newest is {table.version}"]
    if host.voter in table.voters and (host.raft is None or host.raft.commit < table.version):
        return [f"{host.name} votes, and lacks entries of the meta group: {host.raft}"]
    if host.inspector is not None and host.inspector.reports_loss():
        return [f"{host.name} reports a diverged replica"]
    return []
