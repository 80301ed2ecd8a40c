"""The operator of a calm schedule, who drains and restarts nodes, and changes weights and the number of replicas.

The operator follows docs/how-to/operations.md, and takes no more care than it asks for. So changes overlap with each
other, and with the joins of the plan. Each procedure is a generator that yields the seconds for which it waits.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final, TypeAlias

from gimmal.admin.readiness import is_serving, risk_of_stopping
from gimmal.cluster.table import Table
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.node_subject import COPIES
from tests.sim.cluster.operator import DEFAULT_WEIGHT, Operator
from tests.sim.cluster.routine.shutdowns import Shutdowns
from tests.sim.cluster.world import World

Procedure: TypeAlias = Iterator[float]

_BEGINS_AT_S: Final = 6.0
_POLL_EVERY_S: Final = 0.25
_DOWN_FOR_S: Final = (0.2, 2.0, 8.0)  # the longest outlasts the time after which a voter is replaced


class PlannedChanges:
    """The planned changes of one schedule. None begins after `heal_at`."""

    def __init__(self, world: World, plan: kinds.Plan, operator: Operator, shutdowns: Shutdowns) -> None:
        self._world = world
        self._plan = plan
        self._operator = operator
        self._shutdowns = shutdowns
        self._rng = Random(f"planned changes {plan.seed}")
        self._replicas = COPIES  # as last requested
        self._draining: list[Host] = []
        self._restarting: list[Host] = []
        self._running: list[str] = []

    def begin(self) -> None:
        """Start a procedure for each kind of change in the plan."""
        repeated = {
            kinds.DRAINS: self._drain_any,
            kinds.WEIGHTS: self._set_weight,
            kinds.RESTARTS: self._restart_some,
            kinds.REPLICAS: self._set_replicas,
        }
        for kind, change in repeated.items():
            if kind in self._plan.kinds:
                self._start(kind, self._repeat(change))
        if kinds.REPLACEMENT in self._plan.kinds:
            self._start(kinds.REPLACEMENT, self._replace_first_nodes())

    def unfinished(self) -> list[str]:
        """Return the procedures that have not ended."""
        return [f"the operator is busy with {name}" for name in self._running]

    def restore_replicas(self) -> None:
        """Return to the default number of replicas, with which each of three zones has one."""
        if self._replicas != COPIES:
            self._replicas = COPIES
            self._operator.set_replication_factor(COPIES)

    # -- procedures -------------------------------------------------------------------------------------------

    def _start(self, name: str, procedure: Procedure) -> None:
        self._running.append(name)
        self._proceed(name, procedure)

    def _proceed(self, name: str, procedure: Procedure) -> None:
        wait_s = next(procedure, None)
        if wait_s is None:
            self._running.remove(name)
        else:
            self._world.plan_in(wait_s, partial(self._proceed, name, procedure))

    def _until(self, condition: Callable[[], bool]) -> Procedure:
        while not condition():
            yield _POLL_EVERY_S

    def _repeat(self, change: Callable[[], Procedure]) -> Procedure:
        yield _BEGINS_AT_S
        yield from self._until(lambda: self._world.checks.tables.newest(HOME) is not None)
        mean_s = self._rng.choice((2.0, 6.0))
        while (pause_s := self._rng.expovariate(1 / mean_s)) < self._plan.heal_at - self._world.now:
            yield pause_s
            yield from change()

    @property
    def _table(self) -> Table:
        table = self._world.checks.tables.newest(HOME)
        assert table is not None
        return table

    def _staying(self) -> list[Host]:
        """Return the machines whose nodes have joined, and are not being drained."""
        return [host for host in members(self._world) if self._table.node(host.name) and host not in self._draining]

    # -- placement --------------------------------------------------------------------------------------------

    def _set_weight(self) -> Procedure:
        self._world.counts["weights_changed"] += 1
        self._operator.set_weight(self._rng.choice(self._staying()).name, self._rng.choice((2, 3, DEFAULT_WEIGHT)))
        yield 0.0

    def _set_replicas(self) -> Procedure:
        """Change the number of replicas, but not during a restart: with fewer than three, each replica is needed."""
        yield from self._until(lambda: not self._restarting)
        self._world.counts["replicas_changed"] += 1
        self._replicas = number = self._rng.choice([n for n in (1, 2, 3, 3, 4, 5) if n <= len(self._staying())])
        self._operator.set_replication_factor(number)
        yield from self._until(lambda: self._table.replication_factor == number)

    def _drain_any(self) -> Procedure:
        hosts = [host for host in self._staying() if self._may_drain(host)]
        if hosts:
            yield from self._drain(self._rng.choice(hosts), stays=self._rng.random() < 0.4)

    def _replace_first_nodes(self) -> Procedure:
        """Drain all nodes that began the cluster, as soon as the others have joined. Clients have them as seeds."""
        yield max(machine.starts_at for machine in self._plan.machines)
        yield from self._until(lambda: len(self._table.nodes) == len(self._plan.machines))
        for host in [host for host in self._world.hosts if host.address in self._plan.seeds]:
            if self._may_drain(host):
                self._start(f"the drain of {host.name}", self._drain(host, stays=False))
                yield self._rng.choice((0.0, 3.0))
        self._world.counts["first_nodes_replaced"] += 1

    def _may_drain(self, host: Host) -> bool:
        """Return whether enough nodes would remain, and one in each zone."""
        others = [other for other in self._staying() if other is not host]
        has_neighbour = any(other.settings.zone == host.settings.zone for other in others)
        return host not in self._restarting and has_neighbour and len(others) >= max(COPIES, self._replicas)

    def _drain(self, host: Host, *, stays: bool) -> Procedure:
        """Drain a node and stop it. If it `stays`, the operator takes the drain back instead, also midway."""
        self._world.counts["drains"] += 1
        self._draining.append(host)
        self._operator.set_weight(host.name, 0)
        if stays:
            yield self._rng.choice((0.2, 1.5, 6.0))
            self._world.counts["drains_undone"] += 1
            self._operator.set_weight(host.name, DEFAULT_WEIGHT)
            yield 0.5
            yield from self._until(lambda: self._weight_of(host) > 0)
        else:
            yield from self._until(lambda: self._is_drained(host))
            yield from self._stop([host])
            host.retired = True
            self._world.counts["drained_nodes_stopped"] += 1
            self._update_seeds()
        self._draining.remove(host)

    def _weight_of(self, host: Host) -> int:
        row = self._table.node(host.name)
        return row.effective_weight if row is not None else 0

    def _is_drained(self, host: Host) -> bool:
        """Return whether `gimmal drain` would return: the node has neither a replica nor a vote."""
        table = self._table
        has_replica = any(host.name in row.assigned for row in table.partitions)
        return not (self._weight_of(host) or has_replica or host.voter in table.voters)

    def _update_seeds(self) -> None:
        """Correct `--join` on all machines, for their next start. Without a disk, they also lose their `--expect`."""
        seeds = tuple(host.address for host in members(self._world))
        for host in self._world.hosts:
            expect = host.settings.expect if host.settings.is_durable else 0
            host.settings = replace(host.settings, seeds=seeds, expect=expect)

    # -- restarts ---------------------------------------------------------------------------------------------

    def _restart_some(self) -> Procedure:
        """Restart all nodes of a zone together, or some nodes one after the other without a pause."""
        hosts = self._staying()
        self._rng.shuffle(hosts)
        zone = hosts[0].settings.zone
        if zone and self._rng.random() < 0.5:
            groups = [[host for host in hosts if host.settings.zone == zone]]
        else:
            groups = [[host] for host in hosts[: self._rng.choice((1, 3, len(hosts)))]]
        for group in groups:
            give_up_at = min(self._world.now + 10.0, self._plan.heal_at)
            while self._world.now < give_up_at and not self._may_stop(group):
                yield _POLL_EVERY_S
            if self._world.now < give_up_at:
                yield from self._restart(group)

    def _restart(self, hosts: list[Host]) -> Procedure:
        self._world.counts["zones_restarted" if len(hosts) > 1 else "nodes_restarted"] += 1
        self._restarting = hosts
        self._update_seeds()
        yield from self._stop(hosts)
        yield self._rng.choice(_DOWN_FOR_S) * self._rng.uniform(0.8, 1.2)
        for host in hosts:
            self._world.start(host)
            yield self._rng.uniform(0.0, 0.3)
        yield from self._until(lambda: all(map(self._passes_health_check, hosts)))
        self._restarting = []

    def _stop(self, hosts: list[Host]) -> Procedure:
        for host in hosts:
            self._shutdowns.stop(host)
        yield from self._until(lambda: not any(host.is_up for host in hosts))

    def _may_stop(self, hosts: list[Host]) -> bool:
        """Return whether `gimmal health --in-sync` passes on some nodes, and a majority of everything is elsewhere."""
        table, names = self._table, {host.name for host in hosts}
        if self._replicas < COPIES or any(host in self._draining or host.retired for host in hosts):
            return False
        groups = [group for row in table.partitions for group in (row.replicas, row.target)]
        voters = [row.name for row in table.nodes if row.voter in table.voters]
        is_minority = all(2 * len(names.intersection(group)) < len(group) for group in (*groups, voters))
        stays_minority = all(2 * self._most_replicas_on(names, group) < self._replicas for group in groups)
        return is_minority and stays_minority and all(map(self._passes_health_check, hosts))

    def _most_replicas_on(self, names: set[str], replicas: tuple[str, ...]) -> int:
        """Return how many of the requested replicas of a partition some nodes may get, as `gimmal doctor` does."""
        added = max(0, self._replicas - len(replicas))
        return min(len(names), len(names.intersection(replicas)) + added)

    def _passes_health_check(self, host: Host) -> bool:
        assert host.core is not None
        status = host.core.status(host.clock.instant(self._world.now, 0.0))
        return is_serving(status) and not risk_of_stopping(status)
