"""How many messages a leader grants to each request, and when it proposes that."""

import pytest

from gimmal.store.queues import commands as queue_commands
from gimmal.wire.queue_settings import given_of
from tests.harness.cluster.replicated_queue import ANNA, BEN, NOTHING, SHARD, ReplicatedQueue


def proposed_by(queue: ReplicatedQueue, code: int, *arguments: object) -> int:
    """Send a write, and return how many entries the leader appends before any follower has answered."""
    replicas = queue.planes[queue.leader].serving.replica_manager.replicas.values()
    (log,) = (replica.log for replica in replicas if replica.engine.queues.shards)
    before = log.last
    queue.planes.send(queue.leader, (code, SHARD, *arguments))
    count = log.last - before
    queue.planes.settle()
    return count


def test_a_grant_follows_a_produce_that_has_not_committed() -> None:
    queue = ReplicatedQueue()
    first, second = queue.consume(), queue.consume(BEN)
    assert proposed_by(queue, queue_commands.PRODUCE, (0, 0, 0), ((b"one", b"", b""),)) == 2
    assert [queue.got(first), queue.got(second)] == [[b"one"], NOTHING]
    assert proposed_by(queue, queue_commands.PRODUCE, (1_000, 0, 0), ((b"delayed", b"", b""),)) == 1


def test_a_grant_follows_an_ack_only_if_a_message_waits_for_its_group_key() -> None:
    queue = ReplicatedQueue()
    queue.produce(b"one", b"two", group_key=b"key")
    first, second = queue.consume(), queue.consume()
    assert proposed_by(queue, queue_commands.ACK, b"default", *queue.held(first)) == 2
    assert queue.got(second) == [b"two"]
    queue.consume()
    assert proposed_by(queue, queue_commands.ACK, b"default", *queue.held(second)) == 1


def test_a_request_keeps_its_place_if_its_early_grant_finds_nothing() -> None:
    queue, duplicate = ReplicatedQueue(), ((b"one", b"", b"id"),)
    queue.call(queue_commands.PRODUCE, (0, 0, 0), duplicate)
    queue.consume()
    first, second = queue.consume(), queue.consume(BEN)
    assert proposed_by(queue, queue_commands.PRODUCE, (0, 0, 0), duplicate) == 2
    assert queue.got(first) is NOTHING
    queue.produce(b"two")
    assert [queue.got(first), queue.got(second)] == [[b"two"], NOTHING]


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_waiting_requests_get_equal_shares(names: tuple[str, ...]) -> None:
    queue = ReplicatedQueue(*names)
    requests = [queue.consume(client, credit=200) for client in (ANNA, BEN, ANNA)]
    queue.produce(*[b"message"] * 7)
    assert [len(queue.got(request)) for request in requests] == [3, 2, 2]


def test_a_credit_is_granted_besides_the_free_slots() -> None:
    queue = ReplicatedQueue()
    queue.produce(*[b"message"] * 9)
    assert [len(queue.got(queue.consume(most=free, credit=3))) for free in (2, 0)] == [5, 3]


@pytest.mark.parametrize("setting", [{"max_lost_consumers": 1}, {"max_in_flight": 9}, {"rate": 10**10}])
def test_some_settings_allow_no_credit(setting: dict[str, int]) -> None:
    queue = ReplicatedQueue(**setting)
    queue.produce(*[b"message"] * 9)
    assert [len(queue.got(queue.consume(most=free, credit=3))) for free in (1, 0)] == [1, 0]


@pytest.mark.parametrize("setting", [{"max_in_flight": 9}, {"rate": 10**10}])
def test_a_waiting_request_loses_its_credit_when_a_limit_is_set(setting: dict[str, int]) -> None:
    queue = ReplicatedQueue()
    only_credit, request = queue.consume(BEN, most=0, credit=3), queue.consume(most=1, credit=3)
    queue.call(queue_commands.UPDATE, given_of(**setting))
    queue.produce(*[b"message"] * 9)
    assert [queue.got(only_credit), queue.got(request)] == [[], [b"message"]]
