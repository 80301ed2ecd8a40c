"""Retained messages: how long they stay, how groups replay them, and how snapshots and backups keep them."""

from random import Random
from typing import Any

import pytest

from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.numbers import SKIP_NUMBERS
from gimmal.store.queues import commands as queue_commands, snapshot
from gimmal.store.queues.loading import LOAD_CURSOR, content_commands, queue_command
from gimmal.store.queues.replay import CREATE_GROUP_SINCE, READ_RETAINED, TRIM
from gimmal.store.queues.shard import PER_GROUP_BYTES, SHARED_BYTES
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import Given, given_of
from tests.snapshots import engine_of
from tests.unit.store.queues.queue_partition import DEFAULT, QUEUE, QueuePartition, refusal_of

AUDIT = b"audit"
HOUR_MS = 3_600_000


def retaining(retention: int = HOUR_MS, log_only: int = 1, **settings: int) -> QueuePartition:
    """Return a new queue, by default one that is only a log. Its default group is unused."""
    queue = QueuePartition(*given_of(retention=retention, log_only=log_only, **settings))
    queue.group.is_claimed = False
    return queue


def fill(queue: QueuePartition, count: int, **options: Any) -> None:
    for first in range(0, count, 1_000):
        queue.produce(*[b"m"] * min(1_000, count - first), **options)


def read(queue: QueuePartition, after: int = 0, limit: int = 1_000) -> list[int]:
    rows = queue.engine.read(queue.now_ms, (READ_RETAINED, QUEUE, after + queue.base, limit))
    return [number - queue.base for number, _, _ in rows]


def drain(queue: QueuePartition, group: bytes = DEFAULT, most: int = 1_000) -> list[int]:
    """Consume and acknowledge all messages that can be delivered."""
    found: list[int] = []
    while (numbers := queue.grant(most, group=group)) or queue.shard.groups[group].cursor:
        found += numbers
        if numbers:
            queue.ack(*numbers, token=queue.granted[0][1], group=group)
    return found


def restoring(queue: QueuePartition) -> tuple[QueuePartition, list[Any]]:
    """Return a partition with the empty queue of a backup, and the commands that load the rest."""
    shard = engine_of(Footprint(), queue.trees()).queues.shards[QUEUE]
    other = QueuePartition()
    other.footprint, other.now_ms, other.request = Footprint(), queue.now_ms, queue.request
    other.engine = Engine(other.footprint)
    other.apply(SKIP_NUMBERS, shard.last + 1_000)
    assert other.apply(*queue_command(QUEUE, shard)) is True
    return other, list(content_commands(QUEUE, shard))


def test_acknowledged_messages_stay_until_their_retention_ends() -> None:
    queue = retaining(500)
    queue.produce(b"a")
    queue.now_ms += 100
    queue.produce(b"b")
    assert drain(queue) == read(queue) == [1, 2]
    assert queue.used_bytes == 2 * (SHARED_BYTES + 1)
    for after_ms, left in ((399, [1, 2]), (1, [2]), (100, [])):
        queue.now_ms += after_ms
        queue.apply(TRIM, QUEUE)
        assert read(queue) == left
    assert queue.used_bytes == 0


@pytest.mark.parametrize(("shards", "kept"), [(1, 100), (3, 34)])
def test_a_shard_keeps_its_part_of_the_retention_length(shards: int, kept: int) -> None:
    queue = retaining(retention_length=100, shards=shards)
    fill(queue, 1_000)
    assert read(queue) == list(range(1_001 - kept, 1_001))
    assert queue.used_bytes == kept * (SHARED_BYTES + 1), "the unused default group keeps nothing"
    assert (queue.stats()["pending"], queue.stats()["expired"]) == (kept, 1_000 - kept)


def work_queue(**settings: int) -> QueuePartition:
    """Return a new queue with a short retention, before its first consume."""
    queue = QueuePartition(*given_of(retention=500, retention_length=2, **settings))
    queue.group.is_claimed = False
    return queue


def test_a_work_queue_loses_no_message_before_its_first_consume() -> None:
    queue = work_queue()
    fill(queue, 5)
    queue.now_ms += 500
    queue.apply(TRIM, QUEUE)
    assert (read(queue), drain(queue), queue.stats()["expired"]) == ([], [1, 2, 3, 4, 5], 0)


@pytest.mark.parametrize("copy", ["none", "snapshot", "backup"])
def test_a_work_queue_keeps_its_jobs_if_another_group_comes_before_its_first_consume(copy: str) -> None:
    queue = work_queue()
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, AUDIT)
    if copy == "snapshot":
        queue.engine = engine_of(Footprint(), queue.trees())
    elif copy == "backup":
        queue, commands = restoring(queue)
        for command in commands:
            queue.apply(*command)
    fill(queue, 5)
    assert (len(drain(queue, AUDIT)), len(drain(queue))) == (5, 5)


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_retention_that_is_added_later_gives_an_unused_group_no_messages_beside_others(*, is_restored: bool) -> None:
    queue = QueuePartition()
    queue.group.is_claimed = False
    queue.apply(queue_commands.UPDATE, QUEUE, given_of(retention=500))
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, AUDIT)
    if is_restored:
        queue, commands = restoring(queue)
        for command in commands:
            queue.apply(*command)
    fill(queue, 5)
    assert drain(queue) == []


def test_the_rules_of_a_work_queue_apply_before_its_first_consume() -> None:
    queue = work_queue(max_length=1_501)
    fill(queue, 1_500)
    queue.produce(b"urgent", priority=9)
    assert refusal_of(queue.produce(b"too many")) is Refusal.QUEUE_FULL
    assert queue.cancel(1)
    assert queue.grant(2) == [1_501, 2]


@pytest.mark.parametrize("log_only", [0, 1])
def test_a_snapshot_and_a_backup_keep_the_kind_of_a_queue(log_only: int) -> None:
    queue, commands = restoring(work_queue(log_only=log_only))
    for command in commands:
        queue.apply(*command)
    fill(queue, 5)
    assert (queue.shard.settings.log_only, len(drain(queue))) == (log_only, 2 if log_only else 5)


def test_a_work_queue_that_becomes_a_log_keeps_the_messages_that_it_has() -> None:
    queue = work_queue()
    fill(queue, 3)
    queue.apply(queue_commands.UPDATE, QUEUE, given_of(log_only=1))
    fill(queue, 5)
    assert engine_of(Footprint(), queue.trees()).digest() == queue.engine.digest()
    assert drain(queue) == [1, 2, 3, 7, 8]


@pytest.mark.parametrize("given", [given_of(log_only=0), given_of(retention=0)])
def test_a_log_ends_only_together_with_its_retention(given: Given) -> None:
    assert refusal_of(retaining().apply(queue_commands.UPDATE, QUEUE, given)) is Refusal.INVALID


def test_a_group_that_is_in_use_loses_no_message_to_retention() -> None:
    queue = retaining(retention_length=2)
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, DEFAULT)
    fill(queue, 5)
    assert (read(queue), drain(queue), queue.stats()["expired"]) == ([4, 5], [1, 2, 3, 4, 5], 0)


def test_a_group_whose_backlog_was_dropped_has_caught_up() -> None:
    queue = retaining(500, retention_length=2)
    queue.produce(b"too old")
    queue.apply(CREATE_GROUP_SINCE, QUEUE, AUDIT, 0)
    queue.now_ms += 500
    queue.apply(TRIM, QUEUE)
    fill(queue, 5)
    assert (drain(queue, AUDIT), queue.stats(AUDIT)["expired"]) == ([2, 3, 4, 5, 6], 1)
    assert queue.used_bytes == 2 * (SHARED_BYTES + 1), "the unused default group keeps nothing"


def test_one_command_drops_a_batch() -> None:
    queue = retaining()
    fill(queue, 4_500)
    queue.apply(queue_commands.UPDATE, QUEUE, given_of(retention_length=1))
    assert [queue.apply(TRIM, QUEUE) for _ in range(3)] == [2_000, 499, 0]


def test_a_group_replays_in_batches_and_continues_with_new_messages() -> None:
    queue = retaining()
    fill(queue, 2_500)
    queue.now_ms += 70
    assert queue.apply(CREATE_GROUP_SINCE, QUEUE, AUDIT, 0) is True
    assert queue.stats(AUDIT) | {"pending": 2_500, "oldest_age": 70} == queue.stats(AUDIT)
    used_bytes = queue.used_bytes
    assert queue.grant(2, group=AUDIT) + queue.grant(2, group=AUDIT) == [1, 2, 3, 4]
    assert queue.used_bytes == used_bytes + 1_000 * PER_GROUP_BYTES
    queue.produce(b"meanwhile")
    assert queue.stats(AUDIT)["pending"] == 2_497
    assert drain(queue, AUDIT, 300) == list(range(5, 2_502))
    queue.produce(b"new")
    assert drain(queue, AUDIT) == [2_502]


@pytest.mark.parametrize(("since_ms", "first"), [(0, 1), (2_000, 1_501), (2_001, 3_002), (3_001, 3_003)])
def test_a_group_begins_with_the_first_message_of_its_time_also_if_times_do_not_ascend(
    since_ms: int, first: int
) -> None:
    queue = retaining()
    for now_ms, count in ((1_000, 1_500), (2_000, 1), (1_500, 1_500), (3_000, 1)):
        queue.now_ms = now_ms
        fill(queue, count)
    queue.apply(CREATE_GROUP_SINCE, QUEUE, AUDIT, since_ms)
    queue.produce(b"new")
    assert drain(queue, AUDIT) == list(range(first, 3_004))
    assert queue.apply(CREATE_GROUP_SINCE, QUEUE, AUDIT, 0) is False
    assert drain(queue, AUDIT) == []


def test_replayed_messages_keep_their_delivery_options() -> None:
    queue = retaining()
    queue.produce(b"expired", expires=10)
    queue.produce(b"due", delay=10)
    queue.produce(b"first", b"behind", key=b"lane")
    queue.produce(b"later", delay=500)
    queue.produce(b"urgent", priority=1)
    queue.now_ms += 100
    assert queue.grant(9) == [6, 2, 3]
    assert queue.stats() | {"pending": 1, "delayed": 1, "expired": 1} == queue.stats()


def test_purge_and_cancel_do_not_change_retained_messages() -> None:
    queue = retaining()
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, AUDIT)
    fill(queue, 3)
    assert queue.cancel(1)
    assert [queue.apply(queue_commands.PURGE, QUEUE, group) for group in (AUDIT, DEFAULT)] == [2, 3]
    assert (read(queue), queue.stats()["pending"]) == ([1, 2, 3], 0)
    queue.produce(b"m")
    assert queue.used_bytes == 4 * (SHARED_BYTES + 1) + PER_GROUP_BYTES, "the default group is still unused"
    assert drain(queue) == [4]


def test_retention_is_turned_off_and_on() -> None:
    queue = retaining()
    fill(queue, 3)
    queue.apply(queue_commands.UPDATE, QUEUE, given_of(retention=0, log_only=0))
    digest = queue.engine.digest()
    assert (queue.used_bytes, queue.stats()["expired"], queue.engine.digest()) == (0, 3, digest)
    queue.produce(b"not retained")
    queue.apply(queue_commands.UPDATE, QUEUE, given_of(retention=HOUR_MS))
    queue.produce(b"retained")
    assert (read(queue), drain(queue)) == ([5], [4, 5])


def test_a_queue_without_retention_refuses_what_needs_it() -> None:
    queue = QueuePartition()
    assert refusal_of(queue.apply(CREATE_GROUP_SINCE, QUEUE, AUDIT, 0)) is Refusal.INVALID
    assert refusal_of(queue.engine.read(0, (READ_RETAINED, QUEUE, 0, 1))) is Refusal.INVALID
    assert refusal_of(queue.apply(queue_commands.UPDATE, QUEUE, given_of(retention_length=5))) is Refusal.INVALID
    assert queue.apply(LOAD_CURSOR, QUEUE, DEFAULT, queue.base + 1) is False
    assert list(queue.shard.groups) == [DEFAULT]


def test_a_read_is_limited_by_count_and_size() -> None:
    queue = retaining()
    queue.produce(bytes(5 * 2**20), *[bytes(2 * 2**20)] * 3, b"m", b"m")
    assert [read(queue, after, 3) for after in (0, 1, 2, 3, 6)] == [[1], [2, 3], [3, 4], [4, 5, 6], []]


@pytest.mark.parametrize("consumed_at", range(4))
def test_a_consumer_that_runs_during_a_restore_gets_each_message_once(consumed_at: int) -> None:
    queue = retaining()
    fill(queue, 500)
    other, commands = restoring(queue)
    found = []
    for index, command in enumerate(commands):
        if index == consumed_at:
            found += drain(other)
        other.apply(*command)
    assert found + drain(other) == read(other) == list(range(1, 501))


def test_a_message_keeps_its_delay_if_its_group_catches_up_during_a_restore() -> None:
    queue = retaining()
    queue.produce(b"later", delay=500)
    other, (cursor, messages) = restoring(queue)
    other.apply(*cursor)
    assert drain(other) == []
    other.apply(*messages)
    assert drain(other) == []
    other.now_ms += 500
    assert drain(other) == [1]


def test_a_group_with_messages_gets_no_cursor() -> None:
    queue = retaining()
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, DEFAULT)
    queue.produce(b"m")
    assert queue.apply(LOAD_CURSOR, QUEUE, DEFAULT, queue.base + 1) is False, "it would get the message twice"


@pytest.mark.parametrize(
    ("kind", "wrong"),
    [
        (snapshot.RETAINED, (2, 4)),
        (snapshot.RETAINED, (2, 0)),
        (snapshot.CURSOR, (9,)),
        (snapshot.CURSOR, (True,)),
        (snapshot.GROUP, None),
    ],
)
def test_a_malformed_snapshot_is_refused(kind: int, wrong: tuple[int, ...] | None) -> None:
    queue = retaining()
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, AUDIT)
    fill(queue, 3)
    ((position, items),) = queue.trees(10**6)
    if wrong is None:  # the group with ready messages gets the cursor of the other one
        items = [item for item in items if item[:2] != (kind, AUDIT)]
    else:
        items = [(kind, *wrong) if item[0] == kind else item for item in items]
    with pytest.raises(ValueError, match=r"message number|range|cursor"):
        engine_of(Footprint(), [(position, tuple(items))])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_each_message_is_delivered_once_or_counted_as_expired(seed: int) -> None:
    """Random commands, with a snapshot or a restore after some of them."""
    rng, queue = Random(seed), retaining(2_000, retention_length=2_500)
    expected, received = {DEFAULT: list[int]()}, {DEFAULT: list[int]()}
    for _ in range(25):
        step, name = rng.randrange(10), rng.choice((DEFAULT, AUDIT, b"other"))
        queue.now_ms += rng.randrange(300)
        if step < 3:
            if name == DEFAULT:
                queue.apply(queue_commands.CREATE_GROUP, QUEUE, name)
            numbers = queue.produce(*[b"m"] * rng.choice((1, 700)), key=rng.choice((b"", b"", b"%d" % seed)))
            for earlier in expected.values():
                earlier.extend(numbers)
        elif step < 6 and name in expected:
            if numbers := queue.grant(rng.choice((1, 600)), group=name):
                queue.ack(*numbers, token=queue.granted[0][1], group=name)
            received[name] += numbers
        elif step < 6:
            queue.apply(CREATE_GROUP_SINCE, QUEUE, name, 0)
            expected[name], received[name] = [], []
            while page := read(queue, max(expected[name], default=0)):
                expected[name] += page
        elif step == 6 and name != DEFAULT and queue.apply(queue_commands.DELETE_GROUP, QUEUE, name):
            del expected[name]
        elif step == 7:
            queue.apply(TRIM, QUEUE)
        elif step == 8:
            footprint = Footprint()
            copy = engine_of(footprint, queue.trees(50_000))
            queue.engine.deleted.free(10**6)
            assert (copy.digest(), footprint) == (queue.engine.digest(), queue.footprint)
            queue.engine, queue.footprint = copy, footprint
        elif step == 9:
            before = queue.used_bytes, [queue.stats(group) for group in expected]
            queue, commands = restoring(queue)
            for command in commands:
                queue.apply(*command)
            assert (queue.used_bytes, [queue.stats(group) for group in expected]) == before
    for name, numbers in expected.items():
        found = received[name] + drain(queue, name)
        assert len(set(found)) == len(found) == len(numbers) - queue.stats(name)["expired"]
        assert set(found) <= set(numbers)
    queue.apply(queue_commands.UPDATE, QUEUE, given_of(retention=0, retention_length=0, log_only=0))
    assert queue.used_bytes == 0
