"""Queues with an idle TTL, and deleted state that is freed in steps."""

import itertools

import pytest

from gimmal.store import footprint
from gimmal.store.engine import Engine
from gimmal.store.queues import Settings, commands as queue_commands, loading
from gimmal.store.queues.reads import DESCRIBE
from gimmal.store.queues.replay import TRIM_DEDUP_IDS
from gimmal.store.queues.shard import message_bytes
from gimmal.store.snapshot import SnapshotReader, chunks
from gimmal.timing.pace import STEP_ITEMS
from gimmal.wire import limits
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import LATER
from tests.harness.cluster.replicated_queue import ANNA, NOTHING, SHARD, ReplicatedQueue


@pytest.fixture
def queue() -> ReplicatedQueue:
    return ReplicatedQueue(idle_ttl_ms=10_000)


def settings(**given: int) -> tuple[int | None, ...]:
    return tuple(given.get(name) for name in Settings._fields[:LATER])


def is_there(queue: ReplicatedQueue) -> bool:
    return bool(queue.call(DESCRIBE) != Refusal.NO_QUEUE)


def test_an_idle_queue_is_deleted_with_its_messages(queue: ReplicatedQueue) -> None:
    queue.wait(8.0)
    queue.produce(b"one")
    queue.wait(9.0)
    assert is_there(queue)
    queue.wait(3.0)
    assert not is_there(queue), "reading its statistics is no use"


@pytest.mark.source_only
@pytest.mark.slow
@pytest.mark.parametrize("event", ["none", "failover"])
def test_dedup_ids_are_freed_in_an_idle_queue_and_that_is_no_use(
    queue: ReplicatedQueue, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DEDUP_MS", 7_000)
    queue.call(queue_commands.PRODUCE, (0, 0, 0), ((b"one", b"", b"id"),))
    if event == "failover":
        queue.elect("n2")
    queue.wait(6.0)
    ids = queue.planes.replica("n3", SHARD).engine.queues.shards[SHARD].dedup
    assert b"id" in ids
    queue.wait(2.0)
    assert b"id" not in ids
    queue.wait(5.0)
    assert not is_there(queue)


@pytest.mark.source_only
@pytest.mark.slow
def test_timers_do_not_log_a_command_again_while_it_waits_for_its_commit(
    queue: ReplicatedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DEDUP_MS", 9_000)
    queue.call(queue_commands.PRODUCE, (0, 0, 0), ((b"one", b"", b"id"),))
    queue.wait(8.0)
    leader = queue.planes.replica("n1", SHARD)
    queue.planes.cuts.add("n3")
    queue.planes["n1"].on_lease(queue.planes.now + 60.0)
    queue.wait(6.0)
    uncommitted = [entry[5][0] for entry in leader.log.entries[leader.commit - leader.log.base :]]
    assert uncommitted == [TRIM_DEDUP_IDS, queue_commands.DELETE_IDLE]


@pytest.mark.slow
def test_a_queue_is_in_use_while_a_consumer_waits_or_has_messages(queue: ReplicatedQueue) -> None:
    waiting = queue.consume(wait_ms=30_000)
    queue.wait(25.0, ANNA)
    queue.produce(b"one")
    assert queue.got(waiting) == [b"one"]
    queue.wait(25.0, ANNA)
    assert is_there(queue)
    queue.call(queue_commands.ACK, b"default", ANNA, queue.deliveries(waiting))
    queue.wait(9.0, ANNA)
    assert is_there(queue)
    queue.wait(3.0, ANNA)
    assert not is_there(queue)


def test_a_new_leader_gives_a_queue_with_a_short_ttl_the_full_time(queue: ReplicatedQueue) -> None:
    queue.wait(8.0)
    queue.elect("n2")
    queue.wait(9.0)
    assert is_there(queue)
    queue.wait(3.0)
    assert not is_there(queue)


def skip(queue: ReplicatedQueue, seconds: int, *present: bytes) -> None:
    """Advance the time with one turn in 10 s."""
    for _ in range(seconds // 10):
        queue.planes.now += 9.95
        queue.wait(0.05, *present)


@pytest.mark.slow
def test_the_idle_time_continues_under_new_leaders() -> None:
    queue = ReplicatedQueue(idle_ttl_ms=800_000)
    for name in ("n2", "n3", "n1"):
        skip(queue, 250)
        queue.elect(name)
    skip(queue, 40)
    assert is_there(queue)
    skip(queue, 130)
    assert not is_there(queue)


@pytest.mark.slow
def test_a_new_leader_knows_of_a_use_that_was_not_logged() -> None:
    queue = ReplicatedQueue(idle_ttl_ms=800_000)
    queue.consume(wait_ms=0)
    skip(queue, 700)
    assert queue.got(queue.consume(wait_ms=0)) == []
    queue.fail_over()
    skip(queue, 790)
    assert is_there(queue)


def test_a_message_counts_as_a_use_also_if_its_leader_fails_at_once() -> None:
    queue = ReplicatedQueue(idle_ttl_ms=800_000)
    skip(queue, 700)
    queue.planes.send("n1", queue_commands.produce_command(SHARD, ((b"one", b"", b""),)))
    queue.planes.deliver()
    queue.planes.in_flight.clear()
    queue.fail_over()
    skip(queue, 790)
    assert queue.stats()["pending"] == 1


def test_clients_get_a_minute_to_return_after_an_outage() -> None:
    queue = ReplicatedQueue(idle_ttl_ms=800_000)
    queue.planes.now += 5_000
    queue.fail_over()
    skip(queue, 50)
    assert is_there(queue)
    skip(queue, 20)
    assert not is_there(queue)


@pytest.mark.slow
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_restore_has_an_hour_to_fill_a_queue(queue: ReplicatedQueue, fails_over: bool) -> None:
    code, _, *arguments = loading.queue_command(SHARD, queue.planes.replica("n1", SHARD).engine.queues.shards[SHARD])
    queue.call(queue_commands.DELETE_QUEUE)
    assert queue.call(code, *arguments) is True
    if fails_over:
        queue.fail_over()
    skip(queue, 3_500)
    assert is_there(queue)
    skip(queue, 200)
    assert not is_there(queue)


def test_a_snapshot_has_the_last_use_and_a_digest_does_not(queue: ReplicatedQueue) -> None:
    engine = queue.planes.replica("n1", SHARD).engine
    reader = SnapshotReader()
    for chunk in chunks(engine.freeze(), 1_000):
        reader.take(chunk)
    copy = Engine.from_reader(footprint.Footprint(), reader)
    assert copy.queues.shards[SHARD].used_until_ms == engine.queues.shards[SHARD].used_until_ms > 0
    copy.queues.shards[SHARD].used_until_ms = 0
    assert copy.digest() == engine.digest()


def test_an_idle_ttl_can_be_changed(queue: ReplicatedQueue) -> None:
    assert queue.call(queue_commands.UPDATE, settings(idle_ttl_ms=0))[6] == 0
    queue.wait(30.0)
    assert is_there(queue)
    assert queue.call(queue_commands.UPDATE, settings(idle_ttl_ms=2_000))[6] == 2_000
    queue.wait(4.0)
    assert not is_there(queue)


def test_a_queue_with_an_idle_ttl_has_one_shard(queue: ReplicatedQueue) -> None:
    assert queue.call(queue_commands.DECLARE, settings(shards=2)) == Refusal.SETTINGS_MISMATCH
    queue.wait(12.0)
    assert queue.call(queue_commands.DECLARE, settings(shards=2, idle_ttl_ms=1_000)) == Refusal.INVALID


@pytest.mark.slow
@pytest.mark.parametrize("code", [queue_commands.DELETE_QUEUE, queue_commands.DELETE_GROUP, queue_commands.PURGE])
def test_deleted_messages_are_freed_over_several_turns(code: int) -> None:
    queue = ReplicatedQueue("n1")
    for _ in range(7 * STEP_ITEMS // 100):
        queue.produce(*[b"x"] * 100)
    manager = queue.planes["n1"].serving.replica_manager
    full = manager.memory.footprint.size_bytes
    queue.planes.send("n1", (code, SHARD) if code == queue_commands.DELETE_QUEUE else (code, SHARD, b"default"))
    sizes = [full, manager.memory.footprint.size_bytes]
    while manager.memory.freeing:
        queue.planes.end_turn("n1")
        sizes.append(manager.memory.footprint.size_bytes)
    assert len(sizes) > 6
    turn_bytes = STEP_ITEMS * (message_bytes(b"x", b"") + 80)
    assert all(0 <= before - after <= turn_bytes for before, after in itertools.pairwise(sizes))
    assert sizes[-1] < 5_000
    assert queue.got(queue.consume()) in (NOTHING, [], Refusal.NO_QUEUE, Refusal.NO_GROUP)
