"""Balancing of leaderships: the fewest moves, only to eligible nodes, and the same result on each node."""

import random
from collections import Counter
from dataclasses import replace
from itertools import product

import pytest

from gimmal.cluster.meta.balance import TRANSFERS_TO_NODE_MAX, Goal, LeaderBalancer, Move, balancing
from gimmal.cluster.meta.parameters import AutopilotParameters
from gimmal.cluster.table import ALIVE, FENCED, Addresses, NodeRow, PartitionRow, Table
from gimmal.hashing.steps import run
from gimmal.types import Incarnation
from tests.slow import slow_after


def table(*in_sync: str, fenced: str = "", restarted: str = "") -> Table:
    """Return a table whose partitions have these ISRs, the leader first; one that begins with "-" has no leader."""
    names = sorted({*"".join(in_sync)} - {"-"})
    addresses = (("default", Addresses("c:1", "p:1")),)
    nodes = [
        NodeRow(
            *(name, 2 if name in restarted else 1, name.encode() * 16, f"{name}/1", "", 1),
            *(FENCED if name in fenced else ALIVE, f"{name}:1", addresses, 1),
        )
        for name in names
    ]
    rows = []
    for members in in_sync:
        isr = tuple(Incarnation(name, 1) for name in members if name != "-")
        rows.append(PartitionRow(None if members[0] == "-" else members[0], 1, 1, tuple(members), isr))
    return Table(bytes(16), 1, (), tuple(nodes), tuple(rows))


def balance(state: Table, *full: str) -> tuple[Move, ...]:
    return run(balancing(state, Goal(frozenset(full))))


def after(state: Table, moves: tuple[Move, ...]) -> Counter[str]:
    leaders = [row.leader for row in state.partitions]
    for partition, target in moves:
        assert target != leaders[partition]
        assert target in [member.name for member in state.partitions[partition].in_sync]
        leaders[partition] = target
    counts = Counter(leader for leader in leaders if leader is not None)
    for row in state.nodes:
        counts.setdefault(row.name, 0)
    return counts


def spread(counts: Counter[str]) -> int:
    return max(counts.values()) - min(counts.values())


def test_a_balanced_table_needs_no_moves() -> None:
    assert balance(table("abc", "bca", "cab", "abc")) == ()
    assert balance(table("a")) == ()


def test_a_node_without_room_leads_only_what_no_other_node_can_lead() -> None:
    state = table("abc", "abc", "bca", "bca", "cab", "a")
    assert after(state, balance(state))["a"] == 2
    assert after(state, balance(state, "a"))["a"] == 1
    assert balance(state, "a", "b", "c") == balance(state)


def test_a_restarted_node_gets_its_share_of_leaderships() -> None:
    state = table("abc", "abc", "abc", "bca", "bca", "bca")
    moves = balance(state)
    assert len(moves) == 2
    assert after(state, moves) == {"a": 2, "b": 2, "c": 2}


def test_balancing_may_need_moves_through_a_third_node() -> None:
    state = table("ab", "ab", "ab", "bc")
    moves = balance(state)
    assert after(state, moves) == {"a": 2, "b": 1, "c": 1}
    assert sorted(target for _, target in moves) == ["b", "c"]


def test_only_live_in_sync_replicas_become_leaders() -> None:
    assert balance(table("a", "a", "a", "b")) == ()
    assert balance(table("ab", "ab", "ab", fenced="b")) == ()
    assert balance(table("ab", "ab", "ab", restarted="b")) == ()


def test_partitions_without_a_leader_are_not_counted() -> None:
    assert balance(table("ab", "ba", "-ab", "-ab")) == ()


def test_balancing_is_deterministic() -> None:
    state = table(*("abc",) * 9)
    assert balance(state) == balance(state)
    assert after(state, balance(state)) == {"a": 3, "b": 3, "c": 3}


def test_a_limited_number_of_leaderships_moves_to_a_node_at_a_time() -> None:
    state = table(*("ab",) * 200)
    balancer, now = LeaderBalancer(AutopilotParameters()), 0.0
    while not (moves := balancer.due_moves(state, Goal(), now)):
        now += 0.1
    sizes = []
    while moves:
        sizes.append(len(moves))
        assert balancer.due_moves(state, Goal(), now) == (), "the next ones wait for these"
        rows = list(state.partitions)
        for number, leader in moves:
            rows[number] = rows[number]._replace(leader=leader, epoch=2)
        state = replace(state, version=state.version + 1, partitions=tuple(rows))
        moves = balancer.due_moves(state, Goal(), now)
    assert sizes == [TRANSFERS_TO_NODE_MAX] * 3 + [100 - 3 * TRANSFERS_TO_NODE_MAX]


@pytest.mark.parametrize("seed", slow_after(40, range(150)))
def test_the_number_of_moves_is_minimal(seed: int) -> None:
    rng = random.Random(seed)
    nodes = "abcd"[: rng.randrange(2, 5)]
    isrs = []
    for _ in range(rng.randrange(1, 8)):
        members = rng.sample(nodes, rng.randrange(1, min(3, len(nodes)) + 1))
        isrs.append("".join(sorted(members) if rng.random() < 0.6 else members))
    state = table(*isrs)
    moves = balance(state)
    best = min(
        (
            sum(count * count for count in counts.values()),
            sum(new != old[0] for new, old in zip(leaders, isrs, strict=True)),
        )
        for leaders in product(*isrs)
        for counts in [Counter(leaders)]
    )
    assert (sum(count * count for count in after(state, moves).values()), len(moves)) == best


@pytest.mark.slow
def test_the_largest_table_is_balanced_within_the_time_limit() -> None:
    nodes = [chr(ord("A") + number) for number in range(50)]
    rng = random.Random(1)
    isrs = ["".join(rng.sample(nodes, 3)) for _ in range(4_096)]
    state = table(*(isr if isr[0] not in "ABC" else isr[1:] + isr[0] for isr in isrs))
    for _ in range(4):  # it looks for a moment each time
        moves = dict(balance(state))
        counts = after(state, tuple(moves.items()))
        rows = [row._replace(leader=moves.get(number, row.leader)) for number, row in enumerate(state.partitions)]
        state = replace(state, partitions=tuple(rows))
    assert spread(counts) <= 1
