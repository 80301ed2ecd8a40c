"""Crash budget: the crashes that a schedule may inject without losing data that the protocol does not protect.

- A process with a journal on disk may crash at any time. One without loses its vote, so it may crash only if the others
  can elect a leader with all committed entries: one candidate with such a log, and a majority of its configuration
  whose logs are not ahead of it. Learners count as voters, because they may be promoted at any time. The majority must
  also hold without any single voter that the leader may remove at any time: one that is replaced or fenced.
  A fenced voter out of three counts, because it stays until its replacement votes.
- A process may crash only if each partition keeps a replica with all data, unless the schedule `may_lose` partitions.
  That also holds for each in-sync set that a leader has requested, and that the meta group may still accept.
- If all machines store their replicas, any processes may crash, but not while a machine that was lost for good has a
  complete replica: the others would wait for it.
- A process that has got SIGTERM counts as down for all other faults, because nothing can take the signal back.
- Before the bootstrap has finished, one member may lose its memory, if the meta group will have three voters or more.
- Before the bootstrap, no machine may be lost for good if fewer than `--expect` would remain.
- A node that may coordinate a bootstrap is not lost for good before it has joined: its locks would last a minute.
- The last seed of a node may not be drained or lost for good: a node without a journal could not find the cluster.
- Nodes outside the cluster must stay fewer than any `--expect` above 1, or they would bootstrap a second cluster.
  Before the bootstrap, an impostor may complete a second group. The schedule ends early if both groups form a cluster.
- The files of one machine may be damaged in any way if a crash without its disk would be allowed, or if all machines
  store their replicas. Its disk then counts as the one that may fail. A single replica does not survive that
  (docs/explanation/durability.md), so its files are damaged only if the schedule `may_lose` partitions.
- If a node bootstraps a second cluster, a first member that has not heard of the first one may join it. So a second
  cluster begins only if the majority holds without such members, although they might stay in the first one.
- A second node may take the name of a single replica that is on a disk. The first node has to return with its data.
  While partitions wait for that disk, it may be their only copy. So only other machines are damaged or lost then.

`tests/sim/cluster/recovery` has the faults beyond this budget, each with the recovery that the documentation names.
"""

from collections.abc import Container, Iterator, Mapping
from typing import TYPE_CHECKING

from gimmal.cluster.meta.partition_commands import ALTER_ISR
from gimmal.cluster.raft.log import COMMAND
from gimmal.cluster.table import ALIVE, PartitionRow, ReturnedReplica, Table
from tests.sim.cluster.host import FOREIGN, HOME, Host

if TYPE_CHECKING:
    from tests.sim.cluster.checks.raft_checks import GroupHistory
    from tests.sim.cluster.world import World


class Budget:
    """Decides, before each crash, whether it is allowed."""

    def __init__(self, world: "World", *, may_lose: bool = False) -> None:
        self._world = world
        self._may_lose = may_lose
        self._cleared_members = 0
        self.damaged: Host | None = None  # the machine whose files have been damaged
        self.former_only_voter: str | None = None  # by its old journal. It has to stop, so its vote does not count
        self._ends_before_older_log: dict[int, tuple[int, int]] = {}  # of its replicas, by partition

    def may_crash(self, host: Host) -> bool:
        """Return whether the process of a machine may crash now."""
        if host.core is None:
            return False
        if host.group != HOME:
            return True
        if not self._has_cluster():
            return (host.has_journal and self._may_lose) or self._may_clear_member(host)
        if not self._may_lose and not self._stores_replicas() and not self._keeps_replicas_without(host):
            return False
        if host.has_journal:  # its vote in a bootstrap is not on the disk
            return bool(host.identity.incarnation) or self._keeps_few_outside(host)
        return self._keeps_few_outside(host) and self._can_elect_without(host)

    def may_damage(self, host: Host) -> bool:
        """Return whether the process of a machine may end now, and lose any part of its files."""
        if self.damaged not in (None, host):
            return False
        awaited = self._world.checks.replicas.awaited
        if awaited and self._has_had_twin(host):
            return False
        if self.has_single_replica(host) and not self._may_lose:
            return False  # also between its restart and its registration, when the table does not name this process
        is_only_disk = self._stores_replicas() and not self._has_twins()
        keeps_data = self._may_lose or is_only_disk or self._keeps_replicas_without(host, awaited)
        return self._has_cluster() and keeps_data and self._keeps_few_outside(host) and self._can_elect_without(host)

    def may_bootstrap_again(self, host: Host) -> bool:
        """Return whether a node without seeds may lose all its files now, so that it bootstraps a second cluster."""
        unaware = [other for other in self._world.hosts if _log_end(other) == (0, 0)]
        return self.may_damage(host) and self._can_elect_without(host, unaware)

    def has_forgotten(self, before: Host, after: Host) -> bool:
        """Return whether a voter returns with an older journal, and another voter lacks what it has forgotten."""
        if before.raft is None or after.voter != before.voter:
            return False
        if before.voter not in (*before.voters, *before.learners, *after.voters):
            return False
        if after.voters and after.voters != before.voters:
            return True  # former voters may have a majority with it
        if after.raft is not None and (after.raft.term, _log_end(after)) == (before.raft.term, _log_end(before)):
            return False
        others = [host for host in self._world.hosts if host.voter in before.voters and host is not after]
        lacking = [host for host in others if _log_end(host) < max(_log_end(before), (before.raft.term, 0))]
        return bool(lacking) or len(others) < len({*before.voters} - {before.voter})

    def record_older_log(self, ends: Mapping[int, tuple[int, int]]) -> None:
        """Record where the replicas of the damaged machine ended before its log went back."""
        for partition, end in ends.items():
            self._ends_before_older_log[partition] = max(end, self._ends_before_older_log.get(partition, end))

    def may_lack_writes(self, partition: int, replica: ReturnedReplica) -> bool:
        """Return whether a replica has returned from an older log, in a schedule that may destroy the others too.

        Its node cannot notice what it lacks, and reports it as complete: docs/how-to/recovery.md names that exception.
        """
        is_damaged = self.damaged is not None and self.damaged.name == replica.name
        return self._may_lose and is_damaged and replica.end < self._ends_before_older_log.get(partition, (0, 0))

    def may_have_disaster(self) -> bool:
        """Return whether each acknowledged write is on the cluster's disks, so that disaster recovery can return it."""
        hosts = [host for host in self._world.hosts if host.group != FOREIGN]
        is_intact = not self._world.counts["partitions_lost"] and all(
            host.group == HOME and not host.retired for host in hosts
        )
        return is_intact and self._stores_replicas()

    def has_displaced_replica(self, row: PartitionRow) -> bool:
        """Return whether a partition has to survive on the disk of a node whose name a second node has taken."""
        hosts = [host for host in self._world.hosts if host.group == HOME and not host.retired]
        twins = {host.name for host in hosts if host.is_impostor}.intersection(complete_names(row))
        return not self._may_lose and any(host.name in twins and host.stored_log is not None for host in hosts)

    def has_single_replica(self, host: Host) -> bool:
        """Return whether a machine has the only replica of a partition."""
        return bool(self.single_replicas(host))

    def single_replicas(self, host: Host) -> list[int]:
        """Return the partitions of which a machine has the only replica."""
        table = self._world.checks.tables.newest(HOME)
        rows = table.partitions if table is not None else ()
        return [number for number, row in enumerate(rows) if row.replicas == (host.name,)]

    def _has_twins(self) -> bool:
        return any(host.is_impostor and not host.retired for host in self._world.hosts)

    def _has_had_twin(self, host: Host) -> bool:
        return any(other.is_impostor and other.name == host.name for other in self._world.hosts if other is not host)

    def may_retire(self, host: Host) -> bool:
        """Return whether a machine may be removed permanently, with its disk."""
        return self._can_elect_without(host) if self._has_cluster() else self._can_bootstrap_without(host)

    def may_lose(self, host: Host) -> bool:
        """Return whether the process of a machine may end now, and the machine be removed permanently."""
        if host.settings.expect and not host.identity.incarnation:
            return False
        if self.damaged not in (None, host) and not self._may_lose:
            return False  # a second disk
        if self._world.checks.replicas.awaited and self._has_had_twin(host):
            return False  # its disk may have the only copy, although the table no longer names it
        keeps_data = self._may_lose or self._keeps_replicas_without(host)
        return self.may_crash(host) and self.may_retire(host) and keeps_data and self.may_leave(host.name)

    def may_leave(self, name: str) -> bool:
        """Return whether each node keeps a seed if this one and all drained ones are removed from the cluster."""
        table = self._world.checks.tables.newest(HOME)
        leaving = {name, *(row.name for row in (table.nodes if table is not None else ()) if not row.effective_weight)}
        hosts = [host for host in self._world.hosts if host.group == HOME and not host.retired]
        staying = {host.address for host in hosts if host.name not in leaving}
        return all(staying.intersection(host.settings.seeds) for host in hosts)

    def may_join(self) -> bool:
        """Return whether one more process may join from outside without enabling a second bootstrap."""
        return not self._has_cluster() or self._keeps_few_outside(None)

    def may_replace(self, host: Host) -> bool:
        """Return whether a second node with the name of a host may take its place, without its data."""
        is_kept_on_disk = host.stored_log is not None and self.has_single_replica(host) and self.damaged is None
        return self._may_lose or is_kept_on_disk or self._keeps_replicas_without(host)

    def record_crash(self, host: Host) -> None:
        """Record the crash of a process that has lost its memory."""
        clears_data = not (host.has_journal and self._may_lose)  # the new cluster may count on its empty replicas
        if clears_data and host.group == HOME and not self._has_cluster() and not host.is_impostor:
            self._cleared_members += 1

    def _has_cluster(self) -> bool:
        return HOME in self._world.checks.tables.cluster_by_group

    def _can_bootstrap_without(self, victim: Host) -> bool:
        """Return whether enough nodes remain to bootstrap a cluster: `--expect` of them."""
        hosts = [host for host in self._world.hosts if host.group == HOME and not (host.retired or host.is_impostor)]
        return victim not in hosts or len(hosts) > max(host.settings.expect for host in hosts)

    def _may_clear_member(self, host: Host) -> bool:
        expected = max(other.settings.expect for other in self._world.hosts if other.group == HOME)
        return host.is_impostor or (expected >= 3 and not self._cleared_members)

    def _keeps_few_outside(self, victim: Host | None) -> bool:
        """Return whether the nodes outside the cluster are too few to bootstrap another one.

        With a `victim`, it counts as outside, because it loses its memory; otherwise one more node joins.
        """
        hosts = [host for host in self._world.hosts if host.group == HOME and not host.retired]
        inside = [host for host in hosts if host.identity.incarnation and (host.has_journal or _stays_up(host, victim))]
        outside = sum(1 for host in hosts if host is victim or host not in inside) + (victim is None)
        return all(outside < host.settings.expect for host in hosts if host.settings.expect > 1)

    def _stores_replicas(self) -> bool:
        """Return whether all replicas return with their processes."""
        hosts = [host for host in self._world.hosts if host.group == HOME]
        table = self._world.checks.tables.newest(HOME)
        complete = {name for row in table.partitions for name in complete_names(row)} if table is not None else set()
        is_waiting = any(host.retired and host.name in complete for host in hosts)
        return not is_waiting and all(host.stored_log is not None for host in hosts)

    def _keeps_replicas_without(self, victim: Host, awaited: Container[int] = ()) -> bool:
        """Return whether each partition keeps a replica with all data if this process loses its memory.

        The newest table may be outdated: in-sync replicas may be about to leave the set, but at least two remain. So
        one of them may be down and not yet replaced, but never two. A node counts as down if another machine has its
        name, even one that has not started yet: it may replace the node at any time.

        The `awaited` partitions are on a displaced disk. They do not need the nodes that they were being copied to.
        """
        checks = self._world.checks
        table = checks.tables.newest(HOME)
        if table is None:
            return True
        names = [host.name for host in self._world.hosts if not host.retired]
        host_by_incarnation = {}
        for host in self._world.hosts:
            row = table.node(host.name)  # a node may be in the table before it knows that
            is_member = host.group == HOME and _stays_up(host, victim) and row is not None and row.uuid == host.uuid
            if row is not None and is_member and names.count(host.name) == 1:
                host_by_incarnation[host.name, row.incarnation] = host
        running = {host.name: host for host in host_by_incarnation.values()}
        for number, partition in enumerate(table.partitions):
            if number in awaited and victim.name not in complete_names(partition):
                continue
            members = (*partition.in_sync, *partition.eligible)
            holders = [host_by_incarnation.get((member.name, member.number)) for member in members]
            holders += [
                running.get(name) for name in partition.adding
            ]  # they may replace in-sync replicas at any moment
            is_holder = victim in holders or (
                names.count(victim.name) > 1 and any(member.name == victim.name for member in members)
            )
            if is_holder and (len(members) < 2 or holders.count(None)):
                return False
        undecided = ({host_by_incarnation.get(member) for member in members} for members in self._undecided_sets(table))
        return all(holders - {None} != {victim} for holders in undecided)

    def _undecided_sets(self, table: Table) -> Iterator[list[tuple[str, int]]]:
        """Yield the in-sync sets that leaders have requested for the present rows, as (name, incarnation).

        A request may be in the network or in the log of a voter, and be decided after its sender has ended.
        """
        checks = self._world.checks
        entries = checks.raft.history(table.cluster).entries.values()
        logged = [command for _, kind, command in entries if kind == COMMAND and command[0] == ALTER_ISR]
        for *_, changes in (*checks.isr_requests, *logged):
            for number, epoch, version, members in changes:
                if (table.partitions[number].epoch, table.partitions[number].version) == (epoch, version):
                    yield [(name, incarnation) for name, incarnation in members]

    def _can_elect_without(self, victim: Host, others: Container[Host] = ()) -> bool:
        checks = self._world.checks
        history = checks.raft.history(checks.tables.cluster_by_group[HOME])
        left = [host for host in self._world.hosts if host.group == HOME and host is not victim and host.can_return]
        left = [host for host in left if host not in others and (host.has_journal or _stays_up(host, victim))]
        left = [host for host in left if host.voter != self.former_only_voter]
        table = checks.tables.newest(HOME)
        return any(_can_lead(host, left, victim, history, table) for host in left)


def complete_names(row: PartitionRow) -> list[str]:
    """Return the nodes whose replicas may have all acknowledged writes."""
    return [member.name for member in (*row.in_sync, *row.eligible)] + [replica.name for replica in row.returned]


def _stays_up(host: Host, victim: Host | None) -> bool:
    """Return whether a process runs and is not about to exit. Of two that are, either one may be the first."""
    return host.is_up and (not host.is_exiting or (victim is not None and victim.is_exiting))


def _can_lead(candidate: Host, left: list[Host], victim: Host, history: "GroupHistory", newest: Table | None) -> bool:
    if candidate.raft is None or candidate.voter not in candidate.voters:
        return False
    known = history.committed.get(history.committed_max)
    if known is not None and not _holds(candidate, history.committed_max, known.term):
        return False
    end = _log_end(candidate)
    voters, electorates = candidate.electorates[-1], list(candidate.electorates)
    if victim.voter in candidate.learners:
        live = [host.voter for host in left if host.voter in candidate.learners and _log_end(host) <= end]
        electorates.append((*voters, victim.voter, *live))
    removable = _fenced_voters(candidate, newest)
    if newest is not None and len(voters) == 3:
        removable = sorted({*removable} - {row.voter for row in newest.nodes if row.effective_weight})
    electorates += [tuple(voter for voter in voters if voter != lost) for lost in removable]
    return all(
        2 * sum(1 for host in left if host.voter in voters and _log_end(host) <= end) > len(voters)
        for voters in electorates
    )


def _fenced_voters(candidate: Host, newest: Table | None) -> list[str]:
    """Return the voters that a leader may remove at any time: their nodes are fenced or were replaced.

    The candidate itself may have been replaced without knowing it, so that the present leader is about to remove it.
    """
    by_candidate = {*candidate.voters} - _alive_voters(candidate.table) - {candidate.voter}
    replaced = {candidate.voter} - {row.voter for row in newest.nodes} if newest is not None else set()
    return sorted(by_candidate | replaced)


def _alive_voters(table: Table | None) -> set[str]:
    return {row.voter for row in table.nodes if row.status == ALIVE} if table is not None else set()


def _holds(host: Host, index: int, term: int) -> bool:
    return index < host.log.first - 1 or host.log.term_at(index) == term


def _log_end(host: Host) -> tuple[int, int]:
    return (host.raft.last_term, host.raft.last_index) if host.raft is not None else (0, 0)
