"""Versions and tokens do not repeat after a cluster or a partition has lost its data."""

from random import Random

import pytest

from gimmal.cluster.meta.partition_commands import RECOVER
from gimmal.replication.leader_state import PartitionState
from gimmal.replication.replica import Replica
from gimmal.store import keys as kv
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands as queue_commands
from gimmal.types import Incarnation
from gimmal.wire.codec import pack_integer
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.stored_node import PARTITIONS, StoredNode
from tests.harness.commands import consume_command
from tests.sim.cluster.disk import Disk, SegmentDisk

SET = kv.set_command(b"config", pack_integer(1), flags=kv.VERSION)
QUEUE = b"{tasks/0}"


def numbers_of(node: StoredNode) -> list[int]:
    """Return the version of a write, and the number and the token of a message."""
    version = node.ask(SET)
    node.ask((queue_commands.DECLARE, QUEUE, given_of()))
    node.ask(queue_commands.produce_command(QUEUE, ((b"task", b"", b""),)))
    consume = consume_command(QUEUE, b"default", (bytes(range(16)), b"Ada"), request=1, count=1)
    ((number, token, *_),) = node.ask(consume)
    return [version, number, token]


def test_a_new_cluster_has_higher_numbers_than_the_one_before() -> None:
    node = StoredNode()
    before = numbers_of(node)
    node.kill()
    node.journal, node.segments = Disk(), SegmentDisk(Random(2))
    node.start()
    after = numbers_of(node)
    assert max(before) < min(after)
    assert max(after) < 2**53, "they are exact as floats, and in JavaScript"


def test_restarts_skip_no_further_numbers() -> None:
    node = StoredNode()
    version = node.ask(SET)
    for _ in range(2):
        node.kill()
        node.start()
    assert version < node.ask(SET) < version + 10


@pytest.mark.slow
def test_a_partition_that_has_lost_all_its_data_has_higher_numbers() -> None:
    node = StoredNode()
    before = numbers_of(node)
    node.stop()
    node.segments = SegmentDisk(Random(2))
    node.boot()
    node.restore()
    node.wait(8.0)
    assert node.core.control.table is not None
    choices = tuple((partition, ("n1",)) for partition in range(PARTITIONS))
    node.core.control.operate(b"peer", (RECOVER, node.core.control.table.version, choices), node.seconds)
    node.wait(1.0)
    assert max(before) < min(numbers_of(node))


@pytest.mark.parametrize("has_committed", [False, True])
def test_a_single_replica_in_memory_adds_the_first_number_once_also_after_a_reset(has_committed: bool) -> None:
    me, first_number = Incarnation("n1", 1), 10**15
    replica = Replica(0, me, Engine(Footprint()))
    for epoch in (3, 4):
        view = PartitionState(epoch, epoch, me, (me,), (me,), 1, reset_epoch=3, first_number=first_number)
        replica.apply_partition_state(view, 0)
        if has_committed:
            replica.advance()
    replica.propose(None, (0, 0, 0), SET, 0)
    *_, (_, _, _, version) = replica.advance()
    assert version == first_number + replica.commit > first_number + 3 * 2**40
