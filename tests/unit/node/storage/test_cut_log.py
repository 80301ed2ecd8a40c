"""A log whose end is missing after an orderly end of its node is damaged, and not an incomplete write."""

import pytest

from gimmal.cluster.meta.partition_commands import RECOVER
from gimmal.cluster.table import DAMAGED
from gimmal.node.storage.journal import last_frame_in
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.store import keys as kv
from gimmal.wire.segments import encode_frame
from tests.harness.cluster.stored_node import PARTITIONS, StoredNode

pytestmark = pytest.mark.slow

INCR = kv.incr_command(b"count", 1)


def stopped_node(*, syncs_writes: bool = True) -> StoredNode:
    node = StoredNode(syncs_writes=syncs_writes)
    for _ in range(10):
        node.ask(INCR)
    node.stop()
    return node


def test_each_cut_that_takes_a_message_is_found() -> None:
    node = stopped_node()
    (first,) = node.segments.segments()
    last_frame = last_frame_in(node.journal.read())
    needed_bytes = node.segments.size_bytes() - len(encode_frame(b"mark", 1, 0, b""))
    for size_bytes in (*range(0, needed_bytes - 100, 97), *range(needed_bytes - 100, needed_bytes + 2)):
        segments = node.segments.copy()
        segments.cut_at(first, size_bytes)
        log = WriteAheadLog(segments, node.core.control.cluster, last_frame=last_frame)
        list(log.read())
        assert log.is_damaged == (size_bytes < needed_bytes)


@pytest.mark.parametrize("syncs_writes", [True, False])
def test_an_intact_log_is_not_damaged_after_any_sequence_of_ends(syncs_writes: bool) -> None:
    node = stopped_node(syncs_writes=syncs_writes)
    for count, end in enumerate((node.stop, node.kill, node.stop, node.stop), 11):
        node.start()
        assert not node.log.is_damaged
        assert node.ask(INCR) == count
        end()


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_node_with_a_cut_log_waits_for_an_operator(is_deleted: bool, caplog: pytest.LogCaptureFixture) -> None:
    node = stopped_node()
    if is_deleted:
        node.segments.delete([1])
    else:
        node.segments.cut_at(1, node.segments.size_bytes() * 3 // 4)
    node.boot()
    node.restore()  # it ends before its journal has the damage
    node.kill()
    node.boot()
    node.restore()
    node.wait(8.0)
    table = node.core.control.table
    assert table is not None
    assert [(row.leader, row.returned[0].state) for row in table.partitions] == [(None, DAMAGED)] * PARTITIONS
    assert "damaged" in caplog.text
    assert "incomplete writes" not in caplog.text
    choices = tuple((partition, ("n1",)) for partition in range(PARTITIONS))
    node.core.control.operate(b"peer", (RECOVER, table.version, choices), node.seconds)
    node.wait(1.0)
    count = node.ask(INCR)
    node.kill()
    node.start()
    assert node.ask(INCR) == count + 1 <= 11
