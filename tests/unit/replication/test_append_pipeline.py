"""Appends to one follower for all partitions: batches, flow control and retransmission."""

from itertools import count
from math import inf

import pytest

from gimmal.replication.append_pipeline import (
    BATCH_BYTES,
    CREDIT_BYTES,
    LAGGING_CREDIT_BYTES,
    LARGE_BYTES,
    AppendPipeline,
)
from gimmal.replication.leader_state import PartitionState, Progress
from gimmal.replication.parameters import (
    BYTES_PER_S_MIN,
    PROBE_AFTER_S,
    RETRY_REFUSED_AFTER_S,
    SILENT_AFTER_S,
    SLOW_AFTER_MAX_S,
    SLOW_AFTER_S,
)
from gimmal.replication.replica import Replica
from gimmal.store import keys as kv
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.numbers import NOOP
from gimmal.store.transactions.commands import commit_command
from gimmal.types import Incarnation
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.replication_messages import Append, AppendAck

N1, N2 = Incarnation("n1", 1), Incarnation("n2", 22)


class Line:
    """Partitions that n1 leads, and its pipeline to n2, which is not in sync in `lagging`. Each has a no-op."""

    def __init__(self, partitions: int = 1, lagging: tuple[int, ...] = ()) -> None:
        self.stream = AppendPipeline(N2, count(1))
        self.replicas = [Replica(number, N1, Engine(Footprint())) for number in range(partitions)]
        for replica in self.replicas:
            in_sync = (N1,) if replica.partition in lagging else (N1, N2)
            replica.apply_partition_state(PartitionState(5, 1, N1, (N1, N2), in_sync, 2), 0)
            self.stream.enqueue(replica, self.progress(replica.partition))

    def progress(self, partition: int = 0) -> Progress:
        leader_state = self.replicas[partition].leader_state
        assert leader_state is not None
        return leader_state.followers[0]

    def write(self, value_bytes: int = 1, partition: int = 0, times: int = 1) -> None:
        replica = self.replicas[partition]
        for _ in range(times):
            replica.propose(None, (0, 0, 0), kv.set_command(b"k", bytes(value_bytes)), 0)
        self.stream.enqueue(replica, self.progress(partition))

    def send(self, now: float = 0.0) -> list[Append]:
        return self.stream.messages(now, {})

    def wait(self, until: float, *, is_alive: bool = False) -> list[Append]:
        """Return what is sent while no acknowledgement arrives. A follower that `is_alive` gives signs of life."""
        sent = []
        while (now := self.stream.next_deadline()) <= until:
            if self.stream.tick(now) and is_alive:
                self.stream.on_sign_of_life(now)
            sent += self.send(now)
        return sent

    def ack(self, append: Append, now: float = 0.0, refused: tuple[int, ...] = ()) -> list[tuple[int, int]]:
        """Acknowledge an append and return (partition, match index)."""
        found = self.stream.on_ack(AppendAck(*BLANK, append.number, refused), now)
        for _, progress, seq in found:
            progress.on_acknowledged(seq)
        return [(replica.partition, seq) for replica, _, seq in found]


def begun(partitions: int = 1) -> Line:
    """Return a pipeline whose first appends are acknowledged."""
    line = Line(partitions)
    for append in line.send():
        line.ack(append)
    return line


def spans(appends: list[Append]) -> list[tuple[int, int]]:
    """Return (previous index, number of entries) of each section."""
    return [(section[2], len(section[5])) for append in appends for section in append.sections]


def test_a_follower_may_need_seconds_for_a_large_transaction() -> None:
    line = begun()
    line.replicas[0].propose(None, (0, 0, 0), commit_command(bytes(16), (kv.delete_command(b"k"),) * 25_000), 0)
    line.write(times=0)
    (append,) = line.send()
    probe, *_ = sent = line.wait(3.0)
    assert spans(sent) == []
    assert line.stream.extra_s > 3.0
    assert line.ack(append, 3.0) == [(0, 2)]
    line.ack(probe, 3.0)
    line.write()
    line.send(10.0)
    assert line.stream.extra_s == 0, "later Appends have the usual time"


# -- sending


def test_the_first_append_has_the_alignment_and_the_entries_after_it() -> None:
    (append,) = Line().send()
    noop = (5, 0, 0, 0, 0, (NOOP,))
    assert append == Append(b"", 0, 22, 0, "", 1, ((0, 5, 0, 0),), ((0, 5, 0, 0, 0, (noop,)),))


def test_one_append_has_the_entries_of_all_partitions_of_a_turn() -> None:
    line = Line(100)
    (append,) = line.send()
    assert [section[0] for section in append.sections] == list(range(100))
    assert line.send() == []
    assert line.ack(append) == [(partition, 1) for partition in range(100)]
    line.write(partition=7)
    line.write(partition=70)
    (append,) = line.send()
    assert append.alignments == ()
    assert [section[0] for section in append.sections] == [7, 70]


def test_entries_are_sent_before_earlier_ones_are_acknowledged() -> None:
    line = begun()
    sent = []
    for _ in range(3):
        line.write()
        sent += line.send()
    assert spans(sent) == [(1, 1), (2, 1), (3, 1)]
    assert [append.number for append in sent] == [2, 3, 4]
    assert [line.ack(append) for append in sent] == [[(0, 2)], [(0, 3)], [(0, 4)]]


def test_a_long_log_is_sent_in_batches() -> None:
    line = begun()
    line.write(BATCH_BYTES // 4, times=10)
    sent = line.send()
    assert spans(sent) == [(1, 3), (4, 3), (7, 3), (10, 1)]


def test_an_entry_larger_than_a_batch_is_sent_alone() -> None:
    line = begun()
    line.write()
    line.write(3 * BATCH_BYTES)
    line.write()
    assert spans(line.send()) == [(1, 1), (2, 1), (3, 1)]


def test_bytes_in_flight_are_limited() -> None:
    line = begun()
    line.write(BATCH_BYTES // 2, times=100)
    sent = line.send()
    log = line.replicas[0].log
    size_bytes = log.bytes_behind(1) - log.bytes_behind(line.progress().next - 1)
    assert CREDIT_BYTES <= size_bytes < CREDIT_BYTES + 2 * BATCH_BYTES
    assert line.send() == []
    line.ack(sent[0])
    assert len(line.send()) == 1
    for append in sent[1:]:
        line.ack(append)
    assert len(sent) + 1 + len(line.send()) == 100


def test_a_lagging_replica_gets_small_batches_and_does_not_delay_others() -> None:
    line = Line(2, lagging=(0,))
    line.write(BATCH_BYTES // 2, partition=0, times=100)
    sent = line.send()
    log = line.replicas[0].log
    size_bytes = log.bytes_behind(0) - log.bytes_behind(line.progress().next - 1)
    assert LAGGING_CREDIT_BYTES <= size_bytes < LAGGING_CREDIT_BYTES + 2 * BATCH_BYTES
    line.write(partition=1)
    (live,) = line.send()
    assert [section[0] for section in live.sections] == [1]
    sent.append(live)
    while sent:
        line.ack(sent.pop(0))
        sent += line.send()
    assert line.progress().match == log.last, "each acknowledgement releases the next batch"


def test_a_commit_alone_is_a_section_without_entries() -> None:
    line = begun()
    line.replicas[0].advance()
    line.stream.enqueue(line.replicas[0], line.progress())
    (append,) = line.send()
    assert append.sections == ((0, 5, 1, 5, 1, ()),)
    assert line.progress().sent_commit == 1


def test_a_follower_behind_the_start_of_the_log_needs_a_snapshot() -> None:
    line = begun()
    line.write(times=5)
    line.replicas[0].log.compact(3)
    assert line.send() == []
    assert [progress for progress, _ in line.stream.take_snapshot_needed()] == [line.progress()]
    line.progress().is_installing = True  # as set by the snapshot sender
    line.write()
    assert line.send() == [], "the follower gets only the snapshot"


def test_entries_of_an_earlier_leader_epoch_are_not_sent() -> None:
    line = begun()
    line.write()
    line.replicas[0].apply_partition_state(PartitionState(6, 2, N2, (N1, N2), (N1, N2), 2), 0)
    assert line.send() == []
    assert line.stream.is_idle


# -- retransmission


def test_an_append_is_lost_if_a_later_one_is_acknowledged_first() -> None:
    line = begun(2)
    line.write(partition=0)
    (lost,) = line.send()
    line.write(partition=1)
    (arrived,) = line.send()
    assert line.ack(arrived) == [(1, 2)]
    (again,) = line.send()
    assert again.sections == lost.sections
    assert again.number > arrived.number
    assert line.ack(lost) == [], "late acknowledgements of lost appends are ignored"
    assert line.ack(again) == [(0, 2)]


def test_entries_that_may_be_on_their_way_are_not_sent_again() -> None:
    line = begun()
    line.write(BATCH_BYTES, times=8)
    sent = line.send(1.0)
    probes = line.wait(60.0)
    assert probes
    assert spans(probes) == []
    assert [line.ack(append, 60.0) for append in sent] == [[(0, seq)] for seq in range(2, 10)]
    assert [line.ack(probe, 60.0) for probe in probes] == [[]] * len(probes)
    assert line.stream.is_idle


def test_entries_are_sent_again_when_a_probe_has_overtaken_them() -> None:
    line = begun()
    line.write(BATCH_BYTES, times=8)
    lost = line.send(1.0)
    first_probe, *_ = line.wait(5.0)
    assert line.ack(first_probe, 5.0) == []
    assert spans(line.send(5.0)) == spans(lost)


def test_a_node_that_does_not_reply_gets_only_one_probe_again_and_again() -> None:
    line = begun(2)
    line.write()
    line.send(1.0)
    (probe,) = line.wait(1.0 + PROBE_AFTER_S)
    line.write(partition=1)
    assert line.send(1.0 + PROBE_AFTER_S) == []
    later = line.wait(60.0)
    assert later
    assert all(append == probe for append in later)


def test_a_large_entry_waits_until_the_follower_is_aligned() -> None:
    line = Line()
    line.write(2 * LARGE_BYTES)
    sent = line.send() + line.wait(0.2)
    assert sum(count for _, count in spans(sent)) == 1, "only the no-op"
    for append in sent:
        line.ack(append, 0.2)
    assert spans(line.wait(0.3)) == [(1, 1)]


@pytest.mark.parametrize("reply_delay_s", [0.29, 0.31, 0.5, 1.1, 5.0])
def test_a_node_that_always_replies_late_makes_progress(reply_delay_s: float) -> None:
    line = begun()
    line.write(BATCH_BYTES, times=8)
    now, on_the_way = 0.0, [(reply_delay_s, append) for append in line.send(0.0)]
    while on_the_way and now < 100:
        now = min(on_the_way[0][0], line.stream.next_deadline())
        line.stream.tick(now)
        while on_the_way and on_the_way[0][0] <= now:
            line.ack(on_the_way.pop(0)[1], now)
        on_the_way += [(now + reply_delay_s, append) for append in line.send(now)]
    assert line.progress().match == 9


def test_a_refused_append_is_retried_after_a_pause() -> None:
    line = begun(2)
    line.write(partition=0)
    line.write(partition=1)
    (append,) = line.send(1.0)
    assert line.ack(append, 1.0, refused=(1,)) == [(0, 2)]
    assert line.send(1.0) == []
    assert line.stream.next_deadline() == 1.0 + RETRY_REFUSED_AFTER_S
    line.stream.tick(1.0 + RETRY_REFUSED_AFTER_S)
    (again,) = line.send(1.0 + RETRY_REFUSED_AFTER_S)
    assert again.sections == append.sections[1:]
    assert line.ack(again, 1.1) == [(1, 2)]
    assert line.stream.next_deadline() == inf


def test_a_refused_append_is_not_retried_with_each_write() -> None:
    line = begun()
    line.write()
    (append,) = line.send(1.0)
    line.ack(append, 1.0, refused=(0,))
    line.write()
    assert line.send(1.01) == []
    line.stream.tick(1.0 + RETRY_REFUSED_AFTER_S)
    assert spans(line.send(1.0 + RETRY_REFUSED_AFTER_S)) == [(1, 2)]


def test_refusals_of_appends_after_the_first_refused_one_are_ignored() -> None:
    line = begun()
    line.write()
    (first,) = line.send()
    line.write()
    (second,) = line.send()
    line.ack(first, refused=(0,))
    line.ack(second, refused=(0,))
    line.stream.tick(RETRY_REFUSED_AFTER_S)
    (again,) = line.send(RETRY_REFUSED_AFTER_S)
    assert spans([again]) == [(1, 2)]
    assert line.ack(again) == [(0, 3)]


def test_acknowledgements_of_unknown_appends_are_ignored() -> None:
    line = begun()
    assert line.stream.on_ack(AppendAck(*BLANK, 99, ()), 5.0) == []
    assert line.stream.on_ack(AppendAck(*BLANK, 1, ()), 5.0) == []
    assert line.stream.heard_at_s == 0.0
    line.write()
    (append,) = line.send()
    assert line.ack(append, refused=(7, 8)) == [(0, 2)]


# -- slow followers


def test_a_follower_is_unacknowledged_since_its_oldest_append_in_flight() -> None:
    line = begun()
    assert (line.stream.unacked_since_s, line.stream.is_idle) == (inf, True)
    line.write()
    (first,) = line.send(1.0)
    line.write()
    (second,) = line.send(1.1)
    assert line.stream.unacked_since_s == 1.0
    line.ack(first, 1.2)
    assert (line.stream.unacked_since_s, line.stream.heard_at_s) == (1.1, 1.2)
    line.ack(second, 1.3)
    assert line.stream.unacked_since_s == inf


def test_a_follower_that_gets_only_the_probes_is_slow_and_silent() -> None:
    line = begun()
    line.write(8 * LARGE_BYTES)
    line.send(1.0)
    for second in range(2, 6):
        line.ack(line.wait(second, is_alive=True)[0], second)
        assert spans(line.send(second)) == [(1, 1)]
    assert line.stream.delay_s(5.0) > SLOW_AFTER_MAX_S
    assert line.stream.is_silent(5.0)


def test_a_follower_gets_the_time_that_its_bytes_take_on_the_slowest_link() -> None:
    line = begun()
    line.write(2 * BYTES_PER_S_MIN)
    line.send(1.0)
    assert line.stream.delay_s(3.0) == pytest.approx(0, abs=0.01)
    assert line.stream.delay_s(4.0) == pytest.approx(1, abs=0.01)


def test_a_small_append_gets_the_time_of_the_chunks_before_it() -> None:
    line = begun()
    line.stream.snapshot_bytes = BYTES_PER_S_MIN
    line.write()
    line.send(1.0)
    assert line.stream.delay_s(2.0) == pytest.approx(0, abs=0.01)


def test_a_probe_gets_the_time_of_the_chunks_also_if_the_disk_delays_its_turn() -> None:
    line = begun()
    line.stream.snapshot_bytes = BYTES_PER_S_MIN
    line.stream.probe()
    line.send(1.0)
    assert line.stream.delay_s(2.0) == pytest.approx(0, abs=0.01)
    line.wait(1.0 + SILENT_AFTER_S, is_alive=True)
    assert not line.stream.is_silent(1.0 + SILENT_AFTER_S)


@pytest.mark.parametrize(("bytes_per_s", "keeps_up"), [(BYTES_PER_S_MIN, True), (BYTES_PER_S_MIN / 4, False)])
def test_a_backlog_delays_only_a_follower_on_a_slower_link(bytes_per_s: float, *, keeps_up: bool) -> None:
    line, now = begun(), 1.0
    line.write(BATCH_BYTES, times=30)
    delays_s = []
    for append in line.send(now):
        now += BATCH_BYTES / bytes_per_s
        delays_s.append(line.stream.delay_s(now))
        assert not line.stream.is_silent(now)
        line.ack(append, now)
    assert (max(delays_s) < SLOW_AFTER_S) is keeps_up


def test_a_follower_that_hangs_gets_no_time_for_the_bytes_that_it_has_acknowledged() -> None:
    line = begun()
    line.write(BATCH_BYTES, times=30)
    for append in line.send(1.0)[:-1]:
        line.ack(append, 1.01)
    assert line.stream.delay_s(1.1 + SLOW_AFTER_S) > SLOW_AFTER_S


@pytest.mark.parametrize(
    ("value_bytes", "is_alive", "after_s", "is_silent"),
    [
        (8 * 2**20, True, 10.0, False),
        (8 * 2**20, False, SILENT_AFTER_S, True),
        (8 * 2**20, True, 60.0, True),
        (100, True, SILENT_AFTER_S, True),
    ],
)
def test_signs_of_life_count_only_while_a_large_append_may_be_on_its_way(
    value_bytes: int, after_s: float, *, is_alive: bool, is_silent: bool
) -> None:
    line = begun()
    line.write(value_bytes)
    line.send(1.0)
    line.wait(1.0 + after_s, is_alive=is_alive)
    assert line.stream.is_silent(1.0 + after_s) is is_silent


def test_an_outage_does_not_raise_the_time_that_a_follower_gets() -> None:
    line = begun()
    acknowledge_repeatedly(line, 0.001, 70)
    line.write(BATCH_BYTES, times=20)
    for append in line.send(300.0) + line.wait(305.0):
        line.ack(append, 305.0)
    assert line.stream.slow_after_s() == SLOW_AFTER_S


def acknowledge_repeatedly(line: Line, after_s: float, times: int) -> None:
    for number in range(times):
        line.write()
        (append,) = line.send(number)
        line.ack(append, number + after_s)


def test_a_node_is_slow_after_the_minimum_or_four_times_its_usual_reply_time() -> None:
    line = begun()
    assert line.stream.slow_after_s() == SLOW_AFTER_S
    acknowledge_repeatedly(line, 0.2, 10)
    assert line.stream.slow_after_s() == SLOW_AFTER_S, "too few replies for an estimate"
    acknowledge_repeatedly(line, 0.001, 256)
    assert line.stream.slow_after_s() == SLOW_AFTER_S
    acknowledge_repeatedly(line, 0.2, 3)
    assert line.stream.slow_after_s() == pytest.approx(0.8)
    acknowledge_repeatedly(line, 2.0, 3)
    assert line.stream.slow_after_s() == SLOW_AFTER_MAX_S
    acknowledge_repeatedly(line, 0.001, 256)
    assert line.stream.slow_after_s() == SLOW_AFTER_S


def test_the_wait_shows_stalls_although_most_replies_are_fast() -> None:
    line, now = begun(), 0.0
    line.stream.take_wait_s(now)
    for took_s in 10 * [0.09, *10 * [0.001]]:  # a client that waits for each reply, and a tenth of a CPU
        line.write()
        (append,) = line.send(now)
        now += took_s
        line.ack(append, now)
    assert line.stream.take_wait_s(now) == pytest.approx(0.04, abs=0.002)
    assert line.stream.take_wait_s(now + 1) == 0
