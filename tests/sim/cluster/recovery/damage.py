"""Faults of the data directory of one machine: a flipped bit, a cut file, an older copy, or no files at all.

One disk may fail in any way without a loss. If a node refuses to start with its journal, the operator empties its
directory, as the error says. There is one exception, which docs/explanation/durability.md names: a voter whose journal
has gone back while another voter lacks a part of it. That is a disaster: `tests/sim/cluster/recovery/disasters.py`.

A node whose old journal makes it the only voter has to stop when it hears of a newer table. It hears of none
if it is cut off, or if all others have restarted too. It then elects itself, which is the same disaster.
"""

import copy
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

from gimmal.cluster.raft import JournalCorrupt, read_journal
from gimmal.node.control.lifecycle import OutdatedJournal
from tests.sim.cluster import plan as kinds
from tests.sim.cluster.budget import Budget, complete_names
from tests.sim.cluster.checks.liveness import members
from tests.sim.cluster.disk import Disk, SegmentDisk
from tests.sim.cluster.host import HOME, Host
from tests.sim.cluster.recovery.disaster_recovery import stored_keys
from tests.sim.cluster.segment_log import SegmentLog
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.cluster.faults import Faults
    from tests.sim.cluster.plan import Plan
    from tests.sim.cluster.world import World

_STEP_EVERY_S: Final = 1.5
_COPY_SHARE: Final = 0.4
_OLDER_LOGS: Final = ("directories_older", "logs_older", "logs_cut")
"""After a crash, these leave a log that looks intact: see "Files are truncated" in docs/explanation/durability.md."""


class DirectoryCopy(NamedTuple):
    """The files of a machine at one instant, as a snapshot of its volume has them."""

    journal: bytes
    segments: SegmentDisk | None

    @classmethod
    def of(cls, host: Host) -> "DirectoryCopy":
        """Copy the files of a machine, between two turns of its process."""
        assert host.disk is not None
        return cls(host.disk.read(), host.stored_log.segments.copy() if host.stored_log is not None else None)

    def put_back_journal(self, host: Host) -> None:
        host.disk = Disk(self.journal)

    def put_back_log(self, host: Host) -> None:
        if host.stored_log is not None and self.segments is not None:
            host.stored_log.segments = self.segments.copy()

    def put_back(self, host: Host) -> None:
        self.put_back_journal(host)
        self.put_back_log(host)


def flip_bit(content: bytes, rng: Random) -> bytes:
    """Return the content of a file with one other bit, often near its end. An empty file stays empty."""
    if not content:
        return content
    position = rng.randrange(rng.choice((0, max(0, len(content) - 100))), len(content))
    return content[:position] + bytes([content[position] ^ 1 << rng.randrange(8)]) + content[position + 1 :]


def is_refused(host: Host) -> bool:
    """Return whether a node refuses to start with the journal of a stopped machine."""
    assert host.disk is not None
    try:
        read_journal(host.disk.read())
    except JournalCorrupt:
        return True
    return False


def empty_directory(host: Host, rng: Random) -> None:
    """Delete all files of a stopped machine."""
    if host.disk is not None:
        host.disk = Disk()
    if host.stored_log is not None:
        host.stored_log = SegmentLog(rng)


class Damage:
    """The damage of one schedule. All of it happens to one machine.

    `on_old_voter` is called when a voter has forgotten what another voter lacks.
    """

    def __init__(
        self, world: "World", plan: "Plan", budget: Budget, faults: "Faults", on_old_voter: Callable[[], None]
    ) -> None:
        self._world = world
        self._plan = plan
        self._budget = budget
        self._faults = faults
        self._on_old_voter = on_old_voter
        self._rng = Random(f"damage {plan.seed}")
        self.destroyed: set[bytes] = set()  # the keys that single replicas have lost
        self._unnoticed_losses: set[int] = set()  # the partitions whose single replica has gone back
        self._copy: DirectoryCopy | None = None
        world.before_save, world.on_outdated_journal = self._notice_lone_election, self._on_outdated_journal

    @property
    def has_old_journal(self) -> bool:
        """Whether an older copy of a journal was put back, or a cut has left one that makes its node the only voter."""
        counts = self._world.counts
        return bool(counts["journals_older"] or counts["directories_older"] or self._budget.former_only_voter)

    def begin(self) -> None:
        """Choose the machine, and schedule the first step; each one schedules the next."""
        hosts = [host for host in self._world.hosts if host.group == HOME and host.disk is not None]
        if kinds.DAMAGE in self._plan.kinds and hosts:
            host = self._rng.choice(hosts)
            self._world.plan(3.0, lambda: self._step(host))

    def _step(self, host: Host) -> None:
        if self._faults.is_over:
            return
        if host.identity.incarnation and host.is_up and host.group == HOME:
            if self._copy is None or self._rng.random() < _COPY_SHARE:
                self._copy = DirectoryCopy.of(host)
            elif self._budget.may_damage(host):
                self._strike(host, self._copy)
        self._world.plan_in(self._rng.expovariate(1 / _STEP_EVERY_S), lambda: self._step(host))

    def _strike(self, host: Host, older: DirectoryCopy) -> None:
        world = self._world
        changes = self._changes(host, older)
        ends = {partition: (state.last_epoch, state.last) for partition, state in host.replicas.items()}
        world.kill(host)
        self._budget.damaged = host
        event = self._rng.choice(list(changes))
        intact, before = DirectoryCopy.of(host), copy.copy(host)
        singles = self._budget.single_replicas(host)
        keys = stored_keys(host, singles)
        changes[event]()
        if is_refused(host) or self._mixes_clusters(host):
            world.counts["damaged_journals_refused"] += 1
            empty_directory(host, self._rng)
        world.inspect(host)
        is_disaster = self._budget.has_forgotten(before, host)
        if host.voters == (host.voter,) and before.voters != (before.voter,):
            self._budget.former_only_voter = host.voter
            self.destroyed |= keys - stored_keys(host, singles)
            world.counts[event] += 1
            world.note(f"the files of {host.name} change: {event}, to a time when it was the only voter")
        elif is_disaster and not self._budget.may_have_disaster():
            intact.put_back(host)
            world.inspect(host)
        else:
            self.destroyed |= keys - stored_keys(host, singles)
            world.counts[event] += 1
            world.counts["damages_while_awaited"] += bool(world.checks.replicas.awaited)
            world.note(f"the files of {host.name} change: {event}")
            if event in _OLDER_LOGS:
                self._budget.record_older_log(ends)
            if is_disaster:
                self._on_old_voter()
            elif event in _OLDER_LOGS:
                self._record_unnoticed_losses(host, singles)
        self._faults.restart_later(host)

    def _notice_lone_election(self, host: Host) -> None:
        """Begin the disaster if a former only voter elects itself, or stop that node if the schedule can have none."""
        if host.voter != self._budget.former_only_voter or host.core is None or not host.core.control.meta.is_leader:
            return
        self._world.counts["former_only_voters_elected"] += 1
        if self._faults.is_over or not self._budget.may_have_disaster():
            raise OutdatedJournal("by its operator")
        self._budget.former_only_voter = None
        self._on_old_voter()

    def _on_outdated_journal(self, host: Host) -> None:
        """Check that a node which has stopped because of its journal has an old one."""
        if not self._world.checks.is_suspended and host.voter != self._budget.former_only_voter:
            raise Violation("no error in a node", f"{host.name} takes its intact journal for an old one")

    def _record_unnoticed_losses(self, host: Host, singles: list[int]) -> None:
        """Tell the checks which single replicas lack committed entries. No table shows that loss."""
        checks, table = self._world.checks.replicas, self._world.checks.tables.newest(HOME)
        stored = host.stored_log.read()[1].replicas if host.stored_log is not None else {}
        for number in singles:
            if table is None or complete_names(table.partitions[number]) != [host.name]:
                continue  # a new replica is in sync already, and has to take over
            if (stored[number].last if number in stored else 0) < checks.history(number).committed_max:
                checks.record_loss(number)
                self._unnoticed_losses.add(number)

    def give_up_diverged_writes(self) -> None:
        """From now on, empty the nodes that had copied what a single replica has lost: docs/how-to/recovery.md."""
        if not self._unnoticed_losses:
            return
        world = self._world
        world.plan_in(_STEP_EVERY_S, self.give_up_diverged_writes)
        for host in members(world):
            diverged = host.core.data.serving.replica_manager.diverged() if host.core is not None else []
            is_expected = diverged and self._unnoticed_losses.issuperset(diverged)
            if is_expected and self._budget.may_crash(host) and self._budget.may_retire(host):
                world.counts["diverged_nodes_emptied"] += 1
                world.kill(host)
                empty_directory(host, self._rng)
                world.inspect(host)
                self._faults.restart(host)
                return

    def _changes(self, host: Host, older: DirectoryCopy) -> dict[str, Callable[[], None]]:
        """Return what can happen to the files of a machine, by the name of its counter."""
        rng, log = self._rng, host.stored_log

        def change_journal(change: Callable[[bytes, Random], bytes]) -> None:
            assert host.disk is not None
            host.disk = Disk(change(host.disk.read(), rng))

        changes: dict[str, Callable[[], None]] = {
            "journals_flipped": lambda: change_journal(flip_bit),
            "journals_cut": lambda: change_journal(_cut),
            "journals_older": lambda: older.put_back_journal(host),
            "directories_older": lambda: older.put_back(host),
            "directories_emptied": lambda: empty_directory(host, rng),
        }
        if log is not None and log.segments.segments():
            changes |= {
                "logs_flipped": log.segments.flip_bit,
                "logs_cut": log.segments.cut,
                "logs_older": lambda: older.put_back_log(host),
                "logs_deleted": log.delete_folder,
            }
        return changes

    def _mixes_clusters(self, host: Host) -> bool:
        """Return whether the journal has lost the cluster of the log. The node refuses that too."""
        assert host.disk is not None
        return read_journal(host.disk.read()).identity is None


def _cut(content: bytes, rng: Random) -> bytes:
    return content and content[: rng.randrange(rng.choice((0, max(0, len(content) - 300))), len(content))]
