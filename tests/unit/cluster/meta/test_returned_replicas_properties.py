"""No committed entry is lost when replicas are restored from disks, in random schedules of failures.

The replicas are lists of entries, and see each change of the table at once. `MetaState` elects their leaders.
"""

import random
from collections.abc import Sequence

import pytest

from gimmal.cluster.meta.command_table import Outcome
from gimmal.cluster.meta.rows import min_in_sync
from gimmal.cluster.table import ALIVE, COMPLETE, UNSYNCED
from tests.harness.cluster.meta_states import Meta
from tests.slow import slow_after

KILLS = "processes are killed"
OLDER_COPY = "one directory is replaced by an older copy"
POWER = "machines lose power"
SCHEDULES = 200
STEPS = 150

Log = list[tuple[int, int]]
"""(epoch, value) of each entry."""


def end_of(log: Log) -> tuple[int, int]:
    return (log[-1][0], len(log)) if log else (0, 0)


class Replicas:
    """The replicas of one partition, and its row."""

    def __init__(self, rng: random.Random, names: str, faults: str) -> None:
        self.rng, self.names, self.faults = rng, names, faults
        self.meta = Meta(names, (names,))
        self.logs: dict[str, Log] = {name: [] for name in names}
        self.synced = dict.fromkeys(names, 0)
        self.copies: dict[str, tuple[int, Log]] = {}  # incarnation and log of a copied directory
        self.stopped: set[str] = set()
        self.committed: Log = []
        self.led_epoch = self.requests = self.values = 0
        self.has_restored_a_copy = False

    def step(self) -> None:
        steps = [self.write] * 4 + [self.replicate] * 8 + [self.alter] * 4 + [self.sync, self.copy, self.fence]
        steps += [self.unfence, self.kill, self.kill_all, self.restart, self.restart, self.restart]
        self.rng.choice(steps)()
        self.lead()

    def some(self, names: Sequence[str]) -> str:
        return self.rng.choice(sorted(names)) if names else ""

    def alive(self) -> list[str]:
        return [row.name for row in self.meta.table.nodes if row.status == ALIVE and row.name not in self.stopped]

    def lead(self) -> None:
        """Check a new leader, which starts its epoch with an entry."""
        row = self.meta.row(0)
        if row.leader is None or row.epoch == self.led_epoch:
            return
        log = self.logs[row.leader]
        if row.reset_epoch > self.led_epoch:
            assert self.faults == POWER, "an unclean election"
            self.committed = log[:]
            for name in set(self.names) - {row.leader}:
                self.logs[name] = []
        assert log[: len(self.committed)] == self.committed, f"{row.leader} lacks committed entries"
        self.led_epoch = row.epoch
        log.append((row.epoch, 0))

    def leader(self) -> str:
        leader = self.meta.row(0).leader
        return leader if leader is not None and leader in self.alive() else ""

    # -- steps

    def write(self) -> None:
        if leader := self.leader():
            self.values += 1
            self.logs[leader].append((self.led_epoch, self.values))

    def replicate(self) -> None:
        leader = self.leader()
        follower = self.some([name for name in self.alive() if name != leader])
        if not leader or not follower:
            return
        ours, theirs = self.logs[leader], self.logs[follower]
        common = next((n for n, pair in enumerate(zip(ours, theirs, strict=False)) if pair[0] != pair[1]), len(theirs))
        common = min(common, len(ours))
        self.logs[follower] = ours[: self.rng.randint(common, len(ours))]
        self.synced[follower] = min(self.synced[follower], common)
        self.commit()

    def commit(self) -> None:
        row = self.meta.row(0)
        members = [self.logs[member.name] for member in row.in_sync]
        if row.leader is None or len(members) < min_in_sync(row):
            return
        log = self.logs[row.leader]
        count = len(log)
        while not all(other[:count] == log[:count] for other in members):
            count -= 1
        if count > len(self.committed) and log[count - 1][0] == row.epoch:
            self.committed = log[:count]

    def alter(self) -> None:
        """Drop a follower from the ISR, or add one that has all entries of the leader."""
        leader = self.leader()
        follower = self.some([name for name in self.alive() if name != leader])
        if not leader or not follower:
            return
        in_sync = {member.name for member in self.meta.row(0).in_sync}
        if follower not in in_sync and self.logs[follower] != self.logs[leader]:
            return
        self.requests += 1
        self.meta.alter(0, "".join(sorted(in_sync ^ {follower})), number=self.requests)
        self.commit()

    def sync(self) -> None:
        name = self.some(self.names)
        self.synced[name] = len(self.logs[name])

    def copy(self) -> None:
        name = self.some(self.alive())
        if name and self.faults == OLDER_COPY:
            self.copies[name] = self.meta.incarnation(name), self.logs[name][:]

    def fence(self) -> None:
        self.meta.fence(*self.rng.sample(self.names, self.rng.randint(1, len(self.names))))

    def unfence(self) -> None:
        if (name := self.some(self.names)) not in self.stopped:
            self.meta.unfence(name)

    def kill(self) -> None:
        self.stopped.add(self.some(self.names))

    def kill_all(self) -> None:
        self.stopped.update(self.names)

    def restart(self) -> None:
        name = self.some(list(self.stopped))
        if not name:
            return
        self.meta.fence(*sorted(self.stopped))
        state = COMPLETE
        incarnation, copy = self.copies.get(name, (0, []))
        if incarnation == self.meta.incarnation(name) and not self.has_restored_a_copy:
            self.logs[name], self.has_restored_a_copy = copy[:], True
        if self.faults == POWER and self.rng.random() < 0.5:
            self.logs[name], state = self.logs[name][: self.synced[name]], UNSYNCED
        self.synced[name] = len(self.logs[name])
        assert self.meta.restart(name, end_of(self.logs[name]), state=state).outcome == Outcome.DONE
        self.stopped.discard(name)


@pytest.mark.parametrize("faults", [KILLS, OLDER_COPY, POWER])
@pytest.mark.parametrize("seed", slow_after(60, range(SCHEDULES)))
def test_no_leader_lacks_committed_entries(faults: str, seed: int) -> None:
    rng = random.Random(seed)
    replicas = Replicas(rng, "abcde"[: rng.choice((1, 2, 3, 3, 3, 5))], faults)
    if len(replicas.names) == 1 and faults == OLDER_COPY:
        return  # no other replica has more
    for _ in range(STEPS):
        replicas.step()
    while replicas.stopped:
        replicas.restart()
    for name in replicas.names:
        replicas.meta.unfence(name)
        replicas.lead()
    assert replicas.meta.row(0).leader is not None, "all replicas are back"
