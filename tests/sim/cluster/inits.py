"""`gimmal init` in the simulated cluster, and the start of all nodes without their volumes.

If any machine stores replicas, the operator repeats the command until a cluster has a registered node. A copy of it may
be lost, doubled, or arrive at any later time. Sometimes a second operator asks another node at the same moment.
"""

from random import Random
from typing import TYPE_CHECKING, Final

from gimmal.admin.init import choose_coordinator
from gimmal.cluster.bootstrap import init_command
from gimmal.types import Command, NodeStatus
from gimmal.wire.messages import AdminRequest
from tests.sim.cluster.checks.table_checks import NO_SECOND_CLUSTER
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.recovery.damage import empty_directory
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.cluster.plan import Plan
    from tests.sim.cluster.world import World

_RETRY_AFTER_S: Final = 0.1
_AT_ONCE_S: Final = 1e-6
_LATE_S: Final = 25.0
_EMPTY_FOR_S: Final = 4.0  # longer than a node waits for its seeds, or for an invitation


class Inits:
    """The commands of one schedule."""

    def __init__(self, world: "World", plan: "Plan") -> None:
        self._world = world
        self._rng = Random(f"init {plan.seed}")
        self._sent: list[tuple[Host, Command]] = []
        if plan.has_logs:
            world.plan(0.0, self._repeat)
            for machine in plan.machines:
                if machine.expect == 1:  # before it hears of others, so that its cluster has to grow
                    world.plan(machine.starts_at + _AT_ONCE_S, self._round)

    def _hosts(self) -> list[Host]:
        return [host for host in self._world.hosts if host.group == HOME and not (host.retired or host.is_impostor)]

    def _repeat(self) -> None:
        if not self._world.checks.tables.has_members(HOME):
            self._world.plan_in(_RETRY_AFTER_S, self._repeat)
            self._round()

    def _round(self) -> None:
        seeds = {host.client_address: host for host in self._hosts() if host.generation}
        if not all(host.is_up for host in seeds.values()):
            return
        statuses = {address: self._status_of(host) for address, host in seeds.items()}
        address = choose_coordinator(statuses)
        if address is None or any(status["cluster"] for status in statuses.values()):
            return
        self._send(seeds[address], init_command(statuses[address]))
        if self._rng.random() < 0.3:
            address = self._rng.choice(sorted(seeds))
            self._send(seeds[address], init_command(statuses[address]))

    def _status_of(self, host: Host) -> NodeStatus:
        assert host.core is not None
        return host.core.status(host.clock.instant(self._world.now, 0.0))

    def _send(self, host: Host, command: Command) -> None:
        self._sent.append((host, command))
        delays_s = [0.0] * self._rng.choice((0, 1, 1, 1, 2))
        delays_s += [self._rng.uniform(0.0, _LATE_S)] if self._rng.random() < 0.3 else []
        for delay_s in delays_s:
            self._world.plan_in(delay_s, lambda: self._deliver(host, command))

    def _deliver(self, host: Host, command: Command) -> None:
        if host.is_up:
            self._world.counts["inits"] += 1
            self._world.note(f"gimmal init arrives at {host.name}")
            request = AdminRequest(b"", 0, 0, 0, command)
            self._world.call_in_turn(host, lambda core, now: core.receive(b"operator", request, now))

    def check_missing_volumes(self) -> None:
        """Start all nodes with empty directories, and let old commands arrive. This ends the schedule."""
        world, hosts = self._world, self._hosts()
        is_stored = all(host.settings.stores_replicas for host in hosts if host.settings.expect)
        has_others = any(host.is_up and host not in hosts for host in world.hosts)  # their cluster may be joined
        if not is_stored or has_others or not world.checks.tables.has_members(HOME):
            return
        world.counts["starts_without_volumes"] += 1
        world.checks.check_all_logs(world.hosts)
        for host in hosts:
            if host.is_up:
                world.kill(host)
        world.forget_events()  # the workloads and the other checks expect the data
        world.checks.suspend()
        for host in hosts:
            empty_directory(host, self._rng)
            world.start(host)
        world.run(world.now + _EMPTY_FOR_S)
        for host, command in self._sent:
            self._deliver(host, command)
        world.run(world.now + 1.0)
        for host in hosts:
            if host.identity.cluster:
                raise Violation(NO_SECOND_CLUSTER, f"{host.name} is in a new cluster after all volumes were lost")
