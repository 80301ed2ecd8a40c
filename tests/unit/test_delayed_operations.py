"""Delayed operations: their order, timeouts and limits."""

from gimmal.node.clients import PeerMemory
from gimmal.node.data import purgatory as room
from gimmal.node.data.purgatory import OPERATION_BYTES_MIN, DelayedOperations
from gimmal.types import Operation
from gimmal.wire import commands, limits

MOST = limits.DELAYED_BYTES_MAX // OPERATION_BYTES_MIN + 1  # short operations of one client


def operation(number: int) -> Operation:
    return (number, 0, 0, 0, 0, (commands.GET, b"k"))


def numbers(delayed_operations: DelayedOperations, partition: int) -> list[tuple[bytes, int]]:
    return [(peer, waiting[0]) for peer, waiting in delayed_operations.take(partition)]


def test_the_operations_of_a_partition_are_returned_once_in_order() -> None:
    delayed_operations = DelayedOperations(PeerMemory().delayed)
    for number, (partition, peer) in enumerate([(3, b"a"), (4, b"a"), (3, b"b"), (3, b"a")]):
        assert delayed_operations.add(partition, peer, operation(number))
    assert numbers(delayed_operations, 3) == [(b"a", 0), (b"b", 2), (b"a", 3)]
    assert numbers(delayed_operations, 3) == []
    assert numbers(delayed_operations, 4) == [(b"a", 1)]


def test_the_number_of_delayed_operations_is_limited() -> None:
    delayed_operations = DelayedOperations(PeerMemory().delayed)
    assert all(delayed_operations.add(number % 2, b"a", operation(number)) for number in range(MOST))
    assert not delayed_operations.add(7, b"a", operation(0))
    assert delayed_operations.add(7, b"another", operation(0)), "each client has its own limit"
    assert len(list(delayed_operations.take(0))) == MOST // 2 + 1
    assert delayed_operations.add(7, b"a", operation(0))


def test_the_size_of_delayed_operations_is_limited() -> None:
    """Values may have any size."""
    delayed_operations = DelayedOperations(PeerMemory().delayed)
    value = bytes(limits.VALUE_BYTES_MAX)
    commands_ = [(commands.SET, b"k", value, 0, 0, None), (commands.SET_MANY, (b"k", value), 0)]
    delayed_operations.expires_at_s = 5.0
    count = 0
    while delayed_operations.add(count % 2, b"a", (1, 0, 0, 0, 0, commands_[count % 2])):
        count += 1
        assert count <= limits.DELAYED_BYTES_MAX // limits.VALUE_BYTES_MAX
    assert not delayed_operations.add(7, b"a", operation(0))
    delayed_operations.take(0)
    assert delayed_operations.add(7, b"a", operation(0))
    delayed_operations.tick(6.0)
    assert all(delayed_operations.add(0, b"a", operation(number)) for number in range(MOST)), (
        "the memory of earlier operations is free"
    )


def test_operations_are_removed_at_the_timeout_of_their_client() -> None:
    delayed_operations = DelayedOperations(PeerMemory().delayed)
    for expires_at_s in (5.0, 9.0):
        delayed_operations.expires_at_s = expires_at_s
        delayed_operations.add(3, b"a", operation(int(expires_at_s)))
        delayed_operations.add(4, b"a", operation(int(expires_at_s)))
    delayed_operations.tick(4.9)
    delayed_operations.tick(4.9 + room._CHECK_EVERY_S)
    assert numbers(delayed_operations, 3) == [(b"a", 9)]
    delayed_operations.tick(10.0)
    assert numbers(delayed_operations, 4) == []
    assert all(delayed_operations.add(0, b"a", operation(number)) for number in range(MOST))
