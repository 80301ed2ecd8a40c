"""Random walks in which copies that may lack something are made leaders, again and again, by force or with nothing.

What was acknowledged before may be lost; what is acknowledged under the last of them is not. When the faults are over,
all copies are in sync and equal, no number was given twice, and so no session is another one's.
"""

import random

import pytest

from gimmal.cluster.meta import rows
from gimmal.store.sessions import OPEN_SESSION
from tests.harness.replicas.replica_group import ReplicaGroup
from tests.slow import slow_after

STEPS = 120
ROUNDS = 40
LINKS = ("", "n1->n2", "n2->n1", "n1->n3", "n3->n1", "n2->n3", "n3->n2")


class Walk:
    """Three copies of one partition, and chance."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.group = ReplicaGroup("n1", "n2", "n3", log_bytes=self.rng.choice((500, 2_000, 1 << 20)))
        self.epoch_by_ticket: dict[str, int] = {}
        self.forced = 0

    def step(self) -> None:
        rng, group = self.rng, self.group
        chance = rng.random()
        name = rng.choice(sorted(group.incarnations))
        if chance < 0.35:
            self.write(name)
        elif chance < 0.55:
            group.deliver(rng.choice(LINKS))
        elif chance < 0.60:
            group.drop()
        elif chance < 0.68:
            group.run(rng.choice((0.05, 0.3, 0.6)))
        elif chance < 0.78:
            self.decide(name, *rng.sample(sorted(group.incarnations), 2))
        elif chance < 0.84 and name not in group.fenced:
            group.fence(name)
        elif chance < 0.88 and group.fenced:
            group.unfence(rng.choice(sorted(group.fenced)))
        elif chance < 0.90:
            group.restart(name)
            group.apply_table(name)
        else:
            group.apply_table(*rng.sample(sorted(group.incarnations), rng.randrange(1, 4)))
        if rng.random() < 0.5:
            self.force()

    def write(self, name: str) -> None:
        replica = self.group.replica(name)
        if replica.leader_state is not None and replica.leader_state.can_commit:
            ticket = f"{len(self.epoch_by_ticket)}"
            self.epoch_by_ticket[ticket] = replica.epoch
            if self.rng.random() < 0.3:
                self.group.propose(name, ticket, (OPEN_SESSION,))
            else:
                self.group.write(name, ticket)

    def decide(self, name: str, *told: str) -> None:
        decision = self.group.decide(name) if self.group.is_alive(self.group.incarnations[name]) else None
        if decision is not None:
            self.group.apply_table(*told)
            self.group.reply(name, decision)

    def force(self) -> None:
        """Let somebody lead what nobody leads, if anybody is there."""
        group, row = self.group, self.group.rows[0]
        there = [name for name in sorted(group.incarnations) if name not in group.fenced]
        if row.leader is None and there:
            leader = group.incarnations[self.rng.choice(there)]
            group.version += 1
            is_empty = row.is_lost and self.rng.random() < 0.5
            group.change(0, rows.started_empty(row, leader) if is_empty else rows.with_unclean_leader(row, leader))
            self.forced += 1

    def calm(self) -> None:
        for name in sorted(self.group.fenced):
            self.group.unfence(name)
        self.force()
        for _ in range(ROUNDS):
            self.group.apply_table()
            self.group.run(0.5)
            for name in self.group.incarnations:
                self.decide(name, *self.group.incarnations)

    def check(self) -> None:
        group, row = self.group, self.group.rows[0]
        assert len(row.in_sync) == 3, row
        replicas = [group.replica(name) for name in group.incarnations]
        assert len({replica.commit for replica in replicas}) == 1
        assert len({replica.engine.digest() for replica in replicas}) == 1
        leader = group.replica(row.leader or "")
        counts = {ticket for ticket, epoch in self.epoch_by_ticket.items() if epoch >= row.reset_epoch}
        for ticket, result in group.results.items():
            if ticket in counts:
                where = leader.engine.keys.records if result is True else leader.engine.sessions.write_sessions
                assert (ticket.encode() if result is True else result) in where, f"{ticket} was acknowledged"
        sessions = [result for result in group.results.values() if result is not True]
        assert len(set(sessions)) == len(sessions), "a session was given twice"


@pytest.mark.parametrize("seed", slow_after(20, range(60)))
def test_walk(seed: int) -> None:
    walk = Walk(seed)
    for _ in range(STEPS):
        walk.step()
    walk.calm()
    walk.check()
