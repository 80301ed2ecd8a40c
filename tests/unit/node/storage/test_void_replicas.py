"""A node keeps the files of a replica whose loss was accepted."""

from dataclasses import replace
from pathlib import Path

import pytest

from gimmal.cluster.meta.rows import with_unclean_leader
from gimmal.node.storage.files import VOID, LogFiles
from gimmal.node.storage.salvage import final_state
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import append_frame
from gimmal.store import keys as kv
from gimmal.types import Incarnation
from gimmal.wire.codec import pack_integer
from tests.harness.cluster.stored_node import StoredNode, read_log

KEYS = {b"key%d" % number for number in range(20)}


def node_with_keys() -> StoredNode:
    node = StoredNode()
    for key in sorted(KEYS):
        assert node.ask(kv.set_command(key, pack_integer(1))) is True
    return node


def accept_loss(node: StoredNode, survivor: str, *, leads: bool) -> None:
    """Apply two tables in which all partitions have continued with the replica of `survivor`, or empty."""
    plane, table = node.core.data, node.core.data.table
    assert table is not None
    leader = Incarnation("n1", plane.incarnation) if leads else Incarnation("n2", 1)
    rows = [with_unclean_leader(row._replace(leader=None), leader) for row in table.partitions]
    for version in (table.version + 1, table.version + 2):
        rows = [row._replace(survivor=survivor, version=row.version + 1, changed_at=version) for row in rows]
        plane.adopt(replace(table, version=version, partitions=tuple(rows)), plane.incarnation, node.instant())
        node.core.on_log_damaged()  # the rewrite deletes all earlier segments
        plane.on_disk_space(*node.log.space(), node.log.size_bytes(), node.instant())
        node.turn()


@pytest.mark.parametrize(("survivor", "leads"), [("", True), ("n2", False), ("n1", False)])
def test_a_void_replica_is_set_aside_once_with_a_warning(
    survivor: str, leads: bool, caplog: pytest.LogCaptureFixture
) -> None:
    node = node_with_keys()
    accept_loss(node, survivor, leads=leads)
    (segments,) = node.segments.void
    log = read_log(segments, node.core.control.cluster)
    assert not log.is_damaged
    assert {key for replica in log.replicas.values() for key in final_state(replica).keys.records} == KEYS
    assert "data loss was accepted in partitions 0, 1, 2, 3" in caplog.text
    assert "gimmal backup FILE --from-data-dir data/void-1" in caplog.text


def test_the_survivor_and_empty_replicas_are_not_set_aside() -> None:
    survivor, empty = node_with_keys(), StoredNode()
    accept_loss(survivor, "n1", leads=True)
    accept_loss(empty, "", leads=True)
    assert not survivor.segments.void
    assert not empty.segments.void


def test_later_writes_do_not_change_the_folder(tmp_path: Path) -> None:
    cluster, log = b"c" * 16, WriteAheadLog(LogFiles(tmp_path), b"")
    list(log.restore(cluster))
    log.append(cluster, DiskWrite(1, [append_frame([], 7)]))
    log.append(cluster, DiskWrite(2, [b"later"], void=(0,)))
    log.close()
    kept = b"".join(path.read_bytes() for path in LogFiles(tmp_path / f"{VOID}-1").paths().values())
    assert append_frame([], 7) in kept
    assert b"later" not in kept
