"""The phase without faults: all nodes run and are connected, and every partition must recover by the product's timers.

A node gets a turn only after a message or at its next deadline. So work without a deadline is detected: it would never
be done.
"""

from typing import Final

from gimmal.cluster.meta import commands
from gimmal.cluster.table import ALIVE
from gimmal.store.keys import incr_command
from tests.sim.replication.clients import SHARED
from tests.sim.replication.node import Node
from tests.sim.replication.world import META, AlterRequest, Packet, World
from tests.sim.violation import Violation, require

WITHIN_S: Final = 30.0
_TURNS_MAX: Final = 4_000
_NEVER: Final = float("inf")


def recover(world: World) -> None:
    """End all faults, and wait until every partition has a leader, accepts writes and has all replicas in sync."""
    world.note("all faults are healed")
    world.heal()
    for node in list(world.nodes.values()):
        if not node.is_up:
            world.restart(node)
    for row in world.meta.table.nodes:
        if row.status != ALIVE:
            world.do(commands.UNFENCE, row.name, row.incarnation)
    for node in world.nodes.values():
        if node.pending_request is not None:
            world.send(Packet(node.me, META, AlterRequest(*node.pending_request)))
        world.turn(node)
    _run_until_recovered(world)
    for partition in world.partitions:
        leader = world.nodes[str(world.meta.row(partition).leader)]
        replica = leader.replica_manager.replicas[partition]
        leader.replica_manager.propose(
            replica, None, (0, 0, 0), incr_command(SHARED, 0), leader.at(world.now_s).unix_ms
        )
        world.turn(leader)
    _run_until_recovered(world)
    world.audit()


def _run_until_recovered(world: World) -> None:
    """Run until all partitions have recovered."""
    until_s, turns = world.now_s + WITHIN_S, 0
    while True:
        _deliver_all(world)
        world.transfer_leaving()
        _deliver_all(world)
        unmet = _unmet_condition(world)
        if not unmet:
            return
        deadlines = {name: node.replica_manager.next_deadline() for name, node in world.nodes.items()}
        soonest_s = min(deadlines.values())
        require(soonest_s < _NEVER, "recovery", f"no node has a deadline, and {unmet}")
        world.now_s = max(world.now_s, soonest_s)
        require(world.now_s < until_s and turns < _TURNS_MAX, "recovery", f"after {turns} turns {unmet}")
        for name, deadline_s in deadlines.items():
            if deadline_s <= world.now_s:
                turns += 1
                world.turn(world.nodes[name])


def _deliver_all(world: World) -> None:
    for _ in range(_TURNS_MAX):
        for node in world.nodes.values():
            if node.table is None or node.table.version < world.meta.table.version:
                world.apply_table(node, world.meta.table)
                world.turn(node)
        if not world.in_flight:
            return
        world.now_s += 0.0005
        world.arrive(world.in_flight.pop(0))
    raise Violation("recovery", "messages do not end")


def _unmet_condition(world: World) -> str:
    """Return the first liveness condition that is not met, or ""."""
    for partition in world.partitions:
        row = world.meta.row(partition)
        if row.leader is None:
            return f"partition {partition} has no leader"
        if row.is_moving:
            return f"partition {partition} is still being reassigned: {row}"
        if len(row.in_sync) < len(row.replicas):
            return f"partition {partition} has {row.in_sync} in sync"
        leader = world.nodes[row.leader].replica_manager.replicas[partition]
        if not leader.is_ready or leader.commit < leader.log.last:
            return f"partition {partition} has committed {leader.commit} of {leader.log.last}"
        for name in row.replicas:
            position = _position(world.nodes[name], partition)
            if position != (leader.commit, leader.log.last):
                return f"{name} has {position} of partition {partition}, its leader {leader.commit}"
    return ""


def _position(node: Node, partition: int) -> tuple[int, int]:
    replica = node.replica_manager.replicas[partition]
    return replica.commit, replica.log.last
