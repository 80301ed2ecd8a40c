"""A node keeps few frozen states for clients that make a backup, and not for long."""

from typing import Any

import pytest

from gimmal.node.data import scans
from gimmal.node.data.bulk_requests import BulkRequests
from gimmal.node.data.scans import KEPT_S, READERS_MAX, StateReaders
from gimmal.replication.replica import Replica
from gimmal.store import keys as kv
from gimmal.store.engine import READ_CHUNK, Engine
from gimmal.store.footprint import Footprint
from gimmal.store.results import Refused
from gimmal.types import Incarnation, Instant
from gimmal.wire.messages import Refusal
from tests.harness.cluster.data_planes import DataPlanes
from tests.harness.cluster.leaderships import leadership_of


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "CHUNK_ITEMS", 1)


def new_readers() -> StateReaders:
    leadership = leadership_of({})
    return StateReaders(leadership, BulkRequests(leadership))


def replica_of(keys: int) -> Replica:
    replica = Replica(0, Incarnation("n1", 1), Engine(Footprint()))
    for seq in range(1, keys + 1):
        replica.engine.apply(seq, (1, 5, 0, 0, 0, kv.set_command(b"%d" % seq, b"\1")))
    replica.commit = keys
    return replica


def read(readers: StateReaders, replica: Replica, index: int, reader: int = 1, now_s: float = 0.0) -> Any:
    return readers._read_chunk(replica, reader, index, now_s)


def test_a_state_is_read_as_it_was_at_the_first_chunk() -> None:
    readers, replica = new_readers(), replica_of(2)
    first = read(readers, replica, 0)
    replica.engine.apply(3, (1, 5, 0, 0, 0, kv.delete_command(b"1")))
    replica.commit = 3
    assert read(readers, replica, 0) == first, "a request is repeated if its reply was lost"
    second = read(readers, replica, 1)
    assert b"1" in second[2]
    assert read(readers, replica, 1) == second
    third = read(readers, replica, 2)
    assert [is_last for _, is_last, _ in (first, second, third)] == [False, False, True]
    assert {number for number, _, _ in (first, second, third)} == {2}
    assert read(readers, replica, 3) is None


def test_a_client_begins_again_where_its_state_is_not_known() -> None:
    readers, replica, other = new_readers(), replica_of(3), replica_of(3)
    assert read(readers, replica, 1) is None
    assert read(readers, replica, 0)
    assert read(readers, replica, 2) is None, "a chunk was left out"
    assert read(readers, other, 1) is None
    assert read(readers, other, 0), "a reader has one state at a time"
    assert read(readers, replica, 1) is None


def test_a_late_request_for_the_first_chunk_does_not_change_the_state_that_is_read() -> None:
    readers, replica = new_readers(), replica_of(3)
    first = READ_CHUNK, 1, None, 0
    state_id, *_ = readers.read(replica, first, 0.0)
    second = READ_CHUNK, 1, state_id, 1
    assert readers.read(replica, second, 0.0)
    replica.engine.apply(4, (1, 5, 0, 0, 0, kv.delete_command(b"1")))
    replica.commit = 4
    assert readers.read(replica, first, 0.0)
    assert readers.read(replica, second, 0.0) is None


def test_states_are_limited_and_expire() -> None:
    readers, replica = new_readers(), replica_of(3)
    for reader in range(1, READERS_MAX + 1):
        assert read(readers, replica, 0, reader)
    refused = read(readers, replica, 0, READERS_MAX + 1)
    assert isinstance(refused, Refused)
    assert refused.refusal == Refusal.OVERLOADED
    assert read(readers, replica, 1, reader=1, now_s=KEPT_S / 2)
    readers.leadership.now = Instant(KEPT_S, 0)
    readers.tick()
    assert read(readers, replica, 2, reader=1, now_s=KEPT_S), "it is in use"
    assert read(readers, replica, 0, READERS_MAX + 1)
    assert read(readers, replica, 1, reader=2) is None


def test_backups_that_have_ended_do_not_count() -> None:
    readers, replica = new_readers(), replica_of(0)
    for reader in range(1, 2 * READERS_MAX):
        _, is_last, _ = read(readers, replica, 0, reader)
        assert is_last


def test_only_a_leader_that_knows_that_it_leads_sends_its_state() -> None:
    planes = DataPlanes()
    planes.call("n1", kv.set_command(b"key", b"\1"))
    request = READ_CHUNK, 1, None, 0
    assert planes.call("n2", request) == [Refusal.MOVED]
    ((_, number, is_last, _),) = planes.call("n1", request, epoch=1)
    assert number > 0
    assert not is_last or number
    planes["n1"].on_lease(0.0)
    ((*_, chunk),) = planes.call("n1", request, epoch=1)
    assert chunk, "its followers have confirmed it"
    planes.cuts = {"n1"}
    assert planes.call("n1", request, epoch=1) == ["nothing"]
