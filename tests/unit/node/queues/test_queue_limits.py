"""`rate`, `max_in_flight` and a pause: when a GRANT is applied, and on the leader."""

from itertools import pairwise
from random import Random

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.wire.messages import Refusal
from gimmal.wire.queue_settings import RATE_PERIOD_S, given_of
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_queue import ANNA, BEN, NOTHING, ReplicatedQueue
from tests.harness.cluster.transactions import Steps
from tests.unit.store.queues.queue_partition import ADA, DEFAULT, QUEUE, QueuePartition


def per_second(rate: float) -> int:
    return round(rate * RATE_PERIOD_S)


def limited(messages: int, **settings: int) -> QueuePartition:
    queue = QueuePartition(*given_of(**settings))
    queue.produce(*[b"m"] * messages)
    return queue


# -- GRANT


@pytest.mark.parametrize("rate", [0.7, 20, 333])
def test_no_interval_has_more_deliveries_than_the_rate_permits(rate: float) -> None:
    queue, rng, times = limited(1_000, rate=per_second(rate)), Random(1), list[int]()
    while len(times) < 150:
        queue.now_ms += rng.choice((0, 1, 7, 49, 51, 2_000))
        granted = queue.grant(rng.choice((1, 3, 100)))
        times += [queue.now_ms] * len(granted)
        if granted and rng.random() < 0.3:
            queue.release(*granted)  # redeliveries count too
    for first, began_ms in enumerate(times):
        for count, at_ms in enumerate(times[first:], 1):
            assert count <= rate * ((at_ms - began_ms) / 1000 + 0.05) + 1 + 1e-9


def test_grants_that_are_late_by_less_than_50_ms_lose_no_rate() -> None:
    queue, count = limited(1_000, rate=per_second(300)), 0
    for _ in range(51):
        count += len(queue.grant(100))
        queue.now_ms += 40
    assert count in (615, 616)  # 300 * (2 + 0.05) + 1, and slots are rounded up to microseconds


def test_a_retried_grant_gets_its_messages_and_takes_no_slot() -> None:
    queue = limited(3, rate=per_second(1), max_in_flight=2)
    queue.grant()
    queue.now_ms += 1_000
    assert queue.apply(queue_commands.GRANT, QUEUE, DEFAULT, ADA, queue.request, (1, 0)) == queue.granted
    assert queue.grant() == [2]


def test_each_group_has_its_own_limits() -> None:
    queue = QueuePartition(*given_of(rate=per_second(1), max_in_flight=1))
    queue.apply(queue_commands.CREATE_GROUP, QUEUE, b"audit")
    queue.produce(b"a", b"b")
    assert (queue.grant(2), queue.grant(2, group=b"audit")) == ([1], [1])


def test_a_purge_does_not_reset_the_rate() -> None:
    queue = limited(2, rate=per_second(1))
    queue.grant()
    queue.apply(queue_commands.PURGE, QUEUE, DEFAULT)
    queue.produce(b"new")
    assert queue.grant() == []


def test_a_lower_limit_waits_until_enough_messages_are_settled() -> None:
    queue = limited(9, max_in_flight=3)
    assert queue.grant(9) == [1, 2, 3]
    token = queue.seq
    queue.apply(queue_commands.UPDATE, QUEUE, given_of(max_in_flight=2))
    for number, expected in ((1, []), (2, [4])):
        queue.ack(number, token=token)
        assert queue.grant(9) == expected


# -- the leader


def test_waiting_consumers_get_messages_at_even_intervals_and_no_grant_is_empty() -> None:
    queue = ReplicatedQueue(rate=per_second(2))
    queue.produce(*[b"m"] * 9)
    waiting = [queue.consume(client, most=5) for client in (ANNA, BEN) * 2]
    queue.wait(0.2, ANNA, BEN)
    for served in range(1, 5):
        assert [queue.got(number) for number in waiting] == [[b"m"]] * served + [NOTHING] * (4 - served)
        queue.wait(0.5, ANNA, BEN)
    tokens = [queue.deliveries(number)[0][1] for number in waiting]
    assert [later - earlier for earlier, later in pairwise(tokens)] == [1, 1, 1]


def test_an_ack_and_an_expired_lease_free_a_place() -> None:
    queue = ReplicatedQueue(max_in_flight=1, lease_ms=2_000, backoff_ms=60_000)
    queue.produce(b"a", b"b", b"c")
    first, second, third = (queue.consume(client, most=3) for client in (ANNA, BEN, ANNA))
    assert [queue.got(number) for number in (first, second, third)] == [[b"a"], NOTHING, NOTHING]
    queue.call(queue_commands.ACK, b"default", *queue.held(first))
    assert [queue.got(second), queue.got(third)] == [[b"b"], NOTHING]
    queue.wait(2.5, ANNA, BEN)
    assert queue.got(third) == [b"c"]


def test_a_new_leader_continues_the_rate_and_a_higher_rate_applies_at_once() -> None:
    queue = ReplicatedQueue(rate=per_second(1 / 3_600))
    queue.produce(b"a", b"b")
    assert queue.got(queue.consume()) == [b"a"]
    queue.fail_over()
    waiting = queue.consume()
    queue.wait(2.0, ANNA)
    assert queue.got(waiting) == NOTHING
    queue.call(queue_commands.UPDATE, given_of(rate=per_second(1)))
    assert queue.got(waiting) == [b"b"]


def test_a_paused_queue_does_everything_but_deliver() -> None:
    queue = ReplicatedQueue()
    queue.produce(b"held")
    held = queue.consume()
    queue.call(queue_commands.UPDATE, given_of(paused=1))
    queue.produce(b"expires", expires_ms=500)
    queue.produce(b"waits")
    queue.fail_over()
    waiting = queue.consume(BEN)
    assert queue.call(queue_commands.ACK, b"default", *queue.held(held)) == (queue_commands.Outcome.DONE,)
    queue.wait(1.0, BEN)
    assert (queue.got(waiting), queue.stats()["expired"]) == (NOTHING, 1)
    queue.call(queue_commands.UPDATE, given_of(paused=0))
    assert queue.got(waiting) == [b"waits"]


def test_a_queue_with_several_shards_can_be_paused_but_not_limited() -> None:
    queue = ReplicatedQueue(shards=2)
    assert queue.call(queue_commands.UPDATE, given_of(rate=per_second(1))) == Refusal.INVALID
    assert queue.call(queue_commands.UPDATE, given_of(max_in_flight=1)) == Refusal.INVALID
    assert queue.call(queue_commands.UPDATE, given_of(paused=1)) != Refusal.INVALID


@pytest.mark.slow
def test_an_ack_in_a_transaction_frees_a_place() -> None:
    world = QueueWorld()
    client = world.client()
    queue = client.queue("calls", max_in_flight=1)
    queue.now(queue.produce_many(["a", "b"]))
    (held,) = queue.now(queue.consume(most=2))
    waiting = queue.consume(timeout=30.0)
    queue.now(Steps(client).incr("done").ack(held).commit())
    assert [message.payload for message in queue.now(waiting)] == ["b"]
