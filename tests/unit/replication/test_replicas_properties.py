"""Random walks of copies through loss, silence, false fences, restarts, and changes of who leads and who is in sync.

One seed draws everything of a walk. Nodes hear of the table, and of what became of their requests, late and each in its
own time. After each step it is checked, over all that has ever happened:

- what is committed at a place is the same everywhere, for ever, and so is the state there;
- what was acknowledged is committed, and is known to whoever leads by the newest table and says that it is ready;
- no copy cuts off what it has committed (an assertion of the product).

At the end the faults stop, and the copies must get on: all in sync, equal states. A rule that is taken away must be
caught, else the walk proves nothing: `MUTANTS`. Rules that chance needs too rarely have schedules of their own, in
`tests/unit/replication/test_replica_manager.py`.

    pytest tests/unit/replication/test_replicas_properties.py -k "walk and 17"     replays seed 17
"""

import random
from collections.abc import Callable
from typing import Any

import pytest

from gimmal.errors import RemoteProtocolError
from gimmal.replication import snapshot_transfer
from gimmal.replication.leader_state import LeaderState, PartitionState, Progress
from gimmal.replication.log import Log
from gimmal.replication.replica import Replica
from gimmal.replication.snapshot_transfer import IncomingSnapshot
from gimmal.types import Entry, Incarnation
from tests.harness.replicas.replica_group import Decision, ReplicaGroup

NAMES = ("n1", "n2", "n3", "n4")
STEPS = 600


class Violation(AssertionError):
    """Copies are not what they must be."""


class Walk:
    """A few nodes, one partition, and everything that was ever true of it."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        names = NAMES[: self.rng.choice((2, 3, 3, 3, 3, 4))]
        self.group = ReplicaGroup(*names, log_bytes=self.rng.choice((0, 2_000, 10**9)))
        self.loss = self.rng.choice((0.0, 0.05, 0.3))
        self.trouble = self.rng.choice((0.3, 1.0, 2.0))
        self.committed: dict[int, Entry] = {}
        self.digests: dict[int, bytes] = {}
        self.seen: dict[Incarnation, int] = {}
        self.acknowledged = 0
        self.written = 0
        self.unheard: list[tuple[Incarnation, Decision]] = []
        self.silent: set[str] = set()

    # -- steps

    def run(self) -> None:
        trouble = self.trouble
        actions: list[tuple[float, Callable[[], None]]] = [
            (80, self.deliver_one),
            (20, self.write),
            (8, self.pass_time),
            (16, self.tell_one),
            (8, self.decide),
            (8, self.answer),
            (trouble, self.elect),
            (trouble, self.fence),
            (4 * trouble, self.unfence),
            (trouble / 4, self.restart),
            (trouble, self.silence),
            (6 * trouble, self.silent.clear),
        ]
        weights, steps = zip(*((weight, action) for weight, action in actions), strict=True)
        for _ in range(STEPS):
            self.rng.choices(steps, weights)[0]()
            self.check()
            if self.group.rows[0].is_lost:
                return  # everybody who had everything has come back with nothing: there is nothing left to check
        self.heal()

    def a_name(self) -> str:
        return self.rng.choice(list(self.group.incarnations))

    def deliver_one(self) -> None:
        """Links keep their order, and lose what they lose."""
        group = self.group
        group.flush()
        links = list(dict.fromkeys((packet.source, packet.target) for packet in group.in_flight))
        links = [link for link in links if not self.silent.intersection(link)]
        if links:
            link = self.rng.choice(links)
            packet = next(packet for packet in group.in_flight if (packet.source, packet.target) == link)
            group.in_flight.remove(packet)
            if self.rng.random() >= self.loss:
                group.deliver_packet(packet)

    def write(self) -> None:
        replicas = {
            name: replica_manager.replicas.get(0) for name, replica_manager in self.group.replica_manager.items()
        }
        names = [name for name, replica in replicas.items() if replica is not None and replica.is_ready]
        names = [name for name in names if name not in self.silent]
        if names:
            self.written += 1
            self.group.write(self.rng.choice(names), f"k{self.written}")

    def pass_time(self) -> None:
        group = self.group
        group.now += self.rng.choice((0.01, 0.01, 0.06, 0.06, 0.31, 1.0))
        for name, replica_manager in group.replica_manager.items():
            if name not in self.silent:
                replica_manager.tick(group.instant())

    def tell_one(self) -> None:
        name = self.a_name()
        if name not in self.silent:
            self.group.apply_table(name)

    def decide(self) -> None:
        name = self.a_name()
        decision = self.group.decide(name) if name not in self.silent else None
        if decision is not None:
            self.unheard.append((self.group.incarnations[name], decision))

    def answer(self) -> None:
        if self.unheard:
            life, decision = self.unheard.pop(self.rng.randrange(len(self.unheard)))
            if life in self.group.incarnations.values():
                self.group.reply(life.name, decision)

    def elect(self) -> None:
        members = [member for member in self.group.rows[0].in_sync if member.name not in self.group.fenced]
        if members:
            self.group.elect(self.rng.choice(members).name)

    def fence(self) -> None:
        if not self.group.fenced:
            self.group.fence(self.a_name())

    def unfence(self) -> None:
        for name in list(self.group.fenced):
            self.group.unfence(name)

    def restart(self) -> None:
        self.group.restart(self.a_name())

    def silence(self) -> None:
        """A process hangs: what is in progress from and to it waits."""
        self.silent.add(self.a_name())

    def heal(self) -> None:
        self.silent.clear()
        self.unfence()
        for _ in range(20):
            while self.unheard:
                self.answer()
            self.group.apply_table()
            self.group.run(1.0)
            self.check()
            for name in self.group.incarnations:
                decision = self.group.decide(name)
                if decision is not None:
                    self.unheard.append((self.group.incarnations[name], decision))
        row = self.group.rows[0]
        assert row.leader is not None
        self.group.write(row.leader, "last")
        self.group.run(1.0)
        self.check()
        if self.group.results.get("last") is not True:
            raise Violation("they do not get on")
        if set(row.in_sync) != set(self.group.incarnations.values()):
            raise Violation(f"only {row.in_sync} are in sync")
        if len({self.group.replica(name).commit for name in self.group.incarnations}) != 1:
            raise Violation("not everybody has been told what is committed")

    # -- what must hold

    def check(self) -> None:
        group = self.group
        for name, replica_manager in group.replica_manager.items():
            replica = replica_manager.replicas.get(0)
            if replica is None:
                continue
            before = max(self.seen.get(replica.me, 0), replica.log.base)
            for seq in range(before + 1, replica.commit + 1):
                entry = replica.log.entries[seq - replica.log.base - 1]
                if self.committed.setdefault(seq, entry) != entry:
                    raise Violation(f"{name} has committed {entry} at {seq}, and {self.committed[seq]} was before")
            if replica.commit != self.seen.get(replica.me):
                self.seen[replica.me] = replica.commit
                digest = replica.engine.digest()
                if self.digests.setdefault(replica.commit, digest) != digest:
                    raise Violation(f"{name} has another state at {replica.commit}")
        self.check_acknowledged()

    def check_acknowledged(self) -> None:
        by_key = {ticket for ticket, result in self.group.results.items() if result is True}
        row = self.group.rows[0]
        replica = self.group[row.leader].replicas.get(0) if row.leader is not None else None
        if replica is None or replica.epoch != row.epoch or not replica.is_ready:
            return
        missing = by_key - {key.decode() for key in replica.engine.keys.records}
        if missing:
            raise Violation(f"{row.leader} leads epoch {row.epoch} without {sorted(missing)}")


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "CHUNK_BYTES", 60)
    monkeypatch.setattr(snapshot_transfer, "UNACKED_CHUNKS_MAX", 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(150))
def test_walk(seed: int) -> None:
    Walk(seed).run()


# -- every rule is needed


def _commits_below_least(patch: pytest.MonkeyPatch) -> None:
    count_on = LeaderState._update_required_acks

    def counted(self: LeaderState) -> None:
        count_on(self)
        self.can_commit = True

    patch.setattr(LeaderState, "_update_required_acks", counted)


def _reads_before_noop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replica, "is_ready", property(lambda self: self.leader_state is not None))


def _appends_of_any_epoch(patch: pytest.MonkeyPatch) -> None:
    def follows(self: Replica, leader: Incarnation, epoch: int) -> bool:
        return self.view is not None and self.leader_state is None

    patch.setattr(Replica, "follows", follows)


def _keeps_match_over_epochs(patch: pytest.MonkeyPatch) -> None:
    kept: dict[Replica, dict[Incarnation, Progress]] = {}
    apply = Replica.apply_partition_state

    def applied(self: Replica, view: PartitionState, now_ms: int) -> Any:
        before = self.leader_state
        abandoned = apply(self, view, now_ms)
        if self.leader_state is not None:
            if self.leader_state is not before:
                self.leader_state.followers_by_member = kept.get(self, {})
                self.leader_state.apply_partition_state(view)
            kept[self] = self.leader_state.followers_by_member
        return abandoned

    patch.setattr(Replica, "apply_partition_state", applied)


def _amnesia_keeps_its_place(patch: pytest.MonkeyPatch) -> None:
    def restart(self: ReplicaGroup, name: str) -> None:
        self.replica_manager[name] = self._new(name)

    patch.setattr(ReplicaGroup, "restart", restart)


def _cuts_back_to_any_epoch(patch: pytest.MonkeyPatch) -> None:
    """What counts is where entries stand, not under which epoch they were written."""
    patch.setattr(Log, "last_common", lambda self, history: min(history[-1][1], self.last))


def _mixes_chunks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(IncomingSnapshot, "is_of", lambda self, chunk: True)
    patch.setattr(IncomingSnapshot, "is_before", lambda self, chunk: False)


def _aligns_without_epochs(patch: pytest.MonkeyPatch) -> None:
    align = Replica.align

    def aligned(self: Replica, seq: int, epoch: int) -> bool:
        known = self.log.epoch_at(seq)
        return align(self, seq, epoch if known is None else known)

    patch.setattr(Replica, "align", aligned)


Mutation = Callable[[pytest.MonkeyPatch], None]

MUTANTS: dict[str, Mutation] = {
    "commit below the least number of copies": _commits_below_least,
    "read before the no-op has committed": _reads_before_noop,
    "append under any epoch": _appends_of_any_epoch,
    "keep what was acknowledged over epochs": _keeps_match_over_epochs,
    "amnesia keeps its place": _amnesia_keeps_its_place,
    "cut back to a place without its epoch": _cuts_back_to_any_epoch,
    "mix the chunks of snapshots": _mixes_chunks,
    "align at a place without its epoch": _aligns_without_epochs,
}
SEEDS_PER_MUTANT = 200


@pytest.mark.source_only
@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_a_rule_that_is_taken_away_is_missed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    MUTANTS[name](monkeypatch)
    for seed in range(SEEDS_PER_MUTANT):
        try:
            Walk(seed).run()
        except (AssertionError, RemoteProtocolError):
            return
    raise AssertionError(f"{SEEDS_PER_MUTANT} walks are fine without it")
