"""Processes that do not belong to the planned cluster: impostors and foreign nodes.

An impostor uses the name of an existing node on another machine. It is refused while that node is alive. Once the node
is fenced, the impostor may get the name, and the original is refused. Nobody resolves that, so such a schedule
checks only safety.
Both get the addresses of all nodes as seeds, because others may no longer reach a node under its name.

Single replicas exist only for seconds, while a cluster grows from one node. So an impostor aims at that moment.

A foreign node bootstraps its own cluster and is restarted with the seeds of the planned one. The two clusters must not
exchange any state.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from tests.sim.cluster import plan as kinds
from tests.sim.cluster.budget import Budget, complete_names
from tests.sim.cluster.clocks import HostClock
from tests.sim.cluster.host import FOREIGN, HOME, Host, Settings

if TYPE_CHECKING:
    from tests.sim.cluster.plan import Plan
    from tests.sim.cluster.world import World


_RETRY_AFTER_S = 1.0
_AIM_EVERY_S = 0.25
_AIMS_UNTIL_S = 15.0
_ORIGINAL_RETURNS_AFTER_S = 8.0


class Intruders:
    """The impostors and foreign nodes of one schedule."""

    def __init__(self, world: "World", plan: "Plan", budget: Budget) -> None:
        self._world = world
        self._plan = plan
        self._budget = budget
        self.has_impostor = False
        self.has_preceded_bootstrap = False  # the impostor has started before there was a cluster

    def begin(self) -> None:
        """Schedule the intruders of the plan."""
        rng = self._world.rng
        if kinds.IMPOSTOR in self._plan.kinds:
            self._world.plan(rng.uniform(1.0, 20.0), self._start_impostor)
            if kinds.grows_from_one_disk(self._plan):
                self._world.plan(0.0, self._aim_at_single_replica)
        if kinds.FOREIGNER in self._plan.kinds:
            self._world.plan(0.0, self._start_foreigner)

    def _seeds(self) -> tuple[str, ...]:
        """Return the seeds of the plan at their present addresses, because machines may have moved since."""
        present = {kinds.address_of(host.name): host.address for host in self._world.hosts if not host.is_impostor}
        return tuple(present.get(seed, seed) for seed in self._plan.seeds)

    def _start_impostor(self) -> None:
        rng = self._world.rng
        if self.has_impostor or self._world.now >= self._plan.heal_at:  # the check of recovery expects no new one
            return
        if not self._budget.may_join():
            self._world.plan_in(_RETRY_AFTER_S, self._start_impostor)
            return
        victim = rng.choice([host for host in self._world.hosts if host.group == HOME])
        if not self._budget.may_replace(victim):
            self._world.plan_in(_RETRY_AFTER_S, self._start_impostor)
            return
        self._impersonate(victim, self._seeds())

    def _aim_at_single_replica(self) -> None:
        """Stop a node that has single replicas as soon as the others can fence it, and start its impostor."""
        world, budget = self._world, self._budget
        if self.has_impostor or world.now > _AIMS_UNTIL_S:
            return
        world.plan_in(_AIM_EVERY_S, self._aim_at_single_replica)
        table = world.checks.tables.newest(HOME)
        hosts = [host for host in world.hosts if host.group == HOME]
        victim = next((host for host in hosts if budget.has_single_replica(host)), None)
        if table is None or len(table.voters) < 3 or victim is None:
            return
        if budget.may_crash(victim) and budget.may_replace(victim):
            world.kill(victim)
            self._impersonate(victim, tuple(host.address for host in hosts))
            world.plan_in(_ORIGINAL_RETURNS_AFTER_S, lambda: self._restart(victim))

    def _restart(self, host: Host) -> None:
        if not host.is_up and not host.retired:
            self._world.start(host)

    def _impersonate(self, victim: Host, seeds: tuple[str, ...]) -> None:
        self.has_impostor = True
        self.has_preceded_bootstrap = HOME not in self._world.checks.tables.cluster_by_group
        settings = Settings(
            name=victim.name,
            address=kinds.address_of(f"{victim.name}-twin"),
            seeds=seeds,
            expect=0,
            is_durable=self._world.rng.random() < 0.5,
            lost_after_s=self._plan.lost_after_s,
            limits=self._plan.limits,
        )
        all_addresses = tuple(machine.address for machine in self._world.hosts if machine.group == HOME)
        victim.settings = replace(victim.settings, seeds=tuple(dict.fromkeys((*self._seeds(), *all_addresses))))
        self._add("impostors", Host(settings, any_clock(self._world), is_impostor=True))

    def _start_foreigner(self) -> None:
        settings = Settings("x1", kinds.address_of("x1"), seeds=(), expect=1, is_durable=True)
        foreigner = Host(settings, any_clock(self._world), group=FOREIGN)
        self._add("foreigners", foreigner)
        self._world.plan(self._world.rng.uniform(5.0, 15.0), lambda: self._restart_foreigner(foreigner))

    def _restart_foreigner(self, foreigner: Host) -> None:
        if foreigner.is_up:
            self._world.kill(foreigner)
        seeds, lost_after_s = self._seeds(), self._plan.lost_after_s
        foreigner.settings = replace(foreigner.settings, seeds=seeds, expect=0, lost_after_s=lost_after_s)
        self._world.start(foreigner)

    def _add(self, count: str, host: Host) -> None:
        self._world.counts[count] += 1
        self._world.attach(host)
        self._world.start(host)

    def has_replaced_only_copy(self, partition: int) -> bool:
        """Return whether the impostor has taken the name of a node that has a partition's only replica, in memory.

        The cluster cannot tell that from a restart of the node, so it reports a loss. The budget prevents this only
        after the bootstrap, when it knows where the replicas are.
        """
        before = self._world.checks.tables.newest(HOME)  # the checks call this before they record the table of the loss
        if before is None or not self.has_preceded_bootstrap:
            return False
        hosts, row = self._world.hosts, before.partitions[partition]
        impostors = {host.uuid for host in hosts if host.is_impostor}
        taken = {node.name for host in hosts if host.table for node in host.table.nodes if node.uuid in impostors}
        in_memory = {host.uuid for host in hosts if not host.is_impostor and host.stored_log is None}
        replaced = [node.name for node in before.nodes if node.name in taken and node.uuid in in_memory]
        return any([name] == list(row.replicas) == complete_names(row) for name in replaced)


def any_clock(world: "World") -> HostClock:
    """Return the clock of a machine that is added during the schedule, with random errors."""
    return HostClock(world.rng.uniform(0.0, 1e6), world.rng.randint(-60_000, 60_000), 1.0)
