"""The promises of a calm schedule that need no workload of their own: docs/explanation/guarantees.md#planned-changes.

No call fails, and no running node is declared failed. At the end, the cluster survives the loss of a zone.
"""

from collections import Counter
from random import Random
from typing import Any, Final

from gimmal.client.core.calls import Call
from gimmal.cluster.table import FENCED, Table
from gimmal.errors import Conflict, GimmalError, OperationTimeout, QueueNotFound, StaleLease
from tests.sim.cluster.checks.history import DONE, PENDING
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.host import HOME
from tests.sim.cluster.node_subject import PARTITIONS
from tests.sim.cluster.workload import Workload, partition_of
from tests.sim.cluster.world import World
from tests.sim.violation import Violation

NO_CALL_FAILS: Final = "no call fails"
NOT_FENCED: Final = "no running node is declared failed"
SURVIVES_ZONE: Final = "the cluster serves without any one zone"

_PROVOKED: Final = Conflict, StaleLease, QueueNotFound
"""The replies that the busy workloads ask for: they compete, settle late, and consume before they declare."""

_EXIT_IS_KNOWN_WITHIN_S: Final = 0.05  # a client sends into a closed connection for less than this
_SPREAD_WITHIN_S: Final = 60.0  # a zone that was down four times waits 40 s for its votes
_SERVES_WITHIN_S: Final = 15.0  # as after the failure of one node, votes may split
_POLL_EVERY_S: Final = 0.25


class CalmChecks:
    """Checks the errors of clients and the tables of one schedule."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._exits_at: list[float] = []

    def on_exit(self) -> None:
        """Note that a process exits now."""
        self._exits_at.append(self._world.now)

    def on_error(self, client: str, error: GimmalError, call: Call[Any] | None) -> None:
        """Raise Violation unless a client has provoked the error of its call or flow, or the promise excepts it."""
        if call is not None and call.is_publish and isinstance(error, OperationTimeout) and self._met_exit(call):
            self._world.counts["publishes_at_exits"] += 1
        elif not isinstance(error, _PROVOKED):
            raise Violation(NO_CALL_FAILS, f"{client} got {type(error).__name__}: {error}")

    def _met_exit(self, call: Call[Any]) -> bool:
        began_at = call.deadline - call.timeout
        return any(abs(began_at - exit_at) < _EXIT_IS_KNOWN_WITHIN_S for exit_at in self._exits_at)

    def on_table(self, table: Table) -> None:
        """Raise Violation if a table declares a process failed that runs, and has got no signal."""
        for host in self._world.hosts:
            row = table.node(host.name)
            is_running = host.is_up and not host.is_exiting
            if is_running and row is not None and row.status == FENCED and row.uuid == host.uuid:
                raise Violation(NOT_FENCED, f"table {table.version} has fenced {host.name}")


def check_zone_loss(world: World, workload: Workload, rng: Random) -> None:
    """With three zones, kill all nodes of one. Raise Violation unless each partition then takes writes and reads."""
    table = world.checks.tables.newest(HOME)
    assert table is not None
    drained = {row.name for row in table.nodes if not row.effective_weight}  # they get neither replicas nor votes
    zones = sorted({host.settings.zone for host in members(world) if host.name not in drained})
    if len(zones) < 3:
        return
    voters = _await_spread(world)
    rng.shuffle(zones)
    zone = max(zones, key=voters.__getitem__) if rng.random() < 0.75 else zones[0]
    world.counts["zones_killed"] += 1
    world.note(f"zone {zone} is killed")
    for host in members(world):
        if host.settings.zone == zone:
            world.kill(host)
    give_up_at, waiting = world.now + _SERVES_WITHIN_S, list(range(PARTITIONS))
    while waiting:
        operations = workload.probe(waiting)
        while any(operation.outcome == PENDING for operation in operations) and world.now < give_up_at:
            world.run(world.now + _POLL_EVERY_S)
        waiting = sorted({partition_of(operation.key) for operation in operations if operation.outcome != DONE})
        if waiting and world.now >= give_up_at:
            text = f"{zone} had {voters[zone]} of {voters.total()} voters, and partitions {waiting} do not serve"
            raise Violation(SURVIVES_ZONE, f"{text} {_SERVES_WITHIN_S:g} s after its loss")
        world.run(world.now + _POLL_EVERY_S)


def _await_spread(world: World) -> Counter[str]:
    """Give the meta group time to take a majority away from a zone, and return the voters by zone."""
    give_up_at = world.now + _SPREAD_WITHIN_S
    while True:
        table = world.checks.tables.newest(HOME)
        assert table is not None
        voters = Counter(row.zone for row in table.nodes if row.voter in table.voters)
        if 2 * max(voters.values()) < voters.total() or world.now >= give_up_at:
            return voters
        world.run(world.now + 1.0)
