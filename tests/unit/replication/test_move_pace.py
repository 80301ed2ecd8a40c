"""A planned move gives way to clients, and ends nevertheless."""

from collections.abc import Callable
from math import inf

import pytest

from gimmal.replication import snapshot_transfer
from gimmal.replication.follower import RESEND_AFTER_S
from gimmal.replication.leader_state import PartitionState, Progress
from gimmal.replication.move_pace import CLIENTS_FOR_S, SMALL_STEPS, CopyMeter
from gimmal.replication.replica_manager import ReplicaManager
from gimmal.replication.snapshot_transfer import CHUNKS_AHEAD
from gimmal.store.footprint import FREED_PER_TURN
from gimmal.wire.peer_messages import HAS_CLIENTS_LEVEL, HasClients, SnapshotChunk
from tests.harness.replicas.replica_group import Packet, ReplicaGroup, first_incarnation, set_, state_of

KEYS = 400
CHUNK_ITEMS = 40
SMALL_ITEMS = CHUNK_ITEMS // SMALL_STEPS
NEAR_S = 0.000_05  # one way
LONGEST_STEP_S = 0.001_1  # of a small chunk


def row(version: int, leader: str, assigned: str, *, is_repair: bool = False) -> PartitionState:
    return state_of(1, version, leader, leader, assigned, min_in_sync=1)._replace(is_under_replicated=is_repair)


class Move(ReplicaGroup):
    """Partition 0 of a and partition 1 of b get a replica on c. `chunks` has (time, sender, items) of each chunk."""

    def __init__(self, senders: str = "a", *, copy_rate: float = inf) -> None:
        self.copy_rate = copy_rate
        super().__init__(*"abc", partitions=0, log_bytes=0)
        self.senders = senders
        self.with_clients = ""
        self.chunks: list[tuple[float, str, int]] = []
        self.reports: list[HasClients] = []
        self._on_the_way: list[tuple[float, Packet]] = []
        for partition, name in enumerate(senders):
            self.apply_state(row(1, name, name), name, partition)
            self.fill(name, KEYS, partition)
        self.run(2 * CLIENTS_FOR_S)

    def _new(self, name: str) -> ReplicaManager:
        replica_manager = ReplicaManager(self.incarnations[name], self.log_bytes, copy_rate=self.copy_rate)
        replica_manager.level = HAS_CLIENTS_LEVEL
        return replica_manager

    def assign(self, version: int = 2, *, is_repair: bool = False) -> None:
        for partition, name in enumerate(self.senders):
            self.apply_state(row(version, name, name + "c", is_repair=is_repair), name + "c", partition)

    def run_until(self, is_done: Callable[[], bool], one_way_s: float = NEAR_S) -> None:
        """Run the nodes whenever a message arrives or their deadline has come."""
        for _ in range(10_000):
            for name in self.with_clients:
                self[name].clients.record(self.now)
            while self._on_the_way and self._on_the_way[0][0] <= self.now:
                self.deliver_packet(self._on_the_way.pop(0)[1])
            for name in "abc":
                self._post(self.turn(name), one_way_s)
            if is_done():
                return
            arrivals = [at_s for at_s, _ in self._on_the_way]
            self.now = max(self.now, min(arrivals + [self[name].next_deadline() for name in "abc"]))
        raise AssertionError("the move does not end")

    def _post(self, packets: list[Packet], one_way_s: float) -> None:
        self.in_flight.clear()
        for packet in packets:
            self._on_the_way.append((self.now + one_way_s, packet))
            if isinstance(packet.message, SnapshotChunk):
                self.chunks.append((self.now, packet.source, len(packet.message.chunk[1])))
            elif isinstance(packet.message, HasClients):
                self.reports.append(packet.message)

    def finish(self, one_way_s: float = NEAR_S) -> float:
        """Complete the snapshots, and return the time from the next chunk to the last one."""
        first = len(self.chunks)
        self.run_until(lambda: self["c"].snapshots_taken == len(self.senders), one_way_s)
        return self.chunks[-1][0] - self.chunks[first][0]

    @property
    def largest_chunk(self) -> int:
        return max(items for _, _, items in self.chunks)


@pytest.fixture(autouse=True)
def _short_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "CHUNK_ITEMS", CHUNK_ITEMS)


def begun(with_clients: str, senders: str = "a", *, is_repair: bool = False, copy_rate: float = inf) -> Move:
    move = Move(senders, copy_rate=copy_rate)
    move.with_clients = with_clients
    move.assign(is_repair=is_repair)
    return move


def full_speed_s(one_way_s: float = NEAR_S) -> float:
    """Return the time of a snapshot that waits only for acknowledgements, and a little more."""
    return (KEYS / CHUNK_ITEMS / CHUNKS_AHEAD + 0.5) * 2 * one_way_s


@pytest.mark.parametrize(("with_clients", "is_repair"), [("", False), ("b", False), ("ac", True)])
def test_a_move_without_clients_and_a_repair_run_at_full_speed(with_clients: str, *, is_repair: bool) -> None:
    move = begun(with_clients, is_repair=is_repair)
    assert move.finish() <= full_speed_s()
    assert (move.largest_chunk, move.reports) == (CHUNK_ITEMS, [])


@pytest.mark.parametrize("with_clients", ["a", "c", "ac"])
def test_a_move_sends_a_small_chunk_in_four_round_trips_if_either_node_has_clients(with_clients: str) -> None:
    move = begun(with_clients)
    assert move.finish() == pytest.approx(KEYS / SMALL_ITEMS * 4 * 2 * NEAR_S)
    assert move.largest_chunk == SMALL_ITEMS


def test_a_receiver_reports_its_clients_only_when_all_nodes_know_that_message() -> None:
    move = begun("c")
    move["c"].level = HAS_CLIENTS_LEVEL - 1
    move.finish()
    assert not move.reports


def test_senders_share_a_receiver_that_has_clients() -> None:
    assert begun("c", "ab").finish() == pytest.approx(2 * begun("c", "a").finish())
    assert begun("ab", "ab").finish() == pytest.approx(begun("a", "a").finish())


def test_a_new_replica_does_not_repeat_the_histories_of_the_others() -> None:
    move = Move("ab")
    for partition, name in enumerate("ab"):
        move.apply_state(row(2, name, name + "c"), "c", partition)
        assert [packet.target for packet in move.turn("c")] == [name]
    move.now += RESEND_AFTER_S
    assert [packet.target for packet in move.turn("c")] == ["a", "b"]


def test_long_round_trips_do_not_make_the_rests_longer() -> None:
    assert begun("ac").finish(0.002) <= KEYS / SMALL_ITEMS * LONGEST_STEP_S * 1.2


def test_a_far_link_carries_as_much_in_small_chunks() -> None:
    assert begun("ac").finish(0.05) <= full_speed_s(0.05)


def test_small_chunks_with_large_values_do_not_widen_the_window() -> None:
    move = Move()
    for number in range(10):
        move.propose("a", None, set_(f"large {number}", bytes(100_000)))
    move.with_clients = "a"
    move.assign()
    move.run_until(lambda: len(move.chunks) > KEYS / SMALL_ITEMS + 8, 0.05)
    assert move["a"]._snapshots.bytes_ahead(first_incarnation("c")) < (CHUNKS_AHEAD + 1) * 100_000


@pytest.mark.parametrize("cause", ["the clients leave", "a replica fails", "writers outrun it"])
def test_a_move_stops_resting(cause: str) -> None:
    move = begun("a")
    move.run_until(lambda: len(move.chunks) == 2)
    if cause == "the clients leave":
        move.with_clients = ""
        move["a"].clients.record(-inf)
    elif cause == "a replica fails":
        move.assign(3, is_repair=True)
    else:
        move.propose("a", None, set_("large", bytes(5_000)))
    assert move.finish() <= full_speed_s()


def test_a_few_writes_do_not_end_the_rests() -> None:
    move = begun("a")
    move.run_until(lambda: len(move.chunks) == 10)
    move.write("a", "key")
    assert move.finish() > 20 * full_speed_s()


def test_the_copy_rate_limits_each_chunk_of_a_move_and_no_repair() -> None:
    move = begun("", copy_rate=10_000)
    took_s = move.finish()
    assert took_s == pytest.approx(move["a"].status()["snapshot_bytes_sent"] / 10_000, abs=0.1)
    status = move["c"].status()
    assert status["move_bytes_per_s"] == pytest.approx(move["c"].footprint.size_bytes / took_s, rel=0.15)
    assert status["repair_bytes_per_s"] == 0
    assert begun("", is_repair=True, copy_rate=10_000).finish() <= full_speed_s()


def test_a_snapshot_that_begins_again_has_the_same_chunks() -> None:
    move = begun("a")
    move.run_until(lambda: len(move.chunks) == KEYS / SMALL_ITEMS / 2)
    move.with_clients = ""
    move["a"].clients.record(-inf)
    leader_state = move.replica("a").leader_state
    assert leader_state is not None
    leader_state.replace(Progress(first_incarnation("c"), leader_state.epoch_start))  # as after a long fence
    move.finish()
    assert (move.largest_chunk, len(move.keys("c"))) == (SMALL_ITEMS, KEYS)


def test_a_follower_has_clients_if_it_gets_their_writes() -> None:
    group = ReplicaGroup("n1", "n2", "n3")
    group.fill("n1")
    group.settle()
    assert not group["n2"].clients.is_recent(group.now), "entries of the leader itself"
    group["n1"].propose(group.replica("n1"), None, (0, 1, 0), set_("key"), group.instant().unix_ms)
    group.settle()
    assert group["n2"].clients.is_recent(group.now)
    assert not group["n2"].clients.is_recent(group.now + CLIENTS_FOR_S)


@pytest.mark.parametrize("has_clients", [False, True])
def test_a_dropped_replica_is_freed_in_smaller_batches_beside_clients(*, has_clients: bool) -> None:
    group = ReplicaGroup("n1")
    group.fill("n1", FREED_PER_TURN)
    records, turns = group.replica("n1").engine.keys.records, 0
    if has_clients:
        group["n1"].clients.record(group.now)
    group["n1"].drop(0)
    while records:
        group["n1"].free_deleted(group.now)
        turns += 1
    assert turns == (SMALL_STEPS if has_clients else 1)


def test_the_meter_follows_the_pace_and_leaves_out_pauses() -> None:
    meter = CopyMeter()
    for tenth in range(4):
        meter.on_received(100, tenth / 10)
    assert meter.bytes_per_s == 0, "too short to tell"
    for tenth in range(1_000, 1_100):
        meter.on_received(100, tenth / 10)
    assert meter.bytes_per_s == pytest.approx(1_000, abs=1)
    for tenth in range(1_100, 2_000):
        meter.on_received(500, tenth / 10)
    assert meter.bytes_per_s == pytest.approx(5_000, rel=0.01)
