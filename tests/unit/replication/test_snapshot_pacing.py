"""Which snapshots a leader sends first, and how many at a time."""

from math import inf

import pytest

from gimmal.replication import snapshot_transfer
from gimmal.replication.snapshot_transfer import TRANSFERS_MAX, UNACKED_CHUNKS_MAX, SnapshotSender
from gimmal.timing import pace
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.replication_messages import SnapshotAck
from tests.harness.replicas.replica_group import ReplicaGroup, first_incarnation, state_of

RATE = 100.0


@pytest.fixture(autouse=True)
def _without_rests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let moves continue at once. `test_moves.py` has their rests."""
    monkeypatch.setattr(pace, "ITEMS_PER_S_MIN", inf)


@pytest.fixture
def group() -> ReplicaGroup:
    """Partitions 0 to 9, led by a and in sync on a and b."""
    group = ReplicaGroup(*"abcde", partitions=0)
    for partition in range(10):
        row = state_of(1, 1, "a", "ab", assigned="abcde")
        group.apply_state(row._replace(is_under_replicated=False), "ab", partition)
    group.run(0.1)
    return group


class Sender:
    """Snapshots of a's partitions, without replicas that receive them."""

    def __init__(self, group: ReplicaGroup, copy_rate: float = inf) -> None:
        self.group = group
        self.now_s = 0.0
        self.snapshots = SnapshotSender(copy_rate, group["a"]._pipeline_to)

    def add(self, partition: int, name: str) -> None:
        replica = self.group.replica("a", partition)
        assert replica.leader_state is not None
        self.snapshots.add(replica, replica.leader_state.followers_by_member[first_incarnation(name)])

    def turn(self) -> list[tuple[str, int]]:
        """Return (receiver, partition) of each chunk of one turn."""
        return [(member.name, chunk.partition) for member, chunk in self.snapshots.messages(self.now_s)]

    def all(self) -> list[tuple[str, int]]:
        """Return the same for all turns that follow at once."""
        found = self.turn()
        while self.snapshots.next_deadline() <= self.now_s:
            found += self.turn()
        return found

    def complete(self, partition: int, name: str) -> None:
        replica = self.group.replica("a", partition)
        assert replica.leader_state is not None
        ack = SnapshotAck(*BLANK, partition, 1, replica.commit, 1, is_complete=True)
        assert self.snapshots.on_ack(ack, replica.leader_state.followers_by_member[first_incarnation(name)], self.now_s)


def under_replicated(group: ReplicaGroup, partition: int) -> None:
    group.apply_state(state_of(1, 2, "a", "a", assigned="abcde", min_in_sync=1), "a", partition)


def test_a_turn_sends_one_chunk(group: ReplicaGroup) -> None:
    sender = Sender(group)
    for partition, name in enumerate("bcd"):
        sender.add(partition, name)
    assert [sender.turn() for _ in range(4)] == [[("b", 0)], [("c", 1)], [("d", 2)], []]


def test_a_node_gets_two_chunks_ahead_for_all_its_snapshots(
    group: ReplicaGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_transfer, "CHUNK_BYTES", 20)
    group.fill("a", 100)
    group.run(0.1)
    sender = Sender(group)
    for partition, name in ((0, "c"), (1, "c"), (0, "d")):
        sender.add(partition, name)
    assert sender.all() == [("c", 0)] * UNACKED_CHUNKS_MAX + [("d", 0)] * UNACKED_CHUNKS_MAX


def test_few_snapshots_are_sent_at_a_time(group: ReplicaGroup) -> None:
    sender = Sender(group)
    for partition in range(5):
        for name in "bcd":
            sender.add(partition, name)
    assert sender.all() == [("b", 0), ("c", 0), ("d", 0), ("b", 1)]
    assert len(sender.snapshots.take_started()) == TRANSFERS_MAX
    sender.complete(0, "b")
    assert sender.all() == [("c", 1)]


def test_partitions_with_the_fewest_replicas_in_sync_come_first(group: ReplicaGroup) -> None:
    sender = Sender(group)
    for partition in (3, 1, 2):
        sender.add(partition, "c")
    under_replicated(group, 2)
    assert sender.all() == [("c", 2), ("c", 3), ("c", 1)], "then the one that has waited longest"


def test_the_copy_rate_delays_the_next_snapshot_but_no_repair(group: ReplicaGroup) -> None:
    sender = Sender(group, RATE)
    for partition, name in enumerate("bcd"):
        sender.add(partition, name)
    assert sender.all() == [("b", 0)]
    at_s = sender.snapshots.next_deadline()
    assert at_s == pytest.approx(sender.snapshots.sent_bytes / RATE, abs=0.1)
    under_replicated(group, 2)
    assert sender.all() == [("d", 2)]
    assert sender.snapshots.next_deadline() == at_s, "repairs do not count"
    sender.now_s = at_s
    assert sender.all() == [("c", 1)]


def test_a_repair_does_not_wait_for_the_places_of_moves(group: ReplicaGroup) -> None:
    sender = Sender(group)
    for partition, name in enumerate("ccddb"):
        sender.add(partition, name)
    assert len(sender.all()) == TRANSFERS_MAX
    under_replicated(group, 4)
    assert sender.all() == [("b", 4)]
