"""Schedules, `since` and `created_at` follow a correction of the date, and durations do not."""

from dataclasses import replace
from random import Random

import pytest

from gimmal.store import snapshot
from gimmal.store.engine import Engine
from gimmal.store.footprint import Footprint
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import DEAD_LETTERS, QUEUE_STATS
from gimmal.store.queues.replay import CREATE_GROUP_SINCE, READ_RETAINED
from gimmal.store.queues.schedules import FIRED, LIST_SCHEDULES, SCHEDULE, with_fired
from tests.harness.cluster.replicated_queue import SHARD, ReplicatedQueue

HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS
TICK = b"tick", b"", 0, 0


def date_ms(queue: ReplicatedQueue) -> int:
    return queue.planes.instant().unix_ms + queue.planes.table.calendar.offset_ms


def step(queue: ReplicatedQueue, step_ms: int, *, late_ms: int = 0) -> None:
    """Correct the date, as the meta group does. The nodes learn of it `late_ms` afterwards."""
    planes, table = queue.planes, queue.planes.table
    calendar = table.calendar.with_offset(planes.instant().unix_ms + 1, table.calendar.offset_ms + step_ms)
    queue.wait((late_ms + 2) / 1000)
    planes.table = replace(table, version=table.version + 1, calendar=calendar)
    planes.adopt(*(name for name in planes.planes if name not in planes.cuts))
    planes.settle()


def ticking() -> tuple[ReplicatedQueue, int]:
    """Return a queue with a schedule for each second, and a date half a second before now."""
    queue = ReplicatedQueue(retention_ms=HOUR_MS)
    start_ms = date_ms(queue)
    queue.wait(0.5)
    queue.call(SCHEDULE, b"s", (1_000, b"", b""), TICK)
    return queue, start_ms


def created_s(queue: ReplicatedQueue, start_ms: int) -> list[float]:
    return [(created_ms - start_ms) / 1000 for _, created_ms, _ in queue.call(READ_RETAINED, 0, 100)]


def test_no_time_fires_twice_when_the_date_goes_back() -> None:
    queue, start_ms = ticking()
    queue.wait(10)
    step(queue, -8_000)
    queue.wait(2)
    queue.fail_over()
    queue.wait(8)
    assert created_s(queue, start_ms) == list(range(1, 13))


def test_times_that_the_date_skips_give_one_message() -> None:
    queue, start_ms = ticking()
    queue.wait(1)
    step(queue, HOUR_MS)
    queue.wait(1)
    assert created_s(queue, start_ms) == [1, 2, 3_602]


def test_a_schedule_continues_after_the_date_was_a_year_ahead() -> None:
    queue, start_ms = ticking()
    queue.wait(1)
    step(queue, YEAR_MS)
    queue.wait(2)
    step(queue, -YEAR_MS, late_ms=1_000)
    queue.wait(2)
    year_s = YEAR_MS / 1000
    assert created_s(queue, start_ms) == [1, 2, year_s + 2, year_s + 3, year_s + 4, 5, 6]
    step(queue, YEAR_MS - 5_000)
    queue.wait(4)
    assert created_s(queue, start_ms)[7:] == [7, year_s + 5]


@pytest.mark.slow
def test_a_cron_rule_that_was_planned_by_a_wrong_date_is_planned_again() -> None:
    queue = ReplicatedQueue()
    step(queue, YEAR_MS)
    queue.call(SCHEDULE, b"s", (0, b"0 3 * * *", b""), TICK)
    queue.wait(100)
    step(queue, -YEAR_MS)
    queue.wait(0.1)
    ((_, _, _, next_ms),) = queue.call(LIST_SCHEDULES)
    assert 0 < next_ms - date_ms(queue) <= 24 * HOUR_MS
    assert queue.stats()["pending"] == 0


def test_a_snapshot_has_the_dates_of_a_schedule_and_of_its_messages() -> None:
    queue, start_ms = ticking()
    step(queue, HOUR_MS)
    queue.wait(1)
    reader = snapshot.SnapshotReader()
    for chunk in snapshot.chunks(queue.planes.replica("n1", SHARD).engine.freeze(), 1_000):
        reader.take(chunk)
    shard = Engine.from_reader(Footprint(), reader).queues.shards[SHARD]
    dates_ms = [message.scheduled_ms for message in shard.messages.values()]
    assert dates_ms == [start_ms + 1_000, start_ms + HOUR_MS + 1_000]
    assert shard.schedules[b"s"].fired[::2] == tuple(dates_ms)


def test_the_fired_ranges_are_few_and_contain_all_dates() -> None:
    rng, fired, dates_ms = Random(1), tuple[int, ...](), [10**12]
    for _ in range(500):
        fired = with_fired(fired, dates_ms[-1])
        assert FIRED.accepts(fired)
        ranges = list(zip(fired[::2], fired[1::2], strict=True))
        assert all(any(first <= at_ms <= last for first, last in ranges) for at_ms in dates_ms[-50:])
        dates_ms.append(dates_ms[-1] + rng.choice((*[1_000] * 20, HOUR_MS, -HOUR_MS)))


def test_messages_keep_their_dates_and_their_durations() -> None:
    queue = ReplicatedQueue(retention_ms=HOUR_MS)
    start_ms = date_ms(queue)
    queue.produce(b"before", delay_ms=10_000)
    step(queue, 2 * HOUR_MS)
    queue.produce(b"after")
    assert [round(at_s) for at_s in created_s(queue, start_ms)] == [0, 7_200]
    number = queue.consume(most=2)
    ((*_, created_ms, payload),) = queue.rows(number)
    assert (payload, created_ms) == (b"after", date_ms(queue))
    queue.call(queue_commands.NACK, b"default", *queue.held(number), (False, None), b"no")
    ((_, _, created_ms, _, _, ((*_, failed_ms),)),) = queue.call(DEAD_LETTERS, b"default", 0, 10)
    assert created_ms == failed_ms == date_ms(queue)


def test_since_is_a_date() -> None:
    for step_ms in (-2 * HOUR_MS, 2 * HOUR_MS):
        queue = ReplicatedQueue(retention_ms=HOUR_MS)
        queue.produce(b"before")
        step(queue, step_ms)
        queue.wait(1)
        queue.produce(b"after")
        queue.call(CREATE_GROUP_SINCE, b"recent", date_ms(queue) - 500)
        queue.call(CREATE_GROUP_SINCE, b"all", 0)
        assert [queue.call(QUEUE_STATS, group)[0] for group in (b"recent", b"all")] == [1, 2]
