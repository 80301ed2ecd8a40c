"""A node that stores its replicas has them again after any end of its process."""

from collections import deque
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import replace

import pytest

from gimmal.cluster.meta.partition_commands import RECOVER
from gimmal.cluster.meta.rows import started_empty
from gimmal.errors import ConfigError
from gimmal.hashing import key_slot, partition_of
from gimmal.node.storage.files import LogError
from gimmal.node.storage.salvage import final_state
from gimmal.node.storage.wal import WriteAheadLog
from gimmal.replication import log_rewrite
from gimmal.replication.disk_stream import DiskWrite
from gimmal.replication.log_frames import state_parts
from gimmal.replication.stored_replicas import StoredReplica, StoredReplicas
from gimmal.store import keys as kv
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.numbers import NOOP
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import DEAD_LETTERS
from gimmal.store.sessions import OPEN_SESSION
from gimmal.store.snapshot import SnapshotReader
from gimmal.types import Incarnation
from gimmal.wire import segments as log_writer
from gimmal.wire.codec import encode, pack_integer
from gimmal.wire.messages import Refusal
from gimmal.wire.peer_messages import BLANK
from gimmal.wire.queue_settings import given_of
from gimmal.wire.replication_messages import Append
from gimmal.wire.segments import encode_frame
from tests.harness.cluster.stored_node import PARTITIONS, StoredNode, read_log, restore_log
from tests.harness.commands import consume_command, delete_prefix_command, nack_command
from tests.sim.cluster.disk import NEVER, Killed, SegmentDisk

QUEUE, GROUP, CLIENT = b"{tasks/0}", b"default", bytes(range(16))
SETTINGS = (2, 1_000, 0, None, None, None, None, None, None)


def incr(key: bytes = b"count") -> tuple[object, ...]:
    return kv.incr_command(key, 1)


def set_(key: bytes, ttl_ms: int = 0) -> tuple[object, ...]:
    return kv.set_command(key, pack_integer(1), ttl_ms=ttl_ms)


def set_large(number: int) -> tuple[object, ...]:
    return kv.set_command(b"%d" % number, bytes(1_000))


def consume(request: int) -> tuple[object, ...]:
    return consume_command(QUEUE, GROUP, (CLIENT, b"Ada"), request=request, count=1)


@pytest.mark.slow
def test_keys_their_times_to_live_and_counters_outlive_the_process() -> None:
    node = StoredNode()
    assert node.ask(set_(b"a")) is True
    assert node.ask(set_(b"b", ttl_ms=60_000)) is True
    assert [node.ask(incr()) for _ in range(3)] == [1, 2, 3]
    assert node.ask(kv.delete_command(b"a")) is True
    before = node.digests()
    for _ in range(3):
        node.kill(loses_power=True)
        node.start()
        assert node.digests() == before
    assert node.ask((kv.EXISTS, b"a")) is False
    assert 0 < node.ask((kv.TTL, b"b")) < 60_000
    assert node.ask(incr()) == 4
    node.wait(60)
    assert node.ask((kv.EXISTS, b"b")) is False


@pytest.mark.slow
def test_queues_keep_attempts_and_dead_letters() -> None:
    node = StoredNode()
    node.ask((queue_commands.DECLARE, QUEUE, SETTINGS))
    node.ask(queue_commands.produce_command(QUEUE, ((b"fails", b"", b""), (b"waits", b"", b""))))
    for attempt in (1, 2):
        ((number, token, *_),) = node.ask(consume(attempt))
        node.kill()
        node.start()
        assert node.ask(nack_command(QUEUE, GROUP, CLIENT, ((number, token),), delay_ms=0, reason=b"no"))
    before = node.digests()
    node.kill()
    node.start()
    assert node.digests() == before
    (dead,) = node.ask((DEAD_LETTERS, QUEUE, GROUP, 0, 100))
    assert b"fails" in dead
    ((_, _, *delivery),) = node.ask(consume(3))
    assert b"waits" in delivery


def test_an_increment_that_is_sent_again_to_the_next_process_counts_once() -> None:
    node = StoredNode()
    home = partition_of(key_slot(b"count"), PARTITIONS)
    session = node.ask((OPEN_SESSION,), partition=home)
    assert node.ask(incr(), session, number=100) == 1
    node.kill()
    node.start()
    assert node.ask(incr(), session, number=100) == 1
    assert node.ask(incr(), session, number=101) == 2


@pytest.mark.slow
@pytest.mark.parametrize("rewrite_bytes", [log_rewrite.REWRITE_BYTES, 300])
@pytest.mark.parametrize("seed", range(12))
def test_no_confirmed_increment_is_lost_whenever_the_process_ends(
    seed: int, rewrite_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", rewrite_bytes)
    node = StoredNode(seed)
    confirmed = sent = 0
    for _ in range(6):
        node.segments.calls_left = node.rng.randrange(12)
        try:
            while True:
                sent += 1
                confirmed = node.ask(incr())
        except Killed:
            node.kill(loses_power=node.rng.random() < 0.5)
        for _ in range(node.rng.randrange(5)):  # the start may be interrupted too
            node.segments.calls_left = node.rng.randrange(6)
            try:
                node.start()
            except Killed:
                node.kill(loses_power=node.rng.random() < 0.5)
            else:
                node.kill()
        node.segments.calls_left = NEVER
        node.start()
        found = node.ask(incr()) - 1
        assert confirmed <= found <= sent
        confirmed, sent = found + 1, found + 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    ("syncs_writes", "loses_power", "lost_s"), [(True, True, 0.0), (False, False, 0.0), (False, True, 1.0)]
)
def test_only_a_power_loss_between_two_syncs_takes_writes_and_those_of_one_second_at_most(
    seed: int, syncs_writes: bool, loses_power: bool, lost_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 300)
    node = StoredNode(seed, syncs_writes=syncs_writes)
    number = 1_000
    for _ in range(3):
        pending, confirmed = deque[int](), [(node.seconds, 0)]
        for _ in range(node.rng.randrange(10, 80)):
            node.disk_s = node.rng.choice((0.0, 0.1, 0.8))
            number += 1
            pending.append(number)
            node.ask(incr(), number=number)
            node.wait(0.05)
            while pending and pending[0] in node.answers:
                answer = node.answers[pending.popleft()]
                if type(answer) is int:  # after a slow write, a node without a lease may refuse
                    confirmed.append((node.seconds, answer))
        last_s = confirmed[-1][0] - lost_s
        node.kill(loses_power=loses_power)
        node.disk_s = 0.0
        node.start()
        assert node.ask(incr()) > max(count for at_s, count in confirmed if at_s <= last_s or not count)


@pytest.mark.slow
@pytest.mark.parametrize("syncs_writes", [True, False])
def test_a_slow_disk_stops_the_event_loop_once(syncs_writes: bool) -> None:
    node = StoredNode(syncs_writes=syncs_writes)
    node.wait(1.0)
    assert node.ask(incr()) == 1
    node.disk_s = 0.5
    for number in range(1_000, 1_050):
        node.ask(incr(), number=number)
        assert node.ask((kv.EXISTS, b"count")) is True
        node.wait(0.1)
    assert node.blocked_s == 0.5
    node.wait(3.0)
    assert [node.answers[number] for number in range(1_000, 1_050)] == list(range(2, 52))


def test_nothing_is_confirmed_or_read_before_it_is_on_the_disk() -> None:
    node = StoredNode()
    assert node.ask(incr()) == 1
    node.is_stalled = True
    assert node.ask(incr(), number=100) == "nothing"
    assert node.ask((kv.GET, b"count")).endswith(pack_integer(1))
    node.is_stalled = False
    node.wait(1.0)
    assert node.answers[100] == 2


def test_a_partition_that_starts_anew_replaces_the_stored_one() -> None:
    node = StoredNode()
    for key in (b"count", b"a", b"b", b"c"):
        node.ask(incr(key))
    plane, table = node.core.data, node.core.data.table
    assert table is not None
    version = table.version + 1
    rows = [
        started_empty(row._replace(in_sync=(), leader=None), row.in_sync[0])._replace(
            version=row.version + 1, changed_at=version
        )
        for row in table.partitions
    ]
    plane.adopt(replace(table, version=version, partitions=tuple(rows)), plane.incarnation, node.instant())
    node.wait(0.1)
    stored = read_log(node.segments, node.core.control.cluster).replicas
    assert [final_state(stored[partition]).digest() for partition in range(PARTITIONS)] == node.digests()
    assert all(replica.last > 2**40 and not replica.engine.keys.records for replica in stored.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_single_node_with_a_damaged_log_waits_for_an_operator(seed: int) -> None:
    node = StoredNode(seed)
    for _ in range(5):
        node.ask(incr())
    node.wait(1.1)  # else nothing shows that the last write was synced
    node.kill()
    node.segments.flip_bit()
    if read_log(node.segments, node.core.control.cluster).is_damaged:
        for _ in range(3):  # the start may be interrupted
            with pytest.raises(AssertionError, match="n1 does not serve"):
                node.start()
            node.kill(loses_power=True)
        with pytest.raises(AssertionError, match="n1 does not serve"):
            node.start()
        table = node.core.control.table
        assert table is not None
        choices = tuple((partition, ("n1",)) for partition in range(PARTITIONS))
        node.core.control.operate(b"peer", (RECOVER, table.version, choices), node.seconds)
        node.wait(1.0)
        assert node.ask(incr()) in range(1, 7)
    else:  # a header
        node.start()
        assert node.ask(incr()) == 6


def lasts(log):
    return {partition: replica.last for partition, replica in log.replicas.items()}


@pytest.mark.parametrize("seed", range(8))
def test_a_damaged_log_has_the_beginning_of_the_damaged_partition_and_all_others(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    node = StoredNode(seed)
    at_start = {partition: replica.log.last for partition, replica in node.core.data.serving.served.items()}
    for _ in range(10):
        for key in (b"a", b"b", b"c"):
            node.ask(incr(key))
    node.kill()
    read = read_log(node.segments, node.core.control.cluster)
    assert not caplog.text
    complete = lasts(read)
    # The bit may be in a header, in the last write, or in the first ones, which all partitions share.
    while not read.is_damaged or any(lasts(read).get(one, 0) < last for one, last in at_start.items()):
        node.rng.random()  # the copy continues its numbers
        segments = deepcopy(node.segments)
        segments.flip_bit()
        read = read_log(segments, node.core.control.cluster)
    assert "is missing at offset" in caplog.text
    assert sum(lasts(read).get(partition, 0) < last for partition, last in complete.items()) == 1
    restore_log(segments, node.core.control.cluster).close()
    assert read_log(segments, node.core.control.cluster).is_damaged  # the journal may not say it yet
    read = restore_log(segments, node.core.control.cluster)
    read.append(node.core.control.cluster, DiskWrite(1, []))
    assert not read_log(segments, node.core.control.cluster).is_damaged


@pytest.mark.parametrize("syncs_writes", [True, False])
def test_damage_to_the_last_write_is_found_when_no_other_has_followed_for_a_second(syncs_writes: bool) -> None:
    node = StoredNode(syncs_writes=syncs_writes)
    node.ask(incr())
    node.wait(1.1)
    written_bytes = node.segments.size_bytes()
    node.wait(5.0)
    assert node.segments.size_bytes() == written_bytes
    node.segments.damage(1, -1 - len(encode_frame(b"mark", 1, 0, b"")))
    assert read_log(node.segments, node.core.control.cluster).is_damaged


@pytest.mark.parametrize("seed", range(8))
def test_a_start_after_an_error_of_the_disk_may_be_interrupted(seed: int) -> None:
    node = StoredNode(seed, syncs_writes=False)
    node.ask(incr())
    node.wait(0.3)
    node.ask(incr())
    node.kill()
    node.segments.fail()
    for _ in range(3):
        log = restore_log(node.segments, node.core.control.cluster)
        assert log.has_failed
        log.close()
        node.segments.lose_power()
    node.start()
    assert node.ask(incr()) in (2, 3)
    node.wait(0.3)
    assert not read_log(node.segments, node.core.control.cluster).has_failed


def test_damage_at_the_end_of_an_earlier_segment_is_found(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(log_writer, "SEGMENT_BYTES", 1_000)
    node = StoredNode(syncs_writes=False)
    while len(node.segments.segments()) < 2:
        node.ask(incr())  # only the new segment syncs them
    node.segments.damage(1, -1)
    assert read_log(node.segments, node.core.control.cluster).is_damaged
    assert "is missing at offset" in caplog.text


@pytest.mark.slow
def test_the_log_is_short_after_an_error_of_the_disk() -> None:
    node = StoredNode()
    for _ in range(500):
        node.ask(incr())
    before = node.segments.size_bytes()
    node.kill()
    node.segments.fail()
    node.start()
    assert node.segments.size_bytes() < before / 10


@pytest.mark.slow
def test_the_log_stays_short_while_the_node_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 3_000)
    node = StoredNode()
    longest = 0
    for _ in range(500):
        node.ask(incr())
        longest = max(longest, node.segments.size_bytes())
    assert 3_000 < longest < 10_000
    before = node.digests()
    node.kill()
    node.start()
    assert node.digests() == before


@pytest.mark.slow
def test_an_idle_node_shortens_its_log_after_a_purge(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 1_000_000)
    node = StoredNode()
    node.ask((queue_commands.DECLARE, QUEUE, SETTINGS))
    node.ask(queue_commands.produce_command(QUEUE, ((b"secret" * 1_000, b"", b""),) * 50))
    node.wait(12.0)
    assert node.core.data.status()["disk_rewrites"] == 0
    assert node.ask((queue_commands.PURGE, QUEUE, GROUP)) == 50
    node.wait(24.0)
    assert node.core.data.status()["disk_rewrites"] == 1
    assert not any(b"secret" in node.segments.read(first) for first in node.segments.segments())


@pytest.mark.slow
def test_state_that_takes_no_counted_memory_is_not_rewritten_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 6_400)
    node = StoredNode()
    for _ in range(120):
        node.ask((OPEN_SESSION,))
    node.wait(12.0)
    rewrites = node.core.data.status()["disk_rewrites"]
    node.wait(24.0)
    assert node.segments.size_bytes() > 6_400 // 16
    assert node.core.data.status()["disk_rewrites"] == rewrites


@pytest.mark.slow
def test_a_snapshot_is_followed_by_the_entries_that_have_not_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 300)
    node = StoredNode()
    for count in range(1, 60, 3):
        assert node.ask(incr()) == count
        node.is_unconfirmed = True
        for _ in range(2):
            assert node.ask(incr()) == "nothing"
        node.is_unconfirmed = False
        home = partition_of(key_slot(b"count"), PARTITIONS)
        stored = read_log(deepcopy(node.segments), node.core.control.cluster).replicas[home]
        assert stored.append(stored.last, stored.last_epoch, (), commit=stored.last)
        assert stored.engine.keys.records[b"count"].endswith(pack_integer(count + 2))


def test_a_slow_disk_gets_one_part_of_a_rewrite_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 300)
    snapshots = list[int]()

    def parts(partition: int, replica: StoredReplica, *, is_repeated: bool, is_small: bool) -> Iterator[list[bytes]]:
        snapshots.append(partition)
        return state_parts(partition, replica, is_repeated=is_repeated, is_small=is_small)

    monkeypatch.setattr(log_rewrite, "state_parts", parts)
    node = StoredNode()
    for _ in range(20):
        node.ask(incr())
    assert len(snapshots) > PARTITIONS
    node.is_unconfirmed = True
    for _ in range(10):  # until a write has a part, which the disk does not confirm
        node.ask(incr())
    del snapshots[:]
    for _ in range(20):
        node.ask(incr())
    assert not snapshots


def test_entries_of_a_replica_that_was_deleted_are_skipped() -> None:
    stored, section = StoredReplicas(), (3, 1, 5, 1, 5, ((1, 0, 0, 0, 0, (NOOP,)),))
    stored.receive(encode(Append(*BLANK, 0, (), (section,))))
    assert not stored.replicas


def test_entries_that_do_not_continue_a_replica_are_noticed() -> None:
    stored, entry = StoredReplicas(), (1, 0, 0, 0, 0, (NOOP,))
    for (frame,) in state_parts(3, StoredReplica(Engine(Footprint()), commit=4, commit_epoch=1), is_repeated=True):
        stored.receive(frame)
    stored.receive(encode(Append(*BLANK, 0, (), ((3, 1, 4, 1, 4, (entry, entry)),))))
    for prev, epoch in ((7, 1), (5, 2)):
        stored.lacks_messages = False
        stored.receive(encode(Append(*BLANK, 0, (), ((3, 2, prev, epoch, 4, (entry,)),))))
        assert stored.lacks_messages
    assert stored.replicas[3].last == 6


def test_a_log_without_its_journal_is_refused() -> None:
    node = StoredNode()
    node.kill()
    with pytest.raises(ConfigError, match="and the journal of the node to none"):
        WriteAheadLog(node.segments, b"")


def test_a_copy_on_a_full_disk_keeps_the_log_and_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    node = StoredNode()
    node.ask(incr())
    node.kill()
    node.segments.fail()
    before, append = node.segments.segments(), SegmentDisk.append

    def fail(disk: SegmentDisk, data: bytes) -> None:
        append(disk, data[:100])
        raise LogError("no space left on device")

    monkeypatch.setattr(SegmentDisk, "append", fail)
    with pytest.raises(LogError):
        node.start()
    assert node.segments.segments() == before
    monkeypatch.undo()
    node.start()
    assert node.ask(incr()) == 2


# -- a full disk


@pytest.mark.slow
def test_a_full_disk_refuses_new_data_until_there_is_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 64 * 1_000)
    node = StoredNode()
    node.segments.disk_bytes = 100_000
    count, result = 0, node.ask(set_large(0))
    while result is True:
        count += 1
        node.wait(0.5)
        result = node.ask_patiently(set_large(count))
    assert result == Refusal.OUT_OF_DISK
    assert count > 20
    node.kill()
    node.start()
    assert node.ask((kv.EXISTS, b"0")) is True
    assert node.ask((OPEN_SESSION,)) > 0
    for number in range(count):
        assert node.ask_patiently(kv.delete_command(b"%d" % number)) is True
    node.wait(1.0)
    assert node.ask(set_large(0)) is True
    assert node.ask(kv.delete_command(b"0")) is True
    node.segments.disk_bytes = node.segments.size_bytes() + 1_500
    node.wait(3.0)  # no write is needed to shorten the log
    assert node.segments.space()[0] > 30_000
    assert node.ask(set_large(0)) is True
    node.kill()
    node.start()
    assert node.ask((kv.EXISTS, b"0")) is True


def test_a_disk_without_any_space_refuses_all_that_needs_the_log_at_once() -> None:
    node, shard = StoredNode(), b"{orders/0}"
    node.ask((queue_commands.DECLARE, shard, given_of()))
    node.ask(queue_commands.produce_command(shard, ((b"job", b"", b""),)))
    node.ask(set_large(0))
    node.ask(kv.set_command(b"expired", b"\x01", ttl_ms=1_400))
    consume = consume_command(shard, b"default", (bytes(16), b"me"), request=1, count=1)
    node.segments.disk_bytes = node.segments.size_bytes()
    node.wait(1.5)
    for command in ((OPEN_SESSION,), kv.delete_command(b"0"), consume, (kv.GET, b"expired")):
        assert node.ask(command, epoch=node.core.data.serving.served[0].epoch) == Refusal.OUT_OF_DISK
    assert "delete data" not in str(node.core.data.status()["disk_refusal"])
    assert node.ask((kv.EXISTS, b"0")) is True
    node.segments.disk_bytes += 100_000
    node.wait(2.0)
    assert node.ask(kv.delete_command(b"0")) is True
    assert len(node.ask(consume)) == 1


def test_a_node_starts_without_space_for_new_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WriteAheadLog, "space", lambda _: (10, 1_000))
    node = StoredNode()
    assert node.ask(incr()) == Refusal.OUT_OF_DISK
    assert str(node.core.data.status()["disk_refusal"]).startswith("the disk is full")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_writes_wait_while_another_program_fills_the_disk(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rewrite, "REWRITE_BYTES", 2_000)
    node = StoredNode(seed)
    count = 0
    for _ in range(30):
        node.segments.disk_bytes = node.segments.size_bytes() + node.rng.randrange(200)
        numbers = range(10_000 + count, 10_000 + count + node.rng.randrange(1, 20))
        for number in numbers:
            node.ask(incr(), number=number)
        assert node.ask((kv.GET, b"other")) is None
        node.segments.disk_bytes = NEVER
        node.wait(0.1)
        assert [node.answers[number] for number in numbers] == [number - 9_999 for number in numbers]
        count += len(numbers)
    node.kill(loses_power=True)
    node.start()
    assert node.ask(incr()) == count + 1


# -- only clusters of one node


def test_a_process_that_is_registered_again_continues_its_stored_replicas() -> None:
    node = StoredNode()
    assert [node.ask(incr()) for _ in range(3)] == [1, 2, 3]
    plane, table = node.core.data, node.core.data.table
    assert table is not None
    me, version = Incarnation("n1", plane.incarnation + 1), table.version + 1
    rows = [
        row._replace(in_sync=(me,), epoch=row.epoch + 1, version=row.version + 1, changed_at=version)
        for row in table.partitions
    ]
    nodes = [row._replace(incarnation=me.number, changed_at=version) for row in table.nodes]
    newer = replace(table, version=version, nodes=tuple(nodes), partitions=tuple(rows))
    plane.adopt(newer, me.number, node.instant())
    write = plane.take_write(is_sent=False)
    assert write is not None
    node.log.append(node.core.control.cluster, write)
    stored = read_log(node.segments, node.core.control.cluster).replicas
    assert [key for replica in stored.values() for key in replica.engine.keys.records] == [b"count"]
    assert [stored[partition].last_epoch for partition in range(PARTITIONS)] == [row.epoch for row in rows]


def test_a_deleted_prefix_as_the_last_write_of_a_session_outlives_two_restarts() -> None:
    node = StoredNode()
    node.ask(set_(b"other"))
    home = partition_of(key_slot(b"other"), PARTITIONS)
    session = node.ask((OPEN_SESSION,), partition=home)
    delete = delete_prefix_command(b"page:")
    assert node.ask(delete, session, number=100, partition=home) == (-1, 0, 0)
    for _ in range(2):  # the first start writes a snapshot, and the second one reads it
        node.kill()
        node.start()
    assert node.ask((kv.EXISTS, b"other")) is True
    assert node.ask(delete, session, number=100, partition=home) == (-1, 0, 0)


def test_a_number_that_is_used_for_another_command_only_gets_the_stored_reply() -> None:
    node = StoredNode()
    node.ask((queue_commands.DECLARE, QUEUE, SETTINGS))
    home = partition_of(key_slot(QUEUE), PARTITIONS)
    session = node.ask((OPEN_SESSION,), partition=home)
    assert node.ask((queue_commands.CREATE_GROUP, QUEUE, b"audit"), session, number=100) is True
    extend = (queue_commands.EXTEND, QUEUE, b"audit", CLIENT, ((1, 1),), 1_000)
    assert node.ask(extend, session, number=100) is True


@pytest.mark.slow
@pytest.mark.source_only
def test_a_log_with_a_snapshot_that_this_version_refuses_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise ValueError("invalid snapshot")

    node = StoredNode()
    node.ask(incr())
    node.kill()
    node.start()
    node.kill()
    written = {first: node.segments.read(first) for first in node.segments.segments()}
    monkeypatch.setattr(SnapshotReader, "take", refuse)
    with pytest.raises(AssertionError, match="n1 does not serve"):
        node.start()
    assert node.segments.unreadable == written
