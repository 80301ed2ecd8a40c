"""Operations on many messages run in steps, and their memory is freed."""

from itertools import count
from typing import Any

import pytest

from gimmal.client.queues import admin
from gimmal.client.queues.commands import dead_letters_command
from gimmal.node.leader import timers
from gimmal.node.queues.timers import MessageLeases
from gimmal.node.queues.wait_queue import GroupRef
from gimmal.store.queues import commands as queue_commands
from gimmal.store.queues.reads import DEAD_LETTERS
from gimmal.wire import limits
from gimmal.wire.commands import COMMANDS
from tests.harness.cluster.queue_world import VALUES, Handle, QueueClient, QueueWorld
from tests.harness.cluster.replicated_queue import ANNA, BEN, ReplicatedQueue
from tests.harness.counts import Counts
from tests.unit.store.queues.queue_partition import ADA, BOB, QueuePartition

pytestmark = pytest.mark.slow


@pytest.fixture
def client() -> QueueClient:
    return QueueWorld().client()


def with_dead_letters(client: QueueClient, count: int) -> Handle:
    queue = client.queue("q", shards=3)
    queue.now(queue.produce_many(range(count)))
    for message in queue.now(queue.consume(most=count)):
        queue.now(queue.nack(message, requeue=False))
    client.requests.clear()
    return queue


@pytest.mark.parametrize("limit", [1, 7, 20, 29, 30, 100])
def test_the_requested_number_of_dead_letters_is_returned(
    client: QueueClient, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = with_dead_letters(client, 30)
    monkeypatch.setattr(admin, "LETTERS_MAX", 4)
    plan = admin.dead_letters(queue.shards, b"default", limit, VALUES.decode)
    letters = queue.now(queue.begin(plan))
    assert len(letters) == len(set(letters)) == min(limit, 30)
    assert [letter.last_failure for letter in letters] == sorted(letter.last_failure for letter in letters)


def test_dead_letters_are_returned_after_the_last_one_was_removed(
    client: QueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = with_dead_letters(client, 30)
    monkeypatch.setattr(admin, "LETTERS_MAX", 4)
    trip = queue.begin(admin.dead_letters(queue.shards, b"default", 100, VALUES.decode))
    while len(client.sent_operations(DEAD_LETTERS)) < 4:
        client.world.run(0.0005)
    queue.now(queue.begin(admin.redrive(queue.shards, b"default", 12)))
    assert 18 <= len(queue.now(trip)) <= 30


def test_dead_letters_that_a_shard_repeats_do_not_count_for_the_limit(
    client: QueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.queue("q")
    queue.now(queue.produce_many(range(12)))
    for message in queue.now(queue.consume(most=12)):
        queue.now(queue.nack(message, requeue=False))
    pages = count()

    def begin_anew_once(group: bytes, *, after: int, limit: int) -> Any:
        return dead_letters_command(group, after=0 if next(pages) == 1 else after, limit=limit)

    monkeypatch.setattr(admin, "LETTERS_MAX", 4)
    monkeypatch.setattr(admin, "dead_letters_command", begin_anew_once)
    assert len(queue.now(queue.begin(admin.dead_letters(queue.shards, b"default", 8, VALUES.decode)))) == 8


@pytest.mark.parametrize(("limit", "expected"), [(None, 30), (17, 17), (100, 30)])
def test_a_redrive_of_many_messages_runs_in_steps_and_returns_their_total(
    client: QueueClient, limit: int | None, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = with_dead_letters(client, 30)
    monkeypatch.setattr(admin, "LETTERS_MAX", 4)
    monkeypatch.setattr(limits, "DELIVERIES_MAX", 4)
    assert queue.now(queue.begin(admin.redrive(queue.shards, b"default", limit))) == expected
    assert max(limit for *_, limit in client.sent_commands(queue_commands.REDRIVE)) == 4
    assert queue.counts() == Counts(pending=expected, dead_letter=30 - expected)
    assert queue.now(queue.begin(admin.purge_dead_letters(queue.shards, b"default"))) == 30 - expected
    assert queue.counts() == Counts(pending=expected)


@pytest.mark.parametrize("limit", [1, 4, 29])
def test_a_limited_redrive_takes_the_dead_letters_that_are_listed_first(client: QueueClient, limit: int) -> None:
    """A user who lists some, redrives as many and purges the rest must not lose the listed ones."""
    queue = with_dead_letters(client, 30)
    shown = queue.now(queue.begin(admin.dead_letters(queue.shards, b"default", limit, VALUES.decode)))
    queue.now(queue.begin(admin.redrive(queue.shards, b"default", limit)))
    queue.now(queue.begin(admin.purge_dead_letters(queue.shards, b"default")))
    ready = queue.now(queue.consume(most=30)) + queue.now(queue.consume(most=30)) + queue.now(queue.consume(most=30))
    assert sorted(message.id for message in ready) == sorted(letter.id for letter in shown)


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_messages_of_a_lost_client_are_requeued_in_steps(
    names: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DELIVERIES_MAX", 3)
    queue = ReplicatedQueue(*names, backoff_ms=0)
    queue.produce(*[b"x"] * 10)
    queue.consume(most=10)
    queue.consume(BEN, wait_ms=0)
    queue.wait(7.0, BEN)
    assert (queue.stats()["pending"], queue.stats()["in_progress"]) == (10, 0)
    assert queue.planes[queue.leader].counters[COMMANDS[queue_commands.CONSUMER_LOST].name] == 4


def test_many_leases_expire_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DELIVERIES_MAX", 3)
    queue = ReplicatedQueue(backoff_ms=0, lease_ms=1_000)
    queue.produce(*[b"x"] * 10)
    for _ in range(10):
        queue.consume()
    desk = queue.planes[queue.leader].serving.components.queue_dispatcher
    assert len(list(desk._leases.due(queue.planes.now + 2.0))) == 1
    queue.wait(2.0, ANNA)
    assert queue.stats()["pending"] == 7


def test_the_leases_of_one_large_batch_expire_in_several_steps() -> None:
    queue = ReplicatedQueue(backoff_ms=0, lease_ms=1_000)
    queue.produce(*[b"x"] * 200)
    queue.consume(most=200)
    counters = queue.planes[queue.leader].counters
    queue.wait(2.0, ANNA)
    assert queue.stats()["pending"] == 200
    assert counters[COMMANDS[queue_commands.LEASE_EXPIRED].name] > 1


def test_the_timer_of_a_large_batch_that_was_acknowledged_ends_in_one_step() -> None:
    leases = MessageLeases({})
    leases._push(1.0, GroupRef(0, b"shard", b"group"), 1, tuple(range(1_000)))
    assert not list(leases.due(1.0))
    assert not len(leases)


def test_settled_and_delivered_messages_leave_the_timers_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "SWEEP_FROM", 8)
    queue = ReplicatedQueue(lease_ms=limits.LEASE_MS_MAX)
    desk = queue.planes[queue.leader].serving.components.queue_dispatcher
    for _ in range(50):
        number = queue.consume()
        queue.produce(b"x")
        queue.call(queue_commands.EXTEND, b"default", *queue.held(number), limits.LEASE_MS_MAX)
        queue.call(queue_commands.ACK, b"default", *queue.held(number))
    assert len(desk._leases) <= 16
    assert len(desk._waiting._ends) <= 16


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
@pytest.mark.parametrize("delay_ms", [0, 1_000])
def test_many_waiting_consumers_are_served_in_one_turn(names: tuple[str, ...], delay_ms: int) -> None:
    """The number of calls does not grow with the square of the consumers."""
    queue = ReplicatedQueue(*names)
    numbers = [queue.consume(wait_ms=60_000) for _ in range(400)]
    queue.produce(*[b"x"] * 400, delay_ms=delay_ms)
    queue.wait(1.1, ANNA)
    assert [queue.got(number) for number in numbers] == [[b"x"]] * 400


def test_a_later_due_time_is_scheduled_once() -> None:
    """This holds however often an earlier one is scheduled."""
    queue = ReplicatedQueue()
    queue.produce(b"tomorrow", delay_ms=86_400_000)
    for _ in range(20):
        wait_queue = queue.consume()
        queue.produce(b"soon", delay_ms=100)
        queue.wait(0.2, ANNA)
        assert queue.got(wait_queue) == [b"soon"]
    assert len(queue.planes[queue.leader].serving.components.queue_dispatcher._due) == 1


class Unwalkable(dict[Any, Any]):
    """A table that allows lookups, but no iteration."""

    def __iter__(self) -> Any:
        raise AssertionError("everything is looked through")

    items = values = keys = __iter__


def test_the_messages_of_a_client_are_found_without_iterating_over_those_of_others() -> None:
    """Otherwise ten thousand clients that are lost together would block every replica for seconds."""
    queue = QueuePartition()
    queue.produce(b"a", b"b", b"c")
    queue.grant(1, ADA), queue.grant(1, BOB), queue.grant(1, ADA)
    queue.group.in_flight = Unwalkable(queue.group.in_flight)
    assert queue.vanish(ADA, is_counted=False) == 2
    assert queue.grant(9, BOB) == [1, 3]
