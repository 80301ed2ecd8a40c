"""Delayed operations: their order, timeouts and limits."""

import pytest

from gimmal.node.clients import Caller, PeerMemory
from gimmal.node.leader.operations import ReceivedOperation
from gimmal.node.leader.purgatory import _CHECK_EVERY_S, FREE_MEMORY, OPERATION_BYTES_MIN, REST, Purgatory
from gimmal.store import keys as kv
from gimmal.wire import limits
from tests.harness.commands import set_many_command

pytestmark = pytest.mark.slow

MOST = limits.DELAYED_BYTES_MAX // OPERATION_BYTES_MIN + 1  # short operations of one client


def operation(number, command=(kv.GET, b"k")) -> ReceivedOperation:
    return ReceivedOperation((number, 0, 0, 0, 0, command))


def add(
    purgatory: Purgatory, condition: int | str, peer: bytes, waiting: ReceivedOperation, deadline_s: float = 60.0
) -> bool:
    return purgatory.add(condition, Caller(peer, deadline_s), waiting, 0.0)


def numbers(purgatory: Purgatory, partition: int) -> list[tuple[bytes, int]]:
    return [(caller.peer, waiting.number) for caller, waiting, _ in purgatory.take(partition)]


def test_the_operations_of_a_partition_are_returned_once_in_order() -> None:
    purgatory = Purgatory(PeerMemory().delayed)
    for number, (partition, peer) in enumerate([(3, b"a"), (4, b"a"), (3, b"b"), (3, b"a")]):
        assert add(purgatory, partition, peer, operation(number))
    assert numbers(purgatory, 3) == [(b"a", 0), (b"b", 2), (b"a", 3)]
    assert numbers(purgatory, 3) == []
    assert numbers(purgatory, 4) == [(b"a", 1)]


def test_the_number_of_delayed_operations_is_limited() -> None:
    purgatory = Purgatory(PeerMemory().delayed)
    assert all(add(purgatory, number % 2, b"a", operation(number)) for number in range(MOST))
    assert not add(purgatory, 7, b"a", operation(0))
    assert add(purgatory, 7, b"another", operation(0)), "each client has its own limit"
    assert len(list(purgatory.take(0))) == MOST // 2 + 1
    assert add(purgatory, 7, b"a", operation(0))


def test_the_size_of_delayed_operations_is_limited() -> None:
    """Values may have any size."""
    purgatory = Purgatory(PeerMemory().delayed)
    value = bytes(limits.VALUE_BYTES_MAX)
    commands_ = [kv.set_command(b"k", value), set_many_command((b"k", value))]
    count = 0
    while add(purgatory, count % 2, b"a", operation(1, commands_[count % 2]), 5.0):
        count += 1
        assert count <= limits.DELAYED_BYTES_MAX // limits.VALUE_BYTES_MAX
    assert not add(purgatory, 7, b"a", operation(0))
    purgatory.take(0)
    assert add(purgatory, 7, b"a", operation(0), 5.0)
    purgatory.tick(6.0)
    assert all(add(purgatory, 0, b"a", operation(number)) for number in range(MOST)), (
        "the memory of earlier operations is free"
    )


def test_operations_are_removed_at_the_timeout_of_their_client() -> None:
    purgatory = Purgatory(PeerMemory().delayed)
    for deadline_s in (5.0, 9.0):
        add(purgatory, 3, b"a", operation(int(deadline_s)), deadline_s)
        add(purgatory, 4, b"a", operation(int(deadline_s)), deadline_s)
    purgatory.tick(4.9)
    purgatory.tick(4.9 + _CHECK_EVERY_S)
    assert numbers(purgatory, 3) == [(b"a", 9)]
    purgatory.tick(10.0)
    assert numbers(purgatory, 4) == []
    assert all(add(purgatory, 0, b"a", operation(number)) for number in range(MOST))


def test_all_conditions_share_the_limit_of_a_client() -> None:
    memory = PeerMemory().delayed
    purgatory = Purgatory(memory)
    conditions: list[int | str] = [3, FREE_MEMORY, REST]
    assert all(add(purgatory, conditions[number % 3], b"a", operation(number)) for number in range(MOST))
    assert not any(add(purgatory, condition, b"a", operation(0)) for condition in conditions)
    assert purgatory.pop(REST).operation.number == 2
    assert sum(len(purgatory.take(condition)) for condition in conditions) == MOST - 1
    assert (purgatory.waiting, memory.size_bytes) == ({}, 0)
