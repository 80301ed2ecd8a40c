"""Faults that the meta group does not survive, and the end of a schedule that has one.

- Most voters lose their disks, or their journals are damaged. The other nodes must lose their leases.
- The journal of a voter goes back while another voter is away. Raft is not safe then, so its invariants and those that
  rest on them are no longer checked. No node may fail, and a node must report it if an acknowledged write is missing.
  As docs/explanation/guarantees.md says, that holds for the writes that some disk still knows to be committed.
  That report may come only from a node that has registered, so it is not required beside an impostor.

Then the operator stops all nodes, and begins disaster recovery: `tests/sim/cluster/recovery/disaster_recovery.py`.
"""

import re
from random import Random
from typing import TYPE_CHECKING, Final

from gimmal.client.calls.commands import encode_key
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.checks.history import DONE, Operation
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.disk import Disk
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.node_subject import PARTITIONS
from tests.sim.cluster.recovery.damage import DirectoryCopy, empty_directory, flip_bit, is_refused
from tests.sim.cluster.recovery.disaster_recovery import (
    CheckStates,
    check_disaster_recovery,
    committed_keys,
    only_on_lost_machines,
    stored_keys,
)
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from tests.sim.cluster.budget import Budget
    from tests.sim.cluster.faults import Faults
    from tests.sim.cluster.plan import Plan
    from tests.sim.cluster.workload import Workload
    from tests.sim.cluster.world import World

_FLIPS_MAX: Final = 20
_RETRY_AFTER_S: Final = 0.5
_LEASES_END_IN_S: Final = 6.0
_SETTLES_IN_S: Final = 45.0
_READS_END_IN_S: Final = 6.0
_COPY_AGE_MAX_S: Final = 5.0
_DIVERGED_VOTER: Final = re.compile(
    r"node (\S+) (has committed entry|is a second leader|stops, because its journal|is shut out, because the meta)"
)
_SHUT_OUT: Final = re.compile(r"node (\S+) at \S+ is shut out, and its replicas may have confirmed writes")


class Disasters:
    """The disaster of one schedule. `allow_loss` ends the checks of the clients' results for a partition."""

    def __init__(
        self,
        world: "World",
        plan: "Plan",
        budget: "Budget",
        *,
        faults: "Faults",
        workload: "Workload",
        allow_loss: "Callable[[int], None]",
    ) -> None:
        self.kind = ""  # of the disaster that has happened
        self._world = world
        self._plan = plan
        self._budget = budget
        self._faults = faults
        self._workload = workload
        self._allow_loss = allow_loss
        self._unknown_to_nodes: set[str] = set()  # no node can report their loss: docs/explanation/durability.md
        self._overwritten: set[bytes] = set()  # the keys that no disk knows as committed after an old copy
        self._rng = Random(f"disaster {plan.seed}")

    def begin(self) -> None:
        """Schedule the disaster of the plan."""
        for kind in kinds.DISASTERS:
            if kind in self._plan.kinds:
                self._world.plan(self._rng.uniform(6.0, 0.7 * self._plan.heal_at), lambda kind=kind: self._try(kind))  # type: ignore[misc]

    def _try(self, kind: str) -> None:
        if self._faults.is_over or self._world.now + _COPY_AGE_MAX_S >= self._plan.heal_at:
            return
        table = self._world.checks.tables.newest(HOME)
        names = table.voters if table is not None else ()
        voters = [host for host in members(self._world) if host.voter in names]
        if len(voters) < max(3, len(names)) or not self._budget.may_have_disaster():
            self._world.plan_in(_RETRY_AFTER_S, lambda: self._try(kind))
        elif kind == kinds.OLD_VOTER:
            self._copy_directory(self._rng.sample(voters, len(voters)))
        else:
            self._lose_majority(kind, self._rng.sample(voters, self._rng.randint(len(voters) // 2 + 1, len(voters))))

    def _record(self, kind: str) -> None:
        self.kind = kind
        self._faults.stop()
        self._world.counts[f"disasters_{kind}"] += 1
        self._world.note(f"disaster: {kind}")

    def _stop(self, hosts: list[Host]) -> None:
        for host in hosts:
            if host.is_up:
                self._world.kill(host)

    # -- a lost majority --------------------------------------------------------------------------------------

    def _lose_majority(self, kind: str, victims: list[Host]) -> None:
        self._record(kind)
        self._stop(victims)
        for host in victims:
            assert host.disk is not None
            host.retired = True
            if kind == kinds.DISKS_LOST:
                empty_directory(host, self._rng)
                continue
            intact = host.disk.read()
            for _ in range(_FLIPS_MAX):  # damage has no effect on an empty journal, or on an incomplete last write
                if not is_refused(host):
                    host.disk = Disk(flip_bit(intact, self._rng))

    def _check_leases(self) -> None:
        """Check that the tools can tell that the cluster is down. They go by the leases of the nodes."""
        world = self._world
        world.run(world.now + _LEASES_END_IN_S)
        for host in members(world):
            if host.inspector is not None and host.inspector.has_lease(host.clock.seconds(world.now)):
                raise Violation("an outage is reported", f"{host.name} has a lease without a majority")

    # -- an old voter -----------------------------------------------------------------------------------------

    def _copy_directory(self, voters: list[Host]) -> None:
        """Copy the directory of a voter, and stop a minority of the others. The rest of the cluster continues."""
        self._faults.stop()
        old, away = voters[0], voters[1 : len(voters) // 2 + 1]
        older = DirectoryCopy.of(old)
        self._stop(away)
        self._world.plan_in(self._rng.uniform(2.0, _COPY_AGE_MAX_S), lambda: self._put_back(old, older, away))

    def _put_back(self, old: Host, older: DirectoryCopy, away: list[Host]) -> None:
        """Restart all nodes, one with the older copy. Those that know better may return late."""
        hosts, late_s = members(self._world), self._rng.choice((0.0, 3.0, 10.0, 35.0))
        self._stop(hosts)
        stored = {key for host in hosts for key in stored_keys(host, range(PARTITIONS))}
        older.put_back(old)
        self._overwritten = stored.difference(*map(committed_keys, hosts))
        self.on_old_voter()
        for host in hosts:
            delay_s = self._rng.random() + (0.0 if host is old or host in away else late_s)
            self._world.plan_in(delay_s, lambda host=host: self._faults.restart(host))  # type: ignore[misc]
        self._world.plan_in(late_s + 1.0, self._faults.heal)

    def on_old_voter(self) -> None:
        """Note that a voter has forgotten what another voter lacks."""
        self._record(kinds.OLD_VOTER)
        self._world.checks.suspend()
        hosts = [host for host in self._world.hosts if host.group == HOME]
        self._unknown_to_nodes = only_on_lost_machines(hosts, self._workload.receipts())
        for partition in range(PARTITIONS):
            self._allow_loss(partition)

    def _check_report(self) -> None:
        """Check that a node reports it if the cluster does not return an acknowledged write."""
        world = self._world
        world.run(world.now + _SETTLES_IN_S)
        self._faults.heal()
        world.run(world.now + _SETTLES_IN_S)
        missing = self._read_missing()
        if self._diverged():
            world.counts["losses_reported"] += 1
        elif missing and not any(host.is_impostor for host in world.hosts):
            raise Violation("a loss is reported", f"{len(missing)} acknowledged writes are missing: {missing[0]}")

    def _read_missing(self) -> list[Operation]:
        """Return the reads that do not find an acknowledged write."""
        reads = self._workload.read_receipts()
        self._world.run(self._world.now + _READS_END_IN_S)
        missing = [read for read in reads if read.result is None and read.key not in self._unknown_to_nodes]
        missing = [read for read in missing if encode_key(read.key) not in self._overwritten]
        return [read for read in missing if read.outcome == DONE]

    def _diverged(self) -> list[str]:
        """Return the nodes that are reported to have committed entries which a leader lacks."""
        hosts = members(self._world)
        named = [found[1] for text in self._world.errors if (found := _DIVERGED_VOTER.match(text))]
        return named + [host.name for host in hosts if host.inspector is not None and host.inspector.reports_loss()]

    # -- the end ----------------------------------------------------------------------------------------------

    def end(self, check_states: CheckStates, destroyed: "Collection[bytes]") -> None:
        """End the schedule after its disaster. `check_states` gets a backup that should have all data.

        `destroyed` are the keys that damage has removed from single replicas.

        Raises:
            Violation: a check failed.
        """
        self._world.counts["schedules_with_disasters"] += 1
        if self.kind == kinds.OLD_VOTER:
            self._check_report()
        else:
            self._faults.heal()
            self._check_leases()
        hosts = [host for host in self._world.hosts if host.group == HOME]
        diverged = self._diverged()
        if self.kind == kinds.OLD_VOTER:  # no leader compares the log of a node whose name an impostor has taken
            diverged += [found[1] for text in self._world.errors if (found := _SHUT_OUT.match(text))]
        receipts = [key for key in self._workload.receipts() if encode_key(key) not in self._overwritten]
        self._stop(hosts)
        has_all_disks = self.kind != kinds.DISKS_LOST
        check_disaster_recovery(
            self._world,
            hosts,
            receipts,
            check_states,
            has_all_disks=has_all_disks,
            diverged=diverged,
            destroyed=destroyed,
        )
