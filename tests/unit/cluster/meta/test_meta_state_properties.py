"""The meta group's state under any sequence of commands: what only rises, who may lead, and who keeps what."""

import random

import pytest

from gimmal.cluster.meta import commands, partition_commands
from gimmal.cluster.meta.state import MetaState
from gimmal.cluster.table import ALIVE, PartitionRow, Table
from gimmal.types import Incarnation
from tests.harness.cluster.meta_states import Meta
from tests.slow import slow_after

NAMES = "abcdef"
WALKS = 150
STEPS = 60


def random_step(meta: Meta, rng: random.Random, number: int) -> None:
    """One command, mostly one that makes sense."""
    table = meta.table
    node = rng.choice(table.nodes)
    kind = rng.random()
    if kind < 0.25:
        meta.fence(node.name)
    elif kind < 0.45:
        meta.unfence(node.name)
    elif kind < 0.65:
        meta.register(rng.choice(NAMES), process=rng.randrange(1, 200))
    elif kind < 0.95:
        partition = rng.randrange(len(table.partitions))
        row = meta.row(partition)
        if row.leader is not None:
            members = {row.leader, *rng.sample(row.replicas, rng.randrange(len(row.replicas)))}
            if rng.random() < 0.7:
                meta.alter(partition, "".join(sorted(members)), number=number)
            else:
                meta.transfer_leadership(partition, rng.choice(NAMES), number=number)
    elif kind < 0.97:
        meta.recover(table.version)
    elif kind < 0.98:
        meta.do(partition_commands.UNSAFE_ELECT, rng.randrange(len(table.partitions)), node.name)
    else:
        meta.do(commands.FENCE, node.name, node.incarnation - 1)


def check_row(row: PartitionRow, table: Table) -> None:
    least = len(row.replicas) // 2 + 1
    lives = {Incarnation(node.name, node.incarnation) for node in table.nodes}
    alive = {Incarnation(node.name, node.incarnation) for node in table.nodes if node.status == ALIVE}
    assert len(set(row.in_sync)) == len(row.in_sync)
    assert row.reset_epoch <= row.epoch
    assert not set(row.in_sync) & set(row.eligible), "nobody is both in sync and merely eligible"
    assert {*row.in_sync, *row.eligible} <= lives, "whoever was restarted keeps no place"
    assert {member.name for member in (*row.in_sync, *row.eligible)} <= set(row.replicas)
    if len(row.in_sync) >= least:
        assert not row.eligible
    if row.leader is None:
        assert not set(row.in_sync) & alive, "somebody could lead"
        assert not set(row.eligible) & alive, "somebody could lead"
    else:
        (leader,) = (member for member in alive if member.name == row.leader)
        assert leader in row.in_sync


@pytest.mark.parametrize("seed", slow_after(15, range(WALKS)))
def test_whatever_is_asked_the_table_keeps_its_rules(seed: int) -> None:
    rng = random.Random(seed)
    copies = rng.choice([1, 2, 3])
    holders = tuple("".join(rng.sample("abcd", copies)) for _ in range(4))
    meta = Meta("abcd", holders, on_loss=rng.choice(["refuse", "empty"]))
    leaders: dict[tuple[int, int], str] = {}
    for number in range(1, STEPS):
        before = meta.table
        random_step(meta, rng, number)
        for partition, row in enumerate(meta.table.partitions):
            check_row(row, meta.table)
            if row.leader is not None:
                assert leaders.setdefault((partition, row.epoch), row.leader) == row.leader, "one leader per epoch"
        assert before.updated(meta.table.to_wire(before.version)) == meta.table
        assert MetaState.from_wire(meta.state.to_wire()).table == meta.table


@pytest.mark.parametrize("seed", slow_after(15, range(WALKS)))
def test_who_was_in_sync_is_not_forgotten_but_by_a_restart(seed: int) -> None:
    """As long as nobody is restarted, and no leader drops anybody, somebody who has everything could lead."""
    rng = random.Random(seed)
    meta = Meta("abc", ("abc",))
    for _ in range(STEPS):
        name = rng.choice("abc")
        meta.fence(name) if rng.random() < 0.5 else meta.unfence(name)
        row = meta.row(0)
        assert not row.is_lost
        if len(row.in_sync) < 2:
            assert row.in_sync or row.eligible
