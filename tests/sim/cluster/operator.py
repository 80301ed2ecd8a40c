"""The operator of the simulated cluster: drains and gives up nodes, recovers partitions, and changes the replicas.

A command goes to a random node each second, until the newest table shows its effect or the cluster refuses it for good.

The loss of a machine waits until the crash budget allows it. So it is the one fault that may come after the healing.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any, Final

from gimmal.cluster.meta import command_table, commands, partition_commands
from gimmal.cluster.table import COMPLETE, PartitionRow, Table
from gimmal.wire.messages import AdminRequest
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.budget import Budget
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.node_subject import COPIES

if TYPE_CHECKING:
    from tests.sim.cluster.plan import Plan
    from tests.sim.cluster.world import World

_RETRY_AFTER_S: Final = 1.0
DEFAULT_WEIGHT: Final = -1
_LOST_SOON_S: Final = 10.0


class Operator:
    """The operator of one schedule."""

    def __init__(self, world: "World", plan: "Plan", budget: Budget) -> None:
        self._world = world
        self._plan = plan
        self._budget = budget
        self._rng = Random(f"operator {plan.seed}")
        self._weights: dict[str, int] = {}  # the last weight that was requested for each node
        self._replication_factor = COPIES  # likewise
        self.recovered_without_loss: set[int] = set()  # `gimmal recover` has said that no loss is to be expected
        self.lost_at = -inf  # when a machine was lost for good
        self._is_loss_postponed = False

    def begin(self) -> None:
        """Schedule the operations of the plan."""
        steps = {kinds.DRAIN: self._drain, kinds.LOSE: self._lose, kinds.FACTOR: self._set_replication_factor}
        for kind, step in steps.items():
            if kind in self._plan.kinds:
                self._world.plan(self._rng.uniform(6.0, 0.8 * self._plan.heal_at), step)

    def begin_repairs(self) -> None:
        """Do what the documentation asks of an operator after faults, now and after a later loss of a machine."""
        self._replace_lost_seeds()
        self._recover()

    @contextmanager
    def postponing_loss(self) -> Iterator[None]:
        """Lose no machine during a check that the cluster is at rest: it has to react to a loss."""
        self._is_loss_postponed = True
        yield
        self._is_loss_postponed = False

    # -- operations -------------------------------------------------------------------------------------------

    def _drain(self) -> None:
        """Drain a node. In most schedules it gets replicas again later."""
        table = self._world.checks.tables.newest(HOME)
        lost = {host.name for host in self._world.hosts if host.retired}
        rows = table.nodes if table is not None else ()
        names = [row.name for row in rows if row.effective_weight and row.name not in lost]
        if len(names) <= COPIES:
            return  # the others could not take its replicas
        name = self._rng.choice(names)
        if not self._budget.may_leave(name):
            return
        self._world.counts["drains"] += 1
        self.set_weight(name, 0)
        if self._rng.random() < 0.7:
            delay_s = self._rng.choice((1.5, 4.0, 10.0))
            self._world.plan_in(delay_s, lambda: self.set_weight(name, DEFAULT_WEIGHT))

    def set_weight(self, name: str, weight: int) -> None:
        """Request a weight until the table has it, or until another one is requested."""
        self._weights[name] = weight
        is_done = lambda table: _weight_of(table, name) in (weight, None) or self._weights[name] != weight  # noqa: E731
        self._order(commands.set_weight_command(name, weight), is_done)

    def _lose(self) -> None:
        """Remove a machine with its disk. The operator may give up its node, so that it is replaced at once."""
        hosts = [host for host in self._world.hosts if host.group == HOME and host.is_up and not host.is_impostor]
        names = [host.name for host in hosts]
        hosts = [host for host in hosts if names.count(host.name) == 1]
        if len(hosts) <= COPIES:
            return
        host = self._rng.choice(hosts)
        if self._is_loss_postponed or not self._budget.may_lose(host):
            self._world.plan_in(_RETRY_AFTER_S, self._lose)
            return
        self._world.counts["machines_lost"] += 1
        self._world.note(f"{host.name} is lost for good")
        self._world.kill(host)
        host.retired = True
        self.lost_at = self._world.now
        is_needed = 0 in self._weights.values()  # without the drained node, no other one may replace this one
        is_slow = self._plan.lost_after_s > _LOST_SOON_S
        if is_needed or is_slow or kinds.FACTOR in self._plan.kinds or self._rng.random() < 0.5:
            self._give_up(host.name)
        self._elect_replicas()

    def _give_up(self, name: str) -> None:
        """Give up a lost node as soon as the table has it: its registration may commit after its end."""
        table = self._world.checks.tables.newest(HOME)
        if table is not None and table.node(name) is None:
            self._world.plan_in(_RETRY_AFTER_S, lambda: self._give_up(name))
        else:
            self.set_weight(name, 0)

    def _elect_replicas(self) -> None:
        """Elect a replica where the complete ones cannot return. Repeat this, because other machines may crash.

        `gimmal recover` also names a node as awaited that has returned with its replica, and has stopped again.
        """
        if any(host.is_impostor for host in self._world.hosts):
            return  # the node that has lost its name may have all data
        self._world.plan_in(_RETRY_AFTER_S, self._elect_replicas)
        table = self._world.checks.tables.newest(HOME)
        remaining = [host.name for host in self._world.hosts if not host.retired]
        stopped = [host.name for host in self._world.hosts if not host.retired and not self._is_running(host)]
        for number, row in enumerate(table.partitions if table is not None else ()):
            if any(replica.name in stopped for replica in row.returned):
                continue
            names = [host.name for host in self._world.hosts if host.name in row.assigned and self._is_running(host)]
            returned = {replica.name: replica.end for replica in row.returned if replica.name in names}
            is_waiting = any(member.name in remaining for member in row.eligible) or (returned and not row.eligible)
            if row.leader is None and names and not is_waiting:
                self._expect_no_loss(number, row, names)
                self._send(
                    (partition_commands.UNSAFE_ELECT, number, max(returned, key=returned.__getitem__, default=names[0]))
                )

    def _replace_lost_seeds(self) -> None:
        """Restart each empty node that cannot find its cluster with live seeds: docs/explanation/bootstrap.md."""
        world = self._world
        world.plan_in(_RETRY_AFTER_S, self._replace_lost_seeds)
        live = tuple(host.address for host in members(world))
        lost = {host.address for host in world.hosts if host.retired}.difference(live)
        for host in members(world):
            others = {*host.settings.seeds} - {host.address}
            is_stranded = (others <= lost or self._have_seeds_moved(host)) if others else self._cannot_be_invited(host)
            if is_stranded and not host.identity.incarnation:
                world.counts["seeds_replaced"] += 1
                host.settings = replace(host.settings, seeds=live)
                if host.is_up:
                    world.kill(host)
                    world.start(host)

    def _have_seeds_moved(self, host: Host) -> bool:
        """Return whether a node and all its seeds know no cluster, and the seeds have other addresses than before.

        They cannot tell this from the start of a new cluster. Messages of their own cluster may still reach one of
        them, but so would those of an unrelated cluster whose failed node had that address.
        """
        table = self._world.checks.tables.newest(HOME)
        seeds = [other for other in members(self._world) if other is not host and other.address in host.settings.seeds]
        if table is None or not all(one.is_up and not one.identity.cluster for one in (host, *seeds)):
            return False
        known = {(row.name, row.peer) for row in table.nodes}
        if (host.name, host.address) in known and {peer for _, peer in known} & {seed.address for seed in seeds}:
            return False  # it accepts its invitation
        return bool(seeds) and known.isdisjoint((seed.name, seed.address) for seed in seeds)

    def _cannot_be_invited(self, host: Host) -> bool:
        """Return whether a node knows no cluster, and no running node knows its new address."""
        running = [other.core for other in members(self._world) if other is not host and other.core is not None]
        if any(host.address in core.control.lifecycle.voter_search._seeds for core in running):
            return False
        table = self._world.checks.tables.newest(HOME)
        row = table.node(host.name) if table is not None else None
        return host.is_up and not host.identity.cluster and row is not None and row.peer != host.address

    def _recover(self) -> None:
        """Run `gimmal recover --accept-loss` whenever all nodes are back, if a disk was damaged or lost."""
        self._world.plan_in(_RETRY_AFTER_S, self._recover)
        if self._budget.damaged is None and not any(host.retired for host in self._world.hosts):
            return
        table, hosts = self._world.checks.tables.newest(HOME), members(self._world)
        if table is None or not all(host.is_up and host.table == table and host.identity.incarnation for host in hosts):
            return
        if any(host.core is None or host.core.data.incarnation != host.identity.incarnation for host in hosts):
            return  # the command refuses too: a node that is starting would report empty logs
        choices = []
        for number, row in enumerate(table.partitions):
            ends = {host.name: _end_of(host, number) for host in hosts if host.name in row.assigned}
            if row.leader is None and row.returned and ends:
                self._expect_no_loss(number, row, ends)
                choices.append((number, tuple(name for name, end in ends.items() if end == max(ends.values()))))
        if choices:
            self._world.counts["losses_accepted"] += len(choices)
            self._send((partition_commands.RECOVER, table.version, tuple(choices)))

    def _expect_no_loss(self, number: int, row: PartitionRow, alive: Collection[str]) -> None:
        """Note a partition that continues with a log which is at least as long as a complete one.

        That is of a replica which has returned intact, or of an eligible one whose node runs and is still fenced.
        """
        complete = [
            replica.name
            for replica in row.returned
            if replica.state == COMPLETE and not self._budget.may_lack_writes(number, replica)
        ]
        if any(name in alive for name in (*complete, *(member.name for member in row.eligible))):
            self.recovered_without_loss.add(number)

    def _set_replication_factor(self) -> None:
        self.set_replication_factor(self._rng.choice((2, 4)))

    def set_replication_factor(self, number: int) -> None:
        """Request a number of replicas until the table has it, or until another one is requested."""
        self._world.counts["replication_factors"] += 1
        self._replication_factor = number
        is_done = lambda table: table.replication_factor == number or self._replication_factor != number  # noqa: E731
        self._order((partition_commands.SET_REPLICATION_FACTOR, number), is_done)

    # -- commands ---------------------------------------------------------------------------------------------

    def _order(self, command: tuple[Any, ...], is_done: Callable[[Table], bool]) -> None:
        """Send a command until it has taken effect."""
        table = self._world.checks.tables.newest(HOME)
        if table is not None and is_done(table):
            return
        self._world.plan_in(_RETRY_AFTER_S, lambda: self._order(command, is_done))
        self._send(command)

    def _send(self, command: tuple[Any, ...]) -> None:
        """Send a command to a random node."""
        hosts = [host for host in self._world.hosts if host.group == HOME and self._is_running(host)]
        if hosts:
            host = self._rng.choice(hosts)
            self._world.note(
                f"the operator sends {command_table.COMMANDS[command[0]].name} {command[1:]} to {host.name}"
            )
            assert host.core is not None
            now = host.clock.instant(self._world.now, 0.0)
            host.core.receive(b"operator", AdminRequest(b"", 0, 0, 0, command), now)
            self._world.poke(host)

    def _is_running(self, host: Host) -> bool:
        return host.is_up and host.stopped_until <= self._world.now


def _end_of(host: Host, partition: int) -> tuple[int, int]:
    """Return (epoch, sequence number) of the last entry of a node's replica."""
    state = host.replicas.get(partition)
    return (state.last_epoch, state.last) if state is not None else (0, 0)


def _weight_of(table: Table, name: str) -> int | None:
    """Return the weight that an operator has assigned to a node; None if the node was removed."""
    row = table.node(name)
    return row.assigned_weight if row is not None else None
