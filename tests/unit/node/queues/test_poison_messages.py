"""The messages of a lost consumer are redelivered together, unless one of them may have ended its process."""

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.wire import limits
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.replicated_queue import ANNA, BEN, ReplicatedQueue

LOST = 4  # in the row of a message


def queue_with(count: int, **settings: int) -> ReplicatedQueue:
    queue = ReplicatedQueue(backoff_ms=0, **settings)
    queue.produce(*[b"message"] * count)
    return queue


def take_and_vanish(queue: ReplicatedQueue, most: int = 500) -> list[int]:
    """Let a consumer take messages and be lost. Return for each the lost consumers that its row names."""
    rows = queue.rows(queue.consume(ANNA, most))
    queue.wait(limits.CLIENT_SILENCE_S + 1, BEN)
    return [row[LOST] for row in rows]


def drain(queue: ReplicatedQueue) -> list[int]:
    """Consume and acknowledge all messages. Return how many each request got."""
    counts = []
    while queue.got(request := queue.consume(BEN, 500, wait_ms=0)):
        counts.append(len(queue.got(request)))
        queue.call(queue_commands.ACK, b"default", *queue.held(request))
    return counts


@pytest.mark.slow
def test_one_request_gets_all_messages_of_a_lost_consumer() -> None:
    queue = queue_with(500)
    take_and_vanish(queue)
    assert drain(queue) == [500]


def test_a_waiting_request_gets_them_as_soon_as_the_consumer_is_lost() -> None:
    queue = queue_with(500)
    queue.consume(ANNA, 500)
    request = queue.consume(BEN, 500, wait_ms=60_000)
    queue.wait(limits.CLIENT_SILENCE_S + 0.25, BEN)
    assert len(queue.got(request)) == 500


@pytest.mark.parametrize(("limit", "together"), [(2, 1), (3, 2), (4, 3), (10, 9)])
def test_a_message_is_a_poison_message_only_before_its_last_loss(limit: int, together: int) -> None:
    queue = queue_with(3, max_lost_consumers=limit)
    got = [take_and_vanish(queue) for _ in range(limit)]
    assert got == [[0, 0, 0]] * together + [[lost] for lost in range(together, limit)]
    assert (queue.stats()["dead_letter"], drain(queue)) == (1, [1, 1])


def test_messages_are_together_again_when_the_poison_message_is_settled() -> None:
    queue = queue_with(4, max_lost_consumers=3)
    take_and_vanish(queue, 1)
    take_and_vanish(queue)
    assert drain(queue) == [1, 3]


def test_a_lower_limit_makes_poison_messages_at_once() -> None:
    queue = queue_with(3)
    take_and_vanish(queue)
    queue.call(queue_commands.UPDATE, given_of(max_lost_consumers=2))
    assert drain(queue) == [1, 1, 1]


@pytest.mark.parametrize(("losses", "counts"), [(1, [3]), (2, [1, 1, 1])])
def test_a_new_leader_knows_the_poison_messages(losses: int, counts: list[int]) -> None:
    queue = queue_with(3, max_lost_consumers=3)
    for _ in range(losses):
        take_and_vanish(queue)
    queue.fail_over()
    assert drain(queue) == counts


def test_the_messages_of_a_deleted_queue_are_forgotten() -> None:
    queue = queue_with(3)
    take_and_vanish(queue)
    queue.call(queue_commands.DELETE_QUEUE)
    assert not queue.planes[queue.leader].serving.components.queue_dispatcher._poison._heaps
