"""Logs and journals whose checksums are right, and whose content is not."""

from dataclasses import replace
from typing import Any

import pytest

from gimmal.cluster.raft import JournalCorrupt, read_journal, rewritten
from gimmal.cluster.table import Table
from gimmal.errors import RemoteProtocolError
from gimmal.hashing import WEIGHT_MAX
from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import append_frame
from gimmal.store.keys import SET
from gimmal.wire.codec import VERSION, encode
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.replication_messages import SnapshotChunk
from gimmal.wire.segments import Header, encode_frame, encode_header, frame_at, read_header
from tests.harness.cluster.data_planes import get, set_
from tests.harness.cluster.stored_node import StoredNode

MALFORMED: dict[str, Any] = {
    "no kind": bytes([VERSION]),
    "unknown kind": bytes([VERSION, 255, 0x90]),
    "no msgpack": append_frame([])[:-1],
    "too few fields": append_frame([])[:2] + b"\x90",
}
SECTIONS: dict[str, Any] = {
    "short section": (0, 1),
    "unknown command": (0, 1, 1, 1, 1, ((1, 0, 0, 0, 0, (255,)),)),
    "key as text": (0, 1, 1, 1, 1, ((1, 0, 0, 0, 0, (SET, "key", b"\1", 0, 0, None)),)),
}
MALFORMED |= {name: append_frame([section]) for name, section in SECTIONS.items()}
MALFORMED["chunk"] = encode(SnapshotChunk(*BLANK, 0, 1, 1, 1, 0, 0, True, 0, (0, 5)))


@pytest.mark.parametrize("fault", MALFORMED)
def test_a_log_with_a_malformed_message_is_set_aside(fault: str, caplog: pytest.LogCaptureFixture) -> None:
    node = StoredNode()
    node.ask(set_(b"key"))
    record = node.ask(get(b"key"))
    node.ask(set_(b"key2{key}"))  # the log now says that the first write has committed
    node.log.append(node.core.control.cluster, DiskWrite(1_000, [MALFORMED[fault]], False, False))
    segments = node.segments.segments()
    node.kill()
    node.boot()
    node.restore()
    assert f"malformed in segment {segments[-1]:020}" in caplog.text
    assert list(node.segments.unreadable) == segments
    assert any(replica.engine.keys.records.get(b"key") == record for replica in node.log.replicas.values())


def _with_replicas(tree: Any, replicas: tuple[str, ...]) -> Any:
    if tree == ("n1",):
        return replicas
    return tuple(_with_replicas(item, replicas) for item in tree) if type(tree) is tuple else tree


@pytest.mark.parametrize("fault", ["state", "term", "no replica", "replica twice"])
def test_a_journal_with_a_malformed_state_stops_the_node_and_is_kept(fault: str) -> None:
    node = StoredNode()
    node.kill()
    identity, stored, _ = read_journal(node.journal.read())
    assert identity is not None
    if fault == "term":
        stored = stored._replace(term=stored.term - 1)
    else:
        replicas = () if fault == "no replica" else ("n1", "n1")
        state = (5,) if fault == "state" else _with_replicas(stored.snapshot.state, replicas)
        stored = stored._replace(snapshot=stored.snapshot._replace(state=state))
    node.journal.replace(content := rewritten(identity, stored).data)
    with pytest.raises(JournalCorrupt, match="data directory data: the journal is damaged"):
        node.boot()
    assert node.journal.read() == content


def test_frames_and_headers_whose_numbers_leave_no_room_are_invalid() -> None:
    for number, is_valid in ((2**62, True), (2**64 - 1, False)):
        assert (frame_at(encode_frame(b"mark", number, 0, b""), 0, b"mark") is not None) == is_valid
        assert (read_header(encode_header(Header(bytes(16), number, 0, 1, b"mark"))) is not None) == is_valid


@pytest.mark.parametrize("fault", ["weight", "no target"])
def test_a_table_that_cannot_be_rebalanced_is_refused(fault: str) -> None:
    table = StoredNode().core.control.table
    assert table is not None
    if fault == "weight":
        table = replace(table, nodes=tuple(row._replace(weight=WEIGHT_MAX + 1) for row in table.nodes))
    else:
        table = replace(table, partitions=tuple(row._replace(removing=row.replicas) for row in table.partitions))
    with pytest.raises(RemoteProtocolError, match=r"weight|reassignment"):
        Table.from_wire(table.to_wire())
